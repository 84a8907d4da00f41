//! Idempotent producers. Each sends numbered records to its partition, with a few batches in
//! flight, and retries each batch until it is acknowledged.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::future::join_all;
use quipu_model::{
    NodeId, Offset, PartitionKey, ProducerEpoch, ProducerId, RecordBatch, Sequence, Term,
    batch::{BatchBuilder, Compression},
};
use quipu_replication::{Acks, AppendError};
use tokio::{sync::watch, task::JoinHandle, time::timeout};

use crate::{
    cluster::Cluster,
    invariants::{Acknowledgement, Violation, violated},
    keyed_records,
    mutants::Mutant,
    rng::Rng,
    run::Plan,
    trace::note,
};

/// The numbers of the first and the last record of a batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecordNumbers {
    pub(crate) first: u64,
    pub(crate) last: u64,
}

impl RecordNumbers {
    /// Reads the numbers from the record values. Returns a violation if a value differs from the
    /// one that the producer sent, or if a number is missing.
    pub(crate) fn of(batch: &RecordBatch) -> Result<Self, Violation> {
        let producer = batch.header().producer_id;
        let mut numbers = None;
        let corrupt = |detail: &dyn std::fmt::Debug| {
            let at = batch.header().base_offset;
            violated("unchanged", format!("a batch at {at} holds {detail:?}"))
        };
        let records = match batch.records() {
            Ok(records) => records,
            Err(error) => return corrupt(&error),
        };
        for record in records {
            let record = match record {
                Ok(record) => record,
                Err(error) => return corrupt(&error),
            };
            let written = record.value.as_deref().unwrap_or_default();
            let number = written
                .first_chunk()
                .map(|bytes| u64::from_be_bytes(*bytes));
            let due = numbers.map(|numbers: Self| numbers.last + 1);
            let Some(number) = number.filter(|number| due.is_none_or(|due| due == *number)) else {
                return corrupt(&record);
            };
            if written != value(producer, number) {
                return corrupt(&record);
            }
            let first = numbers.map_or(number, |numbers| numbers.first);
            numbers = Some(Self {
                first,
                last: number,
            });
        }
        match numbers {
            Some(numbers) => Ok(numbers),
            None => corrupt(&"nothing"),
        }
    }
}

/// Returns the value of a record: its number, followed by bytes that depend on the producer and the
/// number.
pub(crate) fn value(producer: ProducerId, number: u64) -> Vec<u8> {
    let mut rng = Rng::stream(number, producer.get() as u64);
    let len = match rng.within(0..20) {
        0 => rng.within(0..4000),
        _ => rng.within(0..200),
    };
    let mut value = number.to_be_bytes().to_vec();
    value.resize(8 + len as usize, rng.next() as u8);
    value
}

/// How long a producer rests after its batches are acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Pace {
    #[default]
    Full,
    /// Heartbeats keep the lease between the batches.
    Light,
    /// Batches arrive while a group quiesces, falls asleep or sleeps.
    Sparse,
    Paused,
}

/// Stops a producer and counts its progress.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    pub(crate) stop: AtomicBool,
    /// The number of acknowledged batches.
    pub(crate) batches: AtomicU64,
    pace: watch::Sender<Pace>,
}

/// The interval at which a paused producer checks whether it may continue.
const QUIET_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The maximum number of unacknowledged batches. A partition detects duplicates of this many
/// batches per producer.
const MAX_IN_FLIGHT_BATCHES: u64 = 5;

struct Producer {
    key: PartitionKey,
    id: ProducerId,
    cluster: Cluster,
    rng: Rng,
    progress: Arc<Progress>,
    /// The longest time that it waits for an answer, in milliseconds.
    patience_ms: u64,
}

pub(crate) struct RunningProducer {
    pub(crate) key: PartitionKey,
    pub(crate) progress: Arc<Progress>,
    pub(crate) task: JoinHandle<()>,
}

impl RunningProducer {
    pub(crate) fn start_all(cluster: &Cluster, plan: &Plan) -> Vec<Self> {
        let mut all = Vec::new();
        for key in cluster.producer_partitions() {
            for _ in 0..plan.producers {
                let number = all.len() as u64;
                let progress = Arc::<Progress>::default();
                let producer = Producer {
                    key,
                    id: ProducerId::new(number as i64 + 1),
                    cluster: cluster.clone(),
                    rng: Rng::stream(plan.seed, 1000 + number),
                    progress: Arc::clone(&progress),
                    patience_ms: if plan.slow { 15_000 } else { 5000 },
                };
                let task = tokio::spawn(producer.run());
                all.push(Self {
                    key,
                    progress,
                    task,
                });
            }
        }
        all
    }

    /// Also ends the current rest, unless the producer is to pause.
    pub(crate) fn set_pace(&self, pace: Pace) {
        self.progress.pace.send_replace(pace);
    }

    pub(crate) fn batches(&self) -> u64 {
        self.progress.batches.load(Ordering::Relaxed)
    }
}

/// A batch that is not acknowledged yet.
#[derive(Clone, Copy, Debug)]
struct PendingBatch {
    /// The position in the sequence of the producer's batches.
    ordinal: u64,
    first: u64,
    records: u32,
    sequence: i32,
}

/// The result of an attempt to send a batch.
#[derive(Debug)]
enum Outcome {
    Acknowledged(Offset, Term),
    /// Another node may be the leader.
    Redirect(Option<NodeId>),
    /// The batch may have been appended.
    Unknown,
    Refused(AppendError),
}

impl Producer {
    async fn run(mut self) {
        let (mut ordinal, mut number, mut sequence) = (0, 0, 0);
        let mut node = *self.rng.pick(&self.cluster.nodes);
        let mut pending = VecDeque::new();
        loop {
            while pending.is_empty() && self.is_quiet() {
                tokio::time::sleep(QUIET_POLL_INTERVAL).await;
            }
            let stop = self.progress.stop.load(Ordering::Relaxed);
            let max_in_flight = self.rng.within(1..MAX_IN_FLIGHT_BATCHES + 1) as usize;
            let more = !stop && !self.is_quiet();
            while more && pending.len() < max_in_flight && !exceeds_dedup_window(&pending, ordinal)
            {
                let records = self.rng.within(1..5) as u32;
                pending.push_back(PendingBatch {
                    ordinal,
                    first: number,
                    records,
                    sequence,
                });
                ordinal += 1;
                number += u64::from(records);
                sequence += records as i32;
            }
            if pending.is_empty() && stop {
                return;
            }
            let Some(good) = self.send_pending(&mut pending, &mut node).await else {
                return;
            };
            if !good && self.cluster.mutant == Some(Mutant::RenumbersRetries) {
                for batch in &mut pending {
                    batch.sequence = sequence;
                    sequence += batch.records as i32;
                }
            }
            if good {
                self.rest().await;
            }
            let pause = if good { 0..150 } else { 5..120 };
            tokio::time::sleep(self.rng.millis(pause)).await;
        }
    }

    async fn rest(&mut self) {
        let mut changes = self.progress.pace.subscribe();
        let pace = *changes.borrow();
        let time = match pace {
            Pace::Full => return,
            Pace::Light => self.rng.millis(0..4000),
            Pace::Sparse => self.rng.millis(0..40_000),
            Pace::Paused => Duration::ZERO,
        };
        // The producer keeps the sender alive.
        let _ = timeout(time, changes.changed()).await;
        let _ = changes.wait_for(|it| *it != Pace::Paused).await;
    }

    fn is_quiet(&self) -> bool {
        self.cluster.quiet.load(Ordering::Relaxed) && !self.progress.stop.load(Ordering::Relaxed)
    }

    /// Sends all unacknowledged batches in order. Returns whether all of them are now acknowledged,
    /// or `None` if the producer can't continue.
    async fn send_pending(
        &mut self,
        pending: &mut VecDeque<PendingBatch>,
        node: &mut NodeId,
    ) -> Option<bool> {
        let max_wait = self.rng.millis(self.patience_ms / 10..self.patience_ms);
        // The batches share a connection, so either all arrive in order or none.
        let arriving = self.cluster.network.transmit_from_client(*node);
        let arrived = timeout(max_wait, arriving).await.is_ok();
        let mut attempts = Vec::new();
        for batch in &*pending {
            let attempt = Attempt {
                key: self.key,
                node: *node,
                cluster: self.cluster.clone(),
                acks: match self.cluster.mutant {
                    Some(Mutant::AcceptsLeaderAcks) => Acks::Leader,
                    _ => Acks::All,
                },
            };
            attempts.push(attempt.run(self.batch(batch)?, max_wait));
        }
        if !arrived {
            *node = *self.rng.pick(&self.cluster.nodes);
            return Some(false);
        }
        let outcomes = join_all(attempts).await;
        let mut left = VecDeque::new();
        for (batch, outcome) in pending.drain(..).zip(outcomes) {
            match outcome {
                Outcome::Acknowledged(base, term) => {
                    self.acknowledged(&batch, base, term);
                    continue;
                }
                Outcome::Redirect(leader) => {
                    *node = leader.unwrap_or(*self.rng.pick(&self.cluster.nodes));
                }
                Outcome::Unknown => *node = *self.rng.pick(&self.cluster.nodes),
                Outcome::Refused(error) => {
                    let detail = format!("producer {} at {}: {error}", self.id, batch.first);
                    self.cluster
                        .invariants
                        .note(violated("definite-error", detail));
                    return None;
                }
            }
            left.push_back(batch);
        }
        *pending = left;
        Some(pending.is_empty())
    }

    fn acknowledged(&self, batch: &PendingBatch, base: Offset, term: Term) {
        let ack = Acknowledgement {
            base,
            producer: self.id,
            first: batch.first,
            records: batch.records,
            term,
        };
        self.cluster.invariants.acknowledged(self.key, ack);
        self.progress.batches.fetch_add(1, Ordering::Relaxed);
    }

    fn batch(&self, batch: &PendingBatch) -> Option<RecordBatch> {
        let mut builder = BatchBuilder::new(Compression::None);
        for number in batch.first..batch.first + u64::from(batch.records) {
            if self.cluster.is_compacted(self.key) {
                keyed_records::append(&mut builder, self.id, number);
                continue;
            }
            let value = value(self.id, number);
            let key = keyed_records::key(self.id, number).0.to_be_bytes();
            builder.append(
                self.cluster.record_timestamp(),
                Some(&key),
                Some(&value),
                &[],
            );
        }
        let epoch = ProducerEpoch::new(0);
        builder.set_producer(self.id, epoch, Sequence::new(batch.sequence));
        builder.build().ok()
    }
}

/// Returns whether the partition might no longer recognize the oldest batch as a duplicate if
/// another batch were sent.
fn exceeds_dedup_window(pending: &VecDeque<PendingBatch>, next: u64) -> bool {
    pending
        .front()
        .is_some_and(|oldest| next - oldest.ordinal >= MAX_IN_FLIGHT_BATCHES)
}

/// One attempt to send a batch to a node.
struct Attempt {
    key: PartitionKey,
    node: NodeId,
    cluster: Cluster,
    acks: Acks,
}

impl Attempt {
    async fn run(self, batch: RecordBatch, max_wait: Duration) -> Outcome {
        let (id, sequence) = (batch.header().producer_id, batch.header().base_sequence);
        let outcome = timeout(max_wait, self.call(batch)).await;
        let outcome = outcome.unwrap_or(Outcome::Unknown);
        let (partition, node) = (self.key.partition, self.node);
        note!(
            self.cluster.trace,
            "producer {id} p{partition} seq {sequence} at node {node}: {outcome:?}"
        );
        outcome
    }

    async fn call(&self, batch: RecordBatch) -> Outcome {
        let (network, node) = (&self.cluster.network, self.node);
        let boot = network.boot(node);
        let Some(partition) = network.partition(node, self.key) else {
            return Outcome::Redirect(None);
        };
        let answer = partition
            .append(batch, self.acks, Duration::from_secs(10))
            .await;
        let term = Term::new(partition.leader().1.get().max(0) as u64);
        if answer.is_ok() && self.acks == Acks::All {
            self.cluster.invariants.observe_activity(self.key, node);
        }
        // If the node has crashed in the meantime, the connection is closed and the response is
        // lost.
        if network.boot(node) != boot {
            return Outcome::Unknown;
        }
        network.transmit_from_client(node).await;
        match answer {
            Ok(appended) => match appended.base_offset {
                Some(base) => Outcome::Acknowledged(base, term),
                None => Outcome::Unknown,
            },
            Err(AppendError::NotLeader { leader, .. }) => Outcome::Redirect(leader),
            Err(error) if !error.is_retryable() => Outcome::Refused(error),
            Err(error) if error.is_definite() => Outcome::Redirect(None),
            Err(_) => Outcome::Unknown,
        }
    }
}
