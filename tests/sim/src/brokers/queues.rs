//! Senders and workers of a queue. Each request goes to any node.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use quipu_broker::{
    Outcome,
    api::{
        Letter, MemberId, NewQueue, QueueMember, QueueMessage, QueueName, Session, SettleAction,
        Settlement,
    },
};
use quipu_model::{Offset, PartitionId, batch::Record, headers};
use tokio::time::{Instant, timeout};

use super::{
    bucket::PointTimes,
    client::{Client, Result, error, number},
    operator::{new_topic, small_segments},
};
use crate::{
    invariants::{Check, violated},
    trace::note,
};

const TOPIC: &str = "jobs";
const DEAD_LETTER_TOPIC: &str = "jobs.jobs.dead";
const PARTITIONS: u32 = 2;

fn name() -> Result<QueueName> {
    QueueName::new(TOPIC, "")
}

pub(super) async fn create(client: &mut Client) -> Check {
    let create = async |client: &mut Client| {
        let node = client.any_node();
        let session = client.session(node)?;
        if session.topics().describe_topic(DEAD_LETTER_TOPIC).is_err() {
            session
                .topics()
                .create_topic(new_topic(DEAD_LETTER_TOPIC, 1))
                .await?;
        }
        let queue = NewQueue {
            partitions: Some(PARTITIONS),
            topic_settings: small_segments(),
            settings: [
                ("share.delivery.count.limit", "3"),
                ("quipu.share.backoff.ms", "100"),
            ]
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into(),
            ..NewQueue::default()
        };
        session.queues().create_queue(&name()?, queue).await
    };
    client.until("progress", create).await
}

/// The messages by their numbers.
#[derive(Clone, Debug, Default)]
pub(super) struct Jobs(Arc<Mutex<Vec<Job>>>);

#[derive(Clone, Debug, Default)]
struct Job {
    acknowledged_at: Option<Instant>,
    is_refused: bool,
    /// Whether a worker has tried to accept it.
    may_be_accepted: bool,
    is_rejected: bool,
    settled_at: Option<Instant>,
    /// The number of restores that may have repeated its dead letter.
    restores: usize,
    /// The message that a worker has rejected, until its last redrive begins.
    letter: Option<QueueMessage>,
    may_be_redriven: bool,
    is_redriven: bool,
    is_delivered_again: bool,
    settled_again_at: Option<Instant>,
}

fn is_redriven(message: &QueueMessage) -> bool {
    headers::value(&message.record.headers, headers::REDRIVEN).is_some()
}

impl Jobs {
    pub(super) async fn send(self, mut client: Client) {
        loop {
            client.pause(20..400).await;
            let first = self.0.lock().len();
            let numbers = first..first + client.rng.within(1..5) as usize;
            self.0.lock().resize(numbers.end, Job::default());
            let record = |number: usize| Record {
                offset: Offset::ZERO,
                timestamp: client.cluster.true_time(),
                key: Some(number.to_string().into()),
                value: Some(number.to_string().into()),
                headers: Vec::new(),
            };
            let records: Vec<_> = numbers.clone().map(record).collect();
            let node = client.any_node();
            let send = async move |it: Session| it.queues().send(TOPIC, &records).await;
            let results = client.on(node, send).await;
            let results = results.unwrap_or_else(|error| vec![Err(error); numbers.len()]);
            for (job, result) in self.0.lock()[numbers].iter_mut().zip(results) {
                job.acknowledged_at = result.is_ok().then(Instant::now);
                job.is_refused = result.is_err_and(|error| error.outcome == Outcome::Definite);
            }
            self.redrive(&mut client).await;
        }
    }

    /// Gives a rejected message back to the queue. Half of the redrives lose their progress, and
    /// are repeated.
    async fn redrive(&self, client: &mut Client) {
        let is_last = client.rng.within(0..2) == 0;
        let find = |(number, job): (usize, &mut Job)| {
            let message = job.letter.clone()?;
            job.letter.take_if(|_| is_last);
            job.may_be_redriven = true;
            Some((number, message))
        };
        let found = self.0.lock().iter_mut().enumerate().find_map(find);
        let Some((
            number,
            QueueMessage {
                mut record,
                receipt,
                ..
            },
        )) = found
        else {
            return;
        };
        record.headers = vec![
            headers::new(headers::REDRIVEN, format!("{DEAD_LETTER_TOPIC}/0/{number}")),
            headers::new(headers::MOVED, "letter;;all"),
        ];
        let letters = [Letter {
            origin_timestamp: record.timestamp,
            record,
        }];
        let redrive = async move |it: Session| {
            it.queues()
                .redrive(&name()?, receipt.partition, &letters)
                .await
        };
        let node = client.any_node();
        let accepted = client.on(node, redrive).await;
        self.0.lock()[number].is_redriven |= accepted.is_ok_and(|it| it == [true]);
    }

    pub(super) async fn work(self, mut client: Client) {
        let id = MemberId::generate("worker");
        loop {
            client.pause(10..300).await;
            if let Err(error) = self.work_once(&mut client, &id).await {
                note!(client.cluster.trace, "worker: {error}");
            }
        }
    }

    async fn work_once(&self, client: &mut Client, id: &MemberId) -> Result<()> {
        let member = QueueMember {
            queue: name()?,
            id: id.clone(),
            lock_duration: Some(Duration::from_secs(4)),
            batch_keys: false,
        };
        let (node, count, asked_at) = (
            client.any_node(),
            client.rng.within(1..30) as u32,
            Instant::now(),
        );
        let take = async move |it: Session| {
            let mut receiver = it.queues().queue_receiver(member)?;
            let mut taken = receiver.take(count).await?;
            if taken.messages.is_empty()
                && timeout(Duration::from_secs(1), receiver.ready())
                    .await
                    .is_ok()
            {
                taken = receiver.take(count).await?;
            }
            Ok(taken.messages)
        };
        let messages = client.on(node, take).await?;
        let decide = |message: &QueueMessage| self.decide(client, message, asked_at);
        let (numbers, settlements): (Vec<_>, Vec<_>) = messages.iter().filter_map(decide).unzip();
        let (node, id, sent) = (client.any_node(), id.clone(), settlements.clone());
        let settle = async move |it: Session| it.queues().settle(&name()?, &id, sent).await;
        let results = client.on(node, settle).await?;
        let mut jobs = self.0.lock();
        for ((number, settlement), result) in numbers.into_iter().zip(settlements).zip(results) {
            let is_rejected = matches!(settlement.action, SettleAction::Reject { .. });
            if result.is_ok() && (is_rejected || settlement.action == SettleAction::Accept) {
                jobs[number].is_rejected |= is_rejected;
                let settled = messages.iter().find(|it| it.receipt == settlement.receipt);
                if is_rejected && !jobs[number].may_be_redriven {
                    jobs[number].letter = settled.cloned();
                }
                if settled.is_some_and(is_redriven) {
                    jobs[number].settled_again_at.get_or_insert(Instant::now());
                }
                jobs[number].settled_at.get_or_insert(Instant::now());
            }
        }
        Ok(())
    }

    /// Returns `None` to let the lock expire.
    fn decide(
        &self,
        client: &mut Client,
        message: &QueueMessage,
        asked_at: Instant,
    ) -> Option<(usize, Settlement)> {
        let number = number(&message.record)?;
        let job = &mut self.0.lock()[number];
        job.is_delivered_again |= is_redriven(message);
        let settled_at = match is_redriven(message) {
            true => job.settled_again_at,
            false => job.settled_at,
        };
        if settled_at.is_some_and(|at| at < asked_at) {
            let detail = format!("{message:?} is delivered again: {job:?}");
            client.cluster.invariants.note(violated("settled", detail));
        }
        let cause = "simulated".to_owned();
        let action = match client.rng.within(0..100) {
            0..2 => return None,
            2..12 => SettleAction::Retry { delay: None, cause },
            12..20 => SettleAction::Reject { cause },
            20..24 => SettleAction::Requeue,
            _ => SettleAction::Accept,
        };
        job.may_be_accepted |= action == SettleAction::Accept;
        let receipt = message.receipt;
        Some((number, Settlement { receipt, action }))
    }

    /// Keeps only the facts that a restore point must have.
    pub(super) fn rewind(&self, point: PointTimes) {
        for job in self.0.lock().iter_mut() {
            job.acknowledged_at.take_if(|it| *it >= point.began);
            job.settled_at.take_if(|it| *it >= point.positions);
            job.is_rejected &= job.settled_at.is_some();
            job.restores += 1;
            (job.letter, job.is_redriven, job.settled_again_at) = (None, false, None);
        }
    }

    pub(super) async fn check(&self, client: &mut Client) -> Check {
        self.wait_until_empty(client).await?;
        let stored = count(client, TOPIC, PARTITIONS).await?;
        let letters = count(client, DEAD_LETTER_TOPIC, 1).await?;
        let jobs = self.0.lock();
        note!(
            client.cluster.trace,
            "{} messages, {} dead letters",
            stored.len(),
            letters.len()
        );
        client.cluster.invariants.count_acknowledged(
            jobs.iter()
                .filter(|job| job.acknowledged_at.is_some())
                .count(),
        );
        for (number, job) in jobs.iter().enumerate() {
            let [stored, letters] =
                [&stored, &letters].map(|it| it.get(&number).copied().unwrap_or(0));
            let invariant = match (stored, letters) {
                (1.., _) if job.is_refused => "definite",
                (2.., _) => "no-duplicates",
                _ if letters > 1 + job.restores && !job.may_be_redriven => "dead",
                (_, 0..=1) if job.is_redriven && !job.is_delivered_again => "kept",
                (_, 0) if job.is_rejected => "dead",
                (0, _) if job.acknowledged_at.is_some() => "kept",
                (1, 0) if !job.may_be_accepted => "kept",
                _ => continue,
            };
            return violated(
                invariant,
                format!(
                    "message {number} has {stored} records and {letters} dead letters: {job:?}"
                ),
            );
        }
        Ok(())
    }

    /// A backlog may take any time, as long as it shrinks.
    async fn wait_until_empty(&self, client: &mut Client) -> Check {
        let mut left = u64::MAX;
        while left > 0 {
            let shrinks = async |client: &mut Client| {
                let node = client.any_node();
                let length = client
                    .session(node)?
                    .queues()
                    .queue_length(&name()?)
                    .await?;
                let total = length.waiting + length.locked + length.delayed + length.dead;
                let stuck = || error(Outcome::Definite, format!("the queue stays at {length:?}"));
                Some(total).filter(|total| *total < left).ok_or_else(stuck)
            };
            left = client.until("kept", shrinks).await?;
        }
        Ok(())
    }
}

/// Returns how often a topic contains each number.
pub(super) async fn count(
    client: &mut Client,
    topic: &str,
    partitions: u32,
) -> Result<BTreeMap<usize, usize>, crate::invariants::Violation> {
    let mut counts = BTreeMap::new();
    for partition in (0..partitions).map(PartitionId::new) {
        let read = async |client: &mut Client| client.read(topic, partition).await;
        for number in client
            .until("progress", read)
            .await?
            .records
            .iter()
            .filter_map(number)
        {
            *counts.entry(number).or_default() += 1;
        }
    }
    Ok(counts)
}
