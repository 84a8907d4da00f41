//! The background task of a producer. It owns all pipelines and connections, so the order of
//! batches needs no locks.

mod open_batches;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use quipu_model::{Offset, ProducerIdentity};
use quipu_proto::v1::{ProduceRequest, ProduceResponse, produce_request::Payload};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep_until},
};

use super::{
    accumulator::{Accumulator, Partition},
    compressor::Compressor,
    connection::{Connection, acks},
    delivery::BatchState,
    event::Event,
    identity,
    pipeline::{Acknowledgement, LeaderSearch, PartitionPipeline, Phase},
    wave::Wave,
};
use crate::{
    Result,
    cluster::Cluster,
    error::{Error, ErrorReason},
    topics::PartitionLeader,
};

/// The minimum number of pipelines at which the abandoned ones are removed.
const MIN_PIPELINES_TO_CLEAN_UP: usize = 64;

/// A request from a [`Producer`](super::Producer) to its background task.
#[derive(Debug)]
pub(super) enum Command {
    /// A partition has a new or a full batch.
    Wake(Arc<Partition>),
    /// Send everything. The reply contains the state of each unacknowledged batch.
    Flush(oneshot::Sender<Vec<Arc<BatchState>>>),
    /// Fail all unacknowledged batches, because their transaction is aborted.
    Discard(oneshot::Sender<()>),
    /// Send everything, then end.
    Close(oneshot::Sender<()>),
}

struct Sender {
    accumulator: Arc<Accumulator>,
    cluster: Arc<Cluster>,
    /// The initial identity of each pipeline. In a transaction, they use its identity instead.
    identity: Option<ProducerIdentity>,
    pipelines: HashMap<usize, PartitionPipeline>,
    /// The number of pipelines at which the abandoned ones are removed.
    cleanup_at: usize,
    /// The partitions that have or had a pipeline, by topic and number. A partition gets another
    /// pipeline if its topic is looked up again after its first pipeline was removed.
    known_partitions: HashSet<(Arc<str>, u32)>,
    compressor: Option<Compressor>,
    connections: HashMap<Box<str>, Connection>,
    generations: u64,
    requests: u32,
    timers: BTreeSet<(Instant, usize)>,
    /// The pipelines whose open batches leave when the tasks that are ready have run.
    due: BTreeSet<usize>,
    wave: Wave,
    events: mpsc::UnboundedSender<Event>,
    closing: Option<Vec<oneshot::Sender<()>>>,
}

/// Starts the background task. It ends after [`Command::Close`], or when all producers are dropped,
/// as soon as nothing is left to send.
pub(super) fn spawn(
    accumulator: Arc<Accumulator>,
    cluster: Arc<Cluster>,
    identity: Option<ProducerIdentity>,
) -> mpsc::UnboundedSender<Command> {
    let (commands, incoming) = mpsc::unbounded_channel();
    let (events, reported) = mpsc::unbounded_channel();
    let sender = Sender::new(accumulator, cluster, identity, events);
    tokio::spawn(sender.run(incoming, reported));
    commands
}

impl Sender {
    fn new(
        accumulator: Arc<Accumulator>,
        cluster: Arc<Cluster>,
        identity: Option<ProducerIdentity>,
        events: mpsc::UnboundedSender<Event>,
    ) -> Self {
        let is_transactional = accumulator.transaction.is_some();
        Self {
            compressor: Compressor::new(&accumulator.config, is_transactional, &events),
            accumulator,
            cluster,
            identity,
            pipelines: HashMap::new(),
            cleanup_at: MIN_PIPELINES_TO_CLEAN_UP,
            known_partitions: HashSet::new(),
            connections: HashMap::new(),
            generations: 0,
            requests: 0,
            timers: BTreeSet::new(),
            due: BTreeSet::new(),
            wave: Wave::new(),
            events,
            closing: None,
        }
    }

    async fn run(
        mut self,
        mut commands: mpsc::UnboundedReceiver<Command>,
        mut events: mpsc::UnboundedReceiver<Event>,
    ) {
        let mut commands_open = true;
        let mut due = std::pin::pin!(sleep_until(Instant::now()));
        while !self.is_finished() {
            if !self.due.is_empty() {
                self.gather(&mut commands, &mut events).await;
                self.send_due();
                continue;
            }
            let timer = self.timers.first().map(|(at, _)| *at);
            if let Some(at) = timer.filter(|at| *at != due.deadline()) {
                due.as_mut().reset(at);
            }
            tokio::select! {
                Some(event) = events.recv() => self.on_event(event),
                command = commands.recv(), if commands_open => match command {
                    Some(command) => self.on_command(command),
                    None => {
                        commands_open = false;
                        self.close(None);
                        let records = self.unacknowledged();
                        if records > 0 {
                            tracing::warn!(records, "a producer was dropped before its records were acknowledged; they are lost if the program ends now: call `close` first");
                        }
                    }
                },
                () = &mut due, if timer.is_some() => {
                    self.on_timer(Instant::now());
                }
            }
        }
        // Dropping the senders in `closing` notifies the callers of `close`.
    }

    /// Returns whether all records have a result and no new ones can arrive.
    fn is_finished(&mut self) -> bool {
        if self.closing.is_none() || self.pipelines.values().any(PartitionPipeline::has_work) {
            return false;
        }
        let finished = self.accumulator.close();
        if !finished {
            self.send_everything();
        }
        finished
    }

    fn on_command(&mut self, command: Command) {
        match command {
            Command::Wake(partition) => {
                let index = self.pipeline_for(&partition);
                self.drive(index);
            }
            Command::Flush(reply) => {
                let states = self.send_everything();
                // The caller may have stopped waiting.
                let _ = reply.send(states);
            }
            Command::Discard(reply) => {
                self.discard();
                let _ = reply.send(());
            }
            Command::Close(reply) => self.close(Some(reply)),
        }
    }

    fn discard(&mut self) {
        self.open_pipelines();
        let error = Error::refused(
            ErrorReason::TransactionAborted,
            "the record's transaction was aborted",
        );
        for pipeline in self.pipelines.values_mut() {
            if pipeline.in_flight() > 0
                && let Some(leader) = &pipeline.leader
            {
                // The connection may still hold the batches in memory.
                self.connections.remove(leader);
            }
            pipeline.fail_all(&self.accumulator, &error);
        }
    }

    fn close(&mut self, reply: Option<oneshot::Sender<()>>) {
        self.closing.get_or_insert_default().extend(reply);
        self.send_everything();
    }

    /// Returns the number of unacknowledged records in all pipelines.
    fn unacknowledged(&self) -> usize {
        self.pipelines
            .values()
            .map(PartitionPipeline::records)
            .sum()
    }

    fn pipeline_for(&mut self, partition: &Arc<Partition>) -> usize {
        if self.pipelines.len() >= self.cleanup_at {
            // Doubling the threshold keeps the amortized cleanup cost per pipeline constant.
            self.pipelines
                .retain(|_, pipeline| !pipeline.is_abandoned());
            self.cleanup_at = MIN_PIPELINES_TO_CLEAN_UP.max(2 * self.pipelines.len());
        }
        self.pipelines.entry(partition.index).or_insert_with(|| {
            let topic = Arc::clone(&partition.topic);
            let first = self.known_partitions.insert((topic, partition.id));
            match self.identity {
                // Reusing the producer id of the partition's earlier pipeline would repeat its
                // sequence numbers.
                Some(_) if !first => PartitionPipeline::without_identity(Arc::clone(partition)),
                identity => PartitionPipeline::new(Arc::clone(partition), identity),
            }
        });
        partition.index
    }

    /// Creates a pipeline for every partition with records.
    fn open_pipelines(&mut self) {
        for partition in self.accumulator.partitions() {
            if partition.oldest().is_some() {
                self.pipeline_for(&partition);
            }
        }
    }

    /// Closes all open batches, sends as many as possible, and returns the state of each
    /// unacknowledged batch.
    fn send_everything(&mut self) -> Vec<Arc<BatchState>> {
        self.open_pipelines();
        let mut states = Vec::new();
        for pipeline in self.pipelines.values() {
            pipeline.partition.flush();
            states.extend(pipeline.states());
        }
        let pipelines: Vec<usize> = self.pipelines.keys().copied().collect();
        for index in pipelines {
            self.drive(index);
        }
        states
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Response(response) => self.on_response(response),
            Event::Compressed { pipeline } => self.drive(pipeline),
            Event::Disconnected {
                address,
                generation,
                error,
            } => {
                let current = self.connections.get(&address);
                if current.is_some_and(|current| current.generation == generation) {
                    self.disconnect(&address, &error);
                }
            }
            Event::LeaderFound {
                pipeline: index,
                leader,
            } => {
                if let Some(pipeline) = self.pipelines.get_mut(&index) {
                    pipeline.on_leader_found(leader, &self.accumulator);
                }
                self.drive(index);
            }
            Event::LeaderReplaced {
                pipeline: index,
                since,
                new_leader,
            } => self.switch_leader(index, since, new_leader),
            Event::IdentityAssigned {
                pipeline: index,
                identity,
            } => {
                if let Some(pipeline) = self.pipelines.get_mut(&index) {
                    pipeline.on_identity_assigned(identity, &self.accumulator);
                }
                self.drive(index);
            }
        }
    }

    /// Handles a response. It is ignored if its request is gone, for example after a timeout.
    fn on_response(&mut self, response: ProduceResponse) {
        let index = pipeline_of_correlation(response.correlation_id);
        self.count_answer(index, response.correlation_id);
        let Some(pipeline) = self.pipelines.get_mut(&index) else {
            return;
        };
        let throttle = Duration::from_millis(response.throttle_time_ms.into());
        let throttled = pipeline.leader.clone().filter(|_| !throttle.is_zero());
        if throttled.is_none() {
            pipeline.clear_throttle(Instant::now());
        }
        match response.error {
            None => {
                let stored = Acknowledgement {
                    base_offset: response.base_offset.map(Offset::new),
                    is_duplicate: response.duplicate,
                };
                pipeline.on_acknowledged(
                    &self.accumulator,
                    response.correlation_id,
                    stored,
                    Instant::now(),
                );
            }
            Some(error) => {
                let error = Error::from_proto(error);
                tracing::debug!(topic = %pipeline.partition.topic, partition = pipeline.partition.id, %error, "the broker rejected a batch");
                pipeline.on_rejected(
                    &self.accumulator,
                    response.correlation_id,
                    error,
                    Instant::now(),
                );
            }
        }
        if let Some(broker) = throttled {
            self.throttle_until(&broker, Instant::now() + throttle);
        }
        self.drive(index);
    }

    /// Sends nothing to a broker before `until`, because the client exceeded its quota there.
    fn throttle_until(&mut self, broker: &str, until: Instant) {
        let pipelines = self.pipelines.values_mut();
        for pipeline in pipelines.filter(|pipeline| pipeline.leader.as_deref() == Some(broker)) {
            pipeline.throttle_until(until);
        }
    }

    /// Closes a connection and returns its in-flight batches to their pipelines.
    fn disconnect(&mut self, address: &str, error: &Error) {
        // Tokens expire routinely. If the credentials are refused, the records fail.
        if !error.is(ErrorReason::Unauthenticated) {
            tracing::warn!(address, %error, "the connection to a broker was lost");
        }
        self.connections.remove(address);
        let now = Instant::now();
        let mut affected = Vec::new();
        for (index, pipeline) in &mut self.pipelines {
            if pipeline.leader.as_deref() == Some(address) {
                pipeline.on_disconnected(error, now);
                affected.push(*index);
            }
        }
        for index in affected {
            self.drive(index);
        }
    }

    /// Switches from a silent leader to a newly elected one. If no other pipeline uses the old
    /// connection, it is closed, because it may hold batches in memory.
    fn switch_leader(&mut self, index: usize, since: Instant, new_leader: PartitionLeader) {
        let Some(pipeline) = self.pipelines.get_mut(&index) else {
            return;
        };
        let (topic, partition) = (Arc::clone(&pipeline.partition.topic), pipeline.partition.id);
        let to = new_leader.address.clone();
        if let Some(old_leader) = pipeline.on_leader_replaced(new_leader, since, Instant::now()) {
            tracing::warn!(%topic, partition, address = %to, previous_address = %old_leader, "the leader did not respond and was replaced");
            let mut pipelines = self.pipelines.values();
            if !pipelines.any(|pipeline| pipeline.leader.as_deref() == Some(&*old_leader)) {
                self.connections.remove(&old_leader);
            }
        }
        self.drive(index);
    }

    /// Queries the other brokers about a silent leader until it responds or a newer one is found.
    fn start_leader_search(&mut self, index: usize) {
        let Some(pipeline) = self.pipelines.get_mut(&index) else {
            return;
        };
        let (Some(silent), Some(since)) = (pipeline.leader.clone(), pipeline.silent_since) else {
            return;
        };
        let (cluster, events) = (Arc::clone(&self.cluster), self.events.clone());
        let (partition, epoch) = (Arc::clone(&pipeline.partition), pipeline.epoch);
        let task = tokio::spawn(async move {
            let newer = cluster.await_newer_leader(&partition.topic, partition.id, &silent, epoch);
            let new_leader = newer.await;
            let _ = events.send(Event::LeaderReplaced {
                pipeline: index,
                since,
                new_leader,
            });
        });
        pipeline.leader_search = Some(LeaderSearch(task));
    }

    fn on_timer(&mut self, now: Instant) {
        while let Some((at, index)) = self.timers.first().copied()
            && at <= now
        {
            self.timers.pop_first();
            if let Some(pipeline) = self.pipelines.get_mut(&index) {
                pipeline.timer_at = None;
            }
            self.drive(index);
        }
    }

    /// Advances a pipeline as far as possible, and sets its timer.
    fn drive(&mut self, index: usize) {
        let now = Instant::now();
        let Some(pipeline) = self.pipelines.get_mut(&index) else {
            return;
        };
        let config = &self.accumulator.config;
        let unanswered = pipeline.expire(&self.accumulator, now);
        if (unanswered || pipeline.is_stuck(config, now))
            && let Some(address) = pipeline.leader.clone()
        {
            let error = Error::unreachable(format_args!(
                "{address} does not respond to produce requests"
            ));
            // This drives the pipeline too, which is then no longer stuck.
            return self.disconnect(&address, &error);
        }
        if pipeline.should_search_leader(now) {
            self.start_leader_search(index);
        }
        let Some(pipeline) = self.pipelines.get_mut(&index) else {
            return;
        };
        if let Some(compressor) = &self.compressor {
            pipeline.partition.compress(compressor);
        }
        pipeline.finish_draining(&self.accumulator.config, now);
        if let Phase::BackingOff(until) = pipeline.phase
            && now >= until
            && pipeline.has_work()
        {
            self.prepare(index);
        }
        self.send_batches(index, now);
        self.line_up(index, now);
        self.set_timer(index, now);
    }

    /// Requests a producer id or the leader if the pipeline lacks it. Otherwise, starts sending.
    fn prepare(&mut self, index: usize) {
        let Some(pipeline) = self.pipelines.get_mut(&index) else {
            return;
        };
        let cluster = Arc::clone(&self.cluster);
        let events = self.events.clone();
        pipeline.bump_epoch();
        if pipeline.needs_identity() {
            pipeline.phase = Phase::GettingIdentity;
            tokio::spawn(async move {
                let identity = identity::init(&cluster, cluster.request_timeout()).await;
                let _ = events.send(Event::IdentityAssigned {
                    pipeline: index,
                    identity,
                });
            });
        } else if pipeline.leader.is_none() {
            pipeline.phase = Phase::FindingLeader;
            let partition = Arc::clone(&pipeline.partition);
            let not_before = pipeline.leader_not_before;
            tokio::spawn(async move {
                let found = cluster.await_leader(&partition.topic, partition.id, not_before);
                let leader = found.await;
                let _ = events.send(Event::LeaderFound {
                    pipeline: index,
                    leader,
                });
            });
        } else {
            pipeline.phase = Phase::Sending;
        }
    }

    fn send_batches(&mut self, index: usize, now: Instant) {
        loop {
            let correlation_id = correlation_id(index, self.requests);
            let Some(pipeline) = self.pipelines.get_mut(&index) else {
                return;
            };
            let Some(leader) = pipeline.leader.clone() else {
                return;
            };
            let Some(batch) = pipeline.next_batch(&self.accumulator, now, correlation_id) else {
                return;
            };
            self.requests = self.requests.wrapping_add(1);
            let config = &self.accumulator.config;
            let transaction = self.accumulator.transaction.as_ref();
            let request = ProduceRequest {
                transactional_id: transaction.map(|it| it.id.to_string()).unwrap_or_default(),
                correlation_id,
                topic: pipeline.partition.topic.as_ref().to_owned(),
                partition: pipeline.partition.id,
                acks: acks(config.acks).into(),
                timeout_ms: u32::try_from(config.request_timeout.as_millis()).unwrap_or(u32::MAX),
                payload: Some(Payload::Batch(batch.into_bytes())),
                ignore_keys: false,
            };
            match self.connection(&leader) {
                Ok(connection) => connection.send(request),
                Err(error) => return self.disconnect(&leader, &error),
            }
        }
    }

    fn connection(&mut self, address: &str) -> Result<&Connection> {
        if !self.connections.contains_key(address) {
            let channel = self.cluster.dial(address)?;
            self.generations += 1;
            let events = self.events.clone();
            let cluster = Arc::clone(&self.cluster);
            let generation = self.generations;
            let connection = Connection::open(cluster, channel, address.into(), generation, events);
            self.connections.insert(address.into(), connection);
        }
        self.connections
            .get(address)
            .ok_or_else(|| Error::unreachable("the connection was closed"))
    }

    fn set_timer(&mut self, index: usize, now: Instant) {
        let Some(pipeline) = self.pipelines.get_mut(&index) else {
            return;
        };
        let deadline = pipeline.deadline(&self.accumulator.config, now);
        if pipeline.timer_at == deadline {
            return;
        }
        if let Some(timer_at) = pipeline.timer_at.take() {
            self.timers.remove(&(timer_at, index));
        }
        if let Some(deadline) = deadline {
            self.timers.insert((deadline, index));
            pipeline.timer_at = Some(deadline);
        }
    }
}

/// The runtime may shut down before this task ends. The remaining records then fail, so that their
/// futures do not wait forever.
impl Drop for Sender {
    fn drop(&mut self) {
        let mut lost = 0;
        loop {
            self.open_pipelines();
            lost += self.unacknowledged();
            for pipeline in self.pipelines.values_mut() {
                pipeline.fail_all(&self.accumulator, &Error::closed());
            }
            if self.accumulator.close() {
                break;
            }
        }
        if lost > 0 {
            tracing::warn!(
                records = lost,
                "the runtime ended before a producer's records were acknowledged; they may be lost: await `send`, or call `close` first"
            );
        }
    }
}

/// Returns the correlation id of a request. Its upper half is the number of the pipeline.
fn correlation_id(pipeline: usize, request: u32) -> u64 {
    (pipeline as u64) << 32 | u64::from(request)
}

fn pipeline_of_correlation(correlation_id: u64) -> usize {
    (correlation_id >> 32) as usize
}
