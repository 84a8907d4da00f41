//! Consumers that write an output for each item of their input, and continue after a restore.
//!
//! A consumer settles an item only after its output is stored. An output that is missing in the end
//! thus shows a restored position that was ahead of its records. Groups and queues are deleted once
//! they have done their work, and are created again to replay their input.

mod account;
mod consumers;
mod topics;
mod worker;

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use parking_lot::{Mutex, MutexGuard};
use quipu_broker::Outcome;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout},
};

pub(super) use self::topics::OUTPUTS;
use self::{account::Account, worker::Worker};
use super::{PointTimes, pending};
use crate::{
    brokers::{
        POLL_INTERVAL, PROGRESS_TIMEOUT,
        client::{Client, REQUEST_TIMEOUT, Result},
    },
    invariants::{Check, violated},
    trace::note,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Input {
    Orders,
    /// Its consumer deletes the records that it has processed, as Kafka Streams does.
    Drafts,
    /// A Redis stream, whose producer deletes some entries.
    Events,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// A group that commits its offsets in the transactions of its output. It is never deleted.
    Copier,
    Group,
    Queue,
    StreamGroup,
}

#[derive(Clone, Copy, Debug)]
struct Consumer {
    name: &'static str,
    kind: Kind,
    input: Input,
}

const fn consumer(name: &'static str, kind: Kind, input: Input) -> Consumer {
    Consumer { name, kind, input }
}

const CONSUMERS: [Consumer; 5] = [
    consumer("biller", Kind::Copier, Input::Orders),
    consumer("editor", Kind::Copier, Input::Drafts),
    consumer("auditor", Kind::Group, Input::Orders),
    consumer("packer", Kind::Queue, Input::Orders),
    consumer("mailer", Kind::StreamGroup, Input::Events),
];

/// Clones share their state.
#[derive(Clone, Debug, Default)]
pub(super) struct Relay {
    account: Arc<Mutex<Account>>,
    /// No item is added and no life ends from then on.
    is_ending: Arc<AtomicBool>,
}

impl Relay {
    fn account(&self) -> MutexGuard<'_, Account> {
        self.account.lock()
    }

    pub(super) async fn create(&self, client: &mut Client) -> Check {
        client.until("progress", topics::create).await?;
        for consumer in CONSUMERS {
            self.account().begin_life(consumer);
            let create = async |it: &mut Client| consumer.create(it).await;
            client.until("progress", create).await?;
            self.account().life(consumer).created = Some(Instant::now());
        }
        Ok(())
    }

    pub(super) fn spawn(&self, client: &mut Client, tasks: &mut JoinSet<()>) {
        tasks.spawn(self.clone().produce(client.fork()));
        for consumer in CONSUMERS {
            tasks.spawn(self.clone().consume(client.fork(), consumer));
        }
    }

    pub(super) fn rewind(&self, point: PointTimes) {
        self.account().rewind(point);
    }

    pub(super) fn end(&self) {
        self.is_ending.store(true, Relaxed);
    }

    async fn produce(self, mut client: Client) {
        while !self.is_ending.load(Relaxed) {
            let inputs = [Input::Orders, Input::Drafts, Input::Events];
            let input = *client.rng.pick(&inputs);
            if let Err(error) = self.add(&mut client, input).await {
                note!(client.cluster.trace, "producer of {input:?}: {error}");
            }
            client.pause(100..700).await;
        }
    }

    async fn add(&self, client: &mut Client, input: Input) -> Result<()> {
        let items = self.account().add(input, client.rng.within(1..3) as usize);
        let first = topics::add(client, input, items.clone()).await?;
        note!(client.cluster.trace, "ITEMS {items:?} in {input:?}");
        for item in &mut self.account().items[items.clone()] {
            item.stored = Some(Instant::now());
        }
        if let Some(id) = first.filter(|_| client.rng.per_mille(200)) {
            self.account().items[items.start].removing = Some(Instant::now());
            topics::remove_event(client, id).await?;
            self.account().items[items.start].removed = Some(Instant::now());
        }
        Ok(())
    }

    /// Continues the newest life at its stage.
    async fn consume(self, mut client: Client, consumer: Consumer) {
        loop {
            let life = self.account().life(consumer).clone();
            let stage = match (life.created, life.deleting, life.deleted) {
                (_, _, Some(_)) => {
                    client.pause(100..6000).await;
                    check_absent(&mut client, consumer).await;
                    self.account().begin_life(consumer);
                    "is being created"
                }
                (_, Some(_), _) => {
                    change(&mut client, consumer, false).await;
                    self.account().life(consumer).deleted = Some(Instant::now());
                    "is deleted"
                }
                (None, ..) => {
                    change(&mut client, consumer, true).await;
                    self.account().life(consumer).created = Some(Instant::now());
                    "is created"
                }
                (Some(_), ..) => {
                    self.work(&mut client, consumer).await;
                    self.account().life(consumer).deleting = Some(Instant::now());
                    "is being deleted"
                }
            };
            let (name, life) = (consumer.name, self.account().life(consumer).number);
            note!(client.cluster.trace, "LIFE {life} of {name} {stage}");
        }
    }

    /// Returns only if the life has skipped nothing, so that its deletion hides no violation.
    async fn work(&self, client: &mut Client, consumer: Consumer) {
        let mut worker = Worker::new(self, consumer);
        loop {
            let end = self.account().items.len();
            let until = Instant::now() + client.rng.millis(3000..40_000);
            while Instant::now() < until {
                client.pause(200..1200).await;
                if let Err(error) = worker.work(client).await {
                    note!(client.cluster.trace, "{}: {error}", consumer.name);
                }
            }
            let may_end = || consumer.kind != Kind::Copier && !self.is_ending.load(Relaxed);
            if may_end() && self.audit(client, consumer, end).await.is_ok() && may_end() {
                return;
            }
        }
    }

    /// Checks the input of a consumer, and its output for the items below `end`. A violation can
    /// be due to a fault or to work in progress.
    async fn audit(&self, client: &mut Client, consumer: Consumer, end: usize) -> Check {
        let mut account = self.account().clone();
        let life = account.life(consumer).clone();
        let reading = async {
            if life.created.is_none() || life.deleting.is_some() {
                return pending("it is not created".to_owned());
            }
            let present = match consumer.input {
                Input::Drafts => None,
                input => Some(topics::read_input(client, input).await?),
            };
            Ok((
                present,
                topics::read_output(client, consumer, life.number).await?,
            ))
        };
        let read = timeout(PROGRESS_TIMEOUT, reading).await;
        let (present, outputs) = match read.unwrap_or_else(|_| pending("no answer".to_owned())) {
            Ok(read) => read,
            Err(error) => return violated("continued", format!("{}: {error}", consumer.name)),
        };
        if let Some(present) = &present {
            account.check_input(consumer.input, present)?;
        }
        let present = present.unwrap_or_default();
        account.check_output(consumer, end, &present, &outputs)
    }

    /// Waits until the consumers of a cluster without faults have done all their work.
    pub(super) async fn check(&self, client: &mut Client) -> Check {
        let (end, deadline) = (
            self.account().items.len(),
            Instant::now() + PROGRESS_TIMEOUT,
        );
        for consumer in CONSUMERS {
            while let Err(violation) = self.audit(client, consumer, end).await {
                if Instant::now() > deadline {
                    return Err(violation);
                }
                sleep(POLL_INTERVAL * 10).await;
            }
        }
        let account = self.account();
        let stored = account.items.iter().filter(|it| it.stored.is_some());
        client.cluster.invariants.count_acknowledged(stored.count());
        Ok(())
    }
}

/// Creates or deletes a consumer, and waits until no failed request can take effect any more.
async fn change(client: &mut Client, consumer: Consumer, creates: bool) {
    let mut quiet_at = Instant::now();
    loop {
        let changed = match creates {
            true => consumer.create(client).await,
            false => consumer.delete(client).await,
        };
        let Err(error) = changed else {
            return sleep_until(quiet_at).await;
        };
        note!(client.cluster.trace, "{}: {error}", consumer.name);
        if error.outcome == Outcome::Indefinite {
            quiet_at = Instant::now() + REQUEST_TIMEOUT;
        }
        client.pause(200..1200).await;
    }
}

async fn check_absent(client: &mut Client, consumer: Consumer) {
    loop {
        match consumer.exists(client).await {
            Ok(false) => return,
            Ok(true) => {
                let detail = format!("{} exists after its deletion", consumer.name);
                return client.cluster.invariants.note(violated("revived", detail));
            }
            Err(error) => note!(client.cluster.trace, "{}: {error}", consumer.name),
        }
        client.pause(200..1200).await;
    }
}
