//! The task that fetches a mirror's records for the partitions that this node leads.
//!
//! It starts calls to the source and to the logs, and applies their results one at a time. A fetch
//! runs while the batches of the previous one are being committed.

mod lanes;
mod surveys;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, join_all},
    stream::FuturesUnordered,
};
use quipu_metadata::{BrokerError, MetadataImage, Topic};
use quipu_model::{PartitionKey, TopicId};
use quipu_proto::{peer::v1::TopicProgress, v1::MirrorState};
use quipu_runtime::Agenda;
use tokio::time::{Instant, sleep};

use self::{
    lanes::{Answered, Lanes},
    surveys::{Survey, Surveys},
};
use crate::{
    board::{Board, Copies},
    copy::PartitionCopy,
    failure::explain,
    host::{Host, Known, id_bytes},
    log_steps::Done,
};

/// The interval at which the puller looks for new leaderships, trims and failures.
const TICK_INTERVAL: Duration = Duration::from_millis(200);
/// A trim is an entry on all replicas, and can need a checkpoint.
const TRIM_INTERVAL: Duration = Duration::from_secs(1);
const MAX_REPORTED_FAILURES: usize = 1000;

enum Event {
    Tick,
    Surveyed(Result<Survey, BrokerError>),
    Answered(Answered),
    Stepped(PartitionKey, Result<Done, BrokerError>),
    Trimmed,
    /// The metadata has the failures of these partitions.
    Reported(Vec<PartitionKey>),
}

struct Puller {
    host: Arc<Host>,
    board: Arc<Board>,
    mirror: Known,
    image: Arc<MetadataImage>,
    agenda: Agenda,
    surveys: Surveys,
    lanes: Lanes,
    is_trimming: bool,
    is_reporting: bool,
    calls: FuturesUnordered<BoxFuture<'static, Event>>,
}

/// Runs until it is dropped.
pub(crate) async fn pull(host: Arc<Host>, board: Arc<Board>, mirror: Known) {
    let mut puller = Puller {
        image: host.node.metadata.image(),
        agenda: host.parts.replicator.agenda(),
        surveys: Surveys::new(),
        lanes: Lanes::new(Arc::clone(&host)),
        is_trimming: false,
        is_reporting: false,
        calls: FuturesUnordered::new(),
        host,
        board,
        mirror,
    };
    puller.host.refresh(&mut puller.mirror);
    let mut events = vec![Event::Tick];
    loop {
        puller.turn(&mut events);
        tokio::task::coop::consume_budget().await;
        events.extend(puller.calls.next().await);
        // A turn visits all partitions, so it takes all results that are ready.
        while let Some(Some(event)) = puller.calls.next().now_or_never() {
            events.push(event);
        }
    }
}

impl Puller {
    fn turn(&mut self, events: &mut Vec<Event>) {
        let board = Arc::clone(&self.board);
        let copies = &mut *board.copies.lock();
        self.follow_metadata(copies);
        for event in events.drain(..) {
            self.apply(event, copies);
        }
        self.start_log_steps(copies);
        if self.mirror.stored.is_restored {
            return;
        }
        if let Some(survey) = self.surveys.start(&self.host, &self.mirror, copies) {
            self.calls.push(survey.map(Event::Surveyed).boxed());
        }
        if let Some(source) = self.surveys.source() {
            for fetch in self.lanes.start(source, copies) {
                self.calls.push(fetch.map(Event::Answered).boxed());
            }
        }
    }

    fn apply(&mut self, event: Event, copies: &mut Copies) {
        let now = self.host.node.now();
        match event {
            Event::Tick => {
                self.follow_leaderships(copies);
                self.lanes.share_rate(&self.image, &self.mirror, copies);
                self.board
                    .verifier
                    .lock()
                    .take_if(|it| it.expires <= Instant::now());
                self.start_trims(copies);
                self.report_failures(copies);
                self.calls
                    .push(sleep(TICK_INTERVAL).map(|()| Event::Tick).boxed());
            }
            Event::Surveyed(survey) => self.surveys.finish(survey, &self.mirror, copies, now),
            Event::Answered(answered) => {
                self.lanes
                    .finish(answered, &self.mirror, &self.board, copies)
            }
            Event::Stepped(key, done) => {
                if let Some(copy) = copies.get_mut(&key) {
                    copy.finish(done, now);
                }
            }
            Event::Trimmed => self.is_trimming = false,
            Event::Reported(keys) => {
                self.is_reporting = false;
                for key in keys {
                    copies.entry(key).and_modify(|it| it.unreported = None);
                }
            }
        }
    }

    fn topic(&self, id: TopicId) -> Option<&Arc<Topic>> {
        let topic = self.image.topic_by_id(id)?;
        let mirrored = topic.mirrored()?;
        // A later mirror can have the same name.
        let owner = self.image.mirrors.get(&mirrored.mirror)?;
        (owner.id == self.mirror.stored.id && mirrored.state() != MirrorState::Promoted)
            .then_some(topic)
    }

    fn follow_metadata(&mut self, copies: &mut Copies) {
        let image = self.host.node.metadata.image();
        if Arc::ptr_eq(&image, &self.image) {
            return;
        }
        self.image = image;
        let before = self.mirror.clone();
        self.host.refresh(&mut self.mirror);
        if !before.has_source_of(&self.mirror) {
            self.surveys.forget_source();
            copies.values_mut().for_each(PartitionCopy::lose_route);
        }
        copies.retain(|key, copy| {
            self.topic(key.topic)
                .inspect(|it| copy.set_topic(it))
                .is_some()
        });
    }

    fn follow_leaderships(&mut self, copies: &mut Copies) {
        let node = &self.host.node;
        // A successor must not load or stop while a step of its predecessor runs.
        copies.retain(|_, it| it.is_busy || !it.running.stopped.is_cancelled());
        for key in self.agenda.next_round(node.now()) {
            let Some(topic) = self.topic(key.topic) else {
                continue;
            };
            if let Some(copy) = copies.get(&key) {
                let partition = &copy.running.partition;
                let still_leads = partition.leader().0 == Some(node.id)
                    && partition.leader_epochs().contains(&copy.epoch);
                if still_leads || copy.is_busy {
                    continue;
                }
                copies.remove(&key);
            }
            match node.find_by_id(key) {
                Ok(found) if found.running.is_serving_leader() => {
                    copies.insert(key, PartitionCopy::new(found.running, topic));
                }
                Ok(_) => {}
                Err(_) => self.agenda.keep(key),
            }
        }
    }

    fn start_log_steps(&mut self, copies: &mut Copies) {
        let (now, mut shared) = ((Instant::now(), self.host.node.now()), None);
        let catch_up = || {
            let host = Arc::clone(&self.host);
            async move { host.catch_up().await }.boxed().shared()
        };
        for (&key, copy) in copies {
            if let Some(step) = copy.next_step(now, || shared.get_or_insert_with(catch_up).clone())
            {
                let (partition, epoch) = (copy.running.partition.clone(), copy.epoch);
                let running = async move { Event::Stepped(key, step.run(&partition, epoch).await) };
                self.calls.push(running.boxed());
            }
        }
    }

    fn start_trims(&mut self, copies: &mut Copies) {
        if std::mem::replace(&mut self.is_trimming, true) {
            return;
        }
        let trims = copies.values_mut().filter_map(|copy| {
            let (before, partition) = (copy.next_trim()?, copy.running.partition.clone());
            Some(async move {
                if let Err(error) = partition.delete_before(before).await {
                    tracing::debug!(%error, "a mirror repeats a deletion later");
                }
            })
        });
        let trimming = join_all(trims).then(|_| sleep(TRIM_INTERVAL));
        self.calls.push(trimming.map(|()| Event::Trimmed).boxed());
    }

    fn report_failures(&mut self, copies: &Copies) {
        if self.is_reporting {
            return;
        }
        let (mut keys, mut topics) = (Vec::new(), BTreeMap::<_, TopicProgress>::new());
        let failed = copies
            .iter()
            .filter_map(|(key, it)| Some((*key, &it.topic.name, it.unreported.as_ref()?)));
        for (key, topic, failure) in failed.take(MAX_REPORTED_FAILURES) {
            let mirror = self.mirror.spec.name.as_str();
            tracing::warn!(mirror, %topic, partition = %key.partition, cause = explain(failure, mirror, topic), "a mirror cannot continue at the end of a partition");
            let progress = topics.entry(key.topic).or_default();
            progress.topic_id = id_bytes(key.topic);
            progress
                .failures
                .insert(key.partition.get(), failure.clone());
            keys.push(key);
        }
        if keys.is_empty() {
            return;
        }
        self.is_reporting = true;
        let (host, mirror) = (Arc::clone(&self.host), self.mirror.clone());
        let topics: Vec<_> = topics.into_values().collect();
        self.calls.push(Box::pin(async move {
            while host.store_progress(&mirror, topics.clone()).await.is_err() {
                sleep(TICK_INTERVAL).await;
            }
            Event::Reported(keys)
        }));
    }
}
