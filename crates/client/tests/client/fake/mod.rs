//! An in-memory broker with the rules for idempotent producers and a script of faults. Clients
//! connect through in-memory pipes, so tests can use tokio's paused clock. Several brokers can
//! share one log.
#![allow(
    unreachable_pub,
    missing_debug_implementations,
    reason = "only the tests use these items"
)]

mod admin;
mod dead_letters;
mod decisions;
mod faults;
mod groups;
mod log;
mod members;
mod operations;
mod queue;
mod queue_service;
pub mod transactions;

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use futures::Stream;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use quipu_client::{Client, ClientConfig, ErrorReason};
use quipu_model::{LeaderEpoch, Offset, ProducerId, RecordBatch, TopicId, batch::Record};
use quipu_proto::v1::{
    self, admin_server::AdminServer, groups_server::GroupsServer, log_server::LogServer,
    produce_request::Payload, transactions_server::TransactionsServer, *,
};
use tokio::{
    io::DuplexStream,
    sync::{mpsc, watch},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Request, Response, Status, Streaming,
    transport::{Channel, Endpoint, Server},
};
use tonic_types::{ErrorDetails, StatusExt};

pub const TOPIC: &str = "t";

/// What happens to a produce request.
#[derive(Clone, Debug)]
pub enum ProduceBehavior {
    /// The broker stores the batch and responds.
    Normal,
    /// Like `Normal`, after a delay.
    Delayed(Duration),
    /// Like `Normal`, with this throttle time in the response.
    Throttled(Duration),
    /// The broker rejects the batch. The flag shows whether the error is retryable.
    Refused(ErrorReason, bool),
    /// The stream breaks before the batch is stored.
    DisconnectBeforeAppend,
    /// The stream breaks after the batch is stored.
    DisconnectAfterAppend,
    /// The broker neither stores the batch nor responds.
    Ignored,
    /// The broker stores the batch but does not respond.
    AppendWithoutResponse,
    /// Like `Ignored`, but `append_late_requests` stores the batch later.
    AppendLate,
}

type Script = Box<dyn FnMut(u64) -> ProduceBehavior + Send>;

pub struct Broker {
    address: &'static str,
    state: Arc<Mutex<State>>,
    script: Mutex<Script>,
    /// The address and epoch of the leader that this broker reports.
    leader: Mutex<(&'static str, i32)>,
    /// Whether the broker ignores everything except produce requests.
    silent: AtomicBool,
    /// Whether the broker has not learned of any topic yet.
    is_behind: AtomicBool,
    /// The number of lookups that will fail with a broken connection.
    broken_lookups: AtomicU32,
    /// How long a lookup of a coordinator waits before it reports a lost quorum.
    pub quorum_wait: Mutex<Duration>,
    late: Mutex<Vec<ProduceRequest>>,
    requests: AtomicU64,
    /// The throttle time in fetch responses, in milliseconds.
    throttle_fetches: AtomicU32,
    down: AtomicBool,
    /// Each change breaks all connections.
    cuts: watch::Sender<()>,
    end: Arc<watch::Sender<u64>>,
    connections: mpsc::Sender<io::Result<DuplexStream>>,
}

#[derive(Default)]
struct State {
    topics: BTreeMap<String, Vec<Partition>>,
    queue: queue::FakeQueue,
    next_producer: i64,
    fetches: u64,
    sent_bytes: usize,
    /// Every topic has this id.
    topic_id: TopicId,
    open_transactions: VecDeque<Vec<OpenTransaction>>,
    /// The committed offsets by group, topic and partition.
    offsets: BTreeMap<(String, String, u32), u64>,
    /// The metadata that was committed with them outside of transactions.
    offset_metadata: BTreeMap<(String, String, u32), String>,
    /// The time, the partition and the offset of each commit.
    commits: Vec<(tokio::time::Instant, u32, u64)>,
    groups: HashMap<String, members::Group>,
    max_batch_bytes: Option<usize>,
    decisions: Vec<decisions::Decisions>,
    decision_delay: Duration,
}

impl State {
    fn partition(&mut self, topic: &str, partition: u32) -> &mut Partition {
        &mut self.topics.get_mut(topic).unwrap()[partition as usize]
    }
}

#[derive(Default)]
struct Partition {
    batches: Vec<RecordBatch>,
    end: u64,
    start: u64,
    producers: HashMap<i64, Producer>,
}

#[derive(Default)]
struct Producer {
    epoch: i16,
    next: i32,
    /// The sequences and the base offset of the last five batches.
    last: VecDeque<(std::ops::Range<i32>, u64)>,
}

impl Broker {
    pub fn start(
        partitions: usize,
        script: impl FnMut(u64) -> ProduceBehavior + Send + 'static,
    ) -> Arc<Self> {
        let mut state = State::default();
        state
            .topics
            .insert(TOPIC.to_owned(), empty_partitions(partitions));
        let (state, end) = (Arc::new(Mutex::new(state)), Arc::default());
        Self::serve("fake:9093", state, end, Box::new(script))
    }

    /// Deletes the topic and creates it again, so quickly that no member sees it missing.
    pub fn recreate_topic(&self) {
        let mut state = self.state.lock();
        state.topics.insert(TOPIC.to_owned(), empty_partitions(1));
        state.offsets.clear();
        state.topic_id = TopicId::from_bytes([1; 16]);
    }

    /// Starts another broker with the same log.
    pub fn add_broker(
        &self,
        address: &'static str,
        script: impl FnMut(u64) -> ProduceBehavior + Send + 'static,
    ) -> Arc<Self> {
        let (state, end) = (Arc::clone(&self.state), Arc::clone(&self.end));
        Self::serve(address, state, end, Box::new(script))
    }

    fn serve(
        address: &'static str,
        state: Arc<Mutex<State>>,
        end: Arc<watch::Sender<u64>>,
        script: Script,
    ) -> Arc<Self> {
        let (connections, incoming) = mpsc::channel(16);
        let broker = Arc::new(Self {
            address,
            state,
            script: Mutex::new(script),
            leader: Mutex::new(("fake:9093", 1)),
            silent: AtomicBool::new(false),
            is_behind: AtomicBool::new(false),
            broken_lookups: AtomicU32::new(0),
            quorum_wait: Mutex::default(),
            late: Mutex::default(),
            requests: AtomicU64::new(0),
            throttle_fetches: AtomicU32::new(0),
            down: AtomicBool::new(false),
            cuts: watch::Sender::default(),
            end,
            connections,
        });
        let service = Services(Arc::clone(&broker));
        tokio::spawn(async move {
            let log = LogServer::new(service.clone()).max_decoding_message_size(64 << 20);
            let queue =
                queue_server::QueueServer::new(service.clone()).max_decoding_message_size(1 << 20);
            Server::builder()
                .add_service(log)
                .add_service(queue)
                .add_service(dead_letters_server::DeadLettersServer::new(service.clone()))
                .add_service(operations::NoOwners)
                .add_service(TransactionsServer::new(service.clone()))
                .add_service(AdminServer::new(service.clone()))
                .add_service(GroupsServer::new(service))
                .serve_with_incoming(ReceiverStream::new(incoming))
                .await
                .unwrap();
        });
        broker
    }

    pub fn client(self: &Arc<Self>) -> Client {
        Self::client_for([self])
    }

    pub fn client_with(self: &Arc<Self>, config: ClientConfig) -> Client {
        let broker = Arc::clone(self);
        Client::with_channels(config, move |_| broker.channel()).unwrap()
    }

    pub fn client_for<const N: usize>(brokers: [&Arc<Self>; N]) -> Client {
        let config = ClientConfig::new(&brokers.map(|broker| broker.address).join(","));
        Self::client_for_with(brokers, config)
    }

    pub fn client_for_with<const N: usize>(
        brokers: [&Arc<Self>; N],
        config: ClientConfig,
    ) -> Client {
        let brokers = brokers.map(Arc::clone);
        let dial = move |address: &str| {
            let broker = brokers.iter().find(|broker| broker.address == address);
            broker.unwrap().channel()
        };
        Client::with_channels(config, dial).unwrap()
    }

    pub fn set_leader(&self, address: &'static str, epoch: i32) {
        *self.leader.lock() = (address, epoch);
    }

    pub fn stop_responding(&self) {
        self.silent.store(true, Ordering::Relaxed);
    }

    pub fn add_partition(&self) {
        let mut state = self.state.lock();
        let partitions = state.topics.get_mut(TOPIC).unwrap();
        partitions.push(Partition::default());
    }

    pub fn set_behind(&self, is_behind: bool) {
        self.is_behind.store(is_behind, Ordering::Relaxed);
    }

    /// Returns an error if the broker does not know the topic.
    fn check_topic(&self, topic: &str) -> Result<(), Status> {
        let is_known = self.state.lock().topics.contains_key(topic);
        match is_known && !self.is_behind.load(Ordering::Relaxed) {
            true => Ok(()),
            false => Err(status(ErrorReason::UnknownTopic, false)),
        }
    }

    /// Stores the `AppendLate` batches. Returns the error of each, if it is rejected.
    pub fn append_late_requests(&self) -> Vec<Option<ErrorReason>> {
        let late = std::mem::take(&mut *self.late.lock());
        let answers = late.iter().map(|request| self.append(request));
        answers
            .map(|answer| answer.error.map(|error| error.reason()))
            .collect()
    }

    pub fn break_lookups(&self, count: u32) {
        self.broken_lookups.store(count, Ordering::Relaxed);
    }

    async fn respond_or_fail(&self) -> Result<(), Status> {
        if self.silent.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
        self.check_connection()
    }

    fn check_connection(&self) -> Result<(), Status> {
        let one_less = |broken_lookups: u32| broken_lookups.checked_sub(1);
        let order = Ordering::Relaxed;
        match self.broken_lookups.fetch_update(order, order, one_less) {
            Ok(_) => Err(Status::unavailable("connection reset by peer")),
            Err(_) => Ok(()),
        }
    }

    fn channel(self: &Arc<Self>) -> Channel {
        let broker = Arc::clone(self);
        let connector = tower::service_fn(move |_| {
            let broker = Arc::clone(&broker);
            async move {
                if broker.down.load(Ordering::Relaxed) {
                    return Err(io::Error::from(io::ErrorKind::ConnectionRefused));
                }
                let (ours, theirs) = broker.pipe();
                broker.connections.send(Ok(theirs)).await.unwrap();
                Ok(TokioIo::new(ours))
            }
        });
        Endpoint::from_static("http://fake").connect_with_connector_lazy(connector)
    }

    pub fn throttle_fetches(&self, milliseconds: u32) {
        self.throttle_fetches.store(milliseconds, Ordering::Relaxed);
    }

    pub fn set_down(&self, down: bool) {
        self.down.store(down, Ordering::Relaxed);
    }

    /// Assigns the same producer ids again, as a new cluster does.
    pub fn forget_producer_ids(&self) {
        self.state.lock().next_producer = 0;
    }

    pub fn requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    /// The number of opened fetch streams.
    pub fn fetches(&self) -> u64 {
        self.state.lock().fetches
    }

    /// Returns the size of the batches that streams have read.
    pub fn sent_bytes(&self) -> usize {
        self.state.lock().sent_bytes
    }

    pub fn trim(&self, partition: usize, start: u64) {
        let mut state = self.state.lock();
        let partition = state.partition(TOPIC, partition as u32);
        partition.start = start;
        partition
            .batches
            .retain(|batch| batch.header().next_offset().get() > start);
    }

    pub fn values(&self, partition: usize) -> Vec<String> {
        let records = self.records(TOPIC, partition as u32).into_iter();
        let values = records.map(|record| String::from_utf8(record.value.unwrap().to_vec()));
        values.map(Result::unwrap).collect()
    }

    /// Returns the records of a partition, or none if the topic does not exist.
    pub fn records(&self, topic: &str, partition: u32) -> Vec<Record> {
        let state = self.state.lock();
        let Some(partitions) = state.topics.get(topic) else {
            return Vec::new();
        };
        let batches = partitions[partition as usize].batches.iter();
        let records = batches.flat_map(|batch| batch.records().unwrap());
        records.map(Result::unwrap).collect()
    }

    fn append(&self, request: &ProduceRequest) -> ProduceResponse {
        let Some(Payload::Batch(bytes)) = request.payload.clone() else {
            panic!("clients send valid batches");
        };
        let batch = RecordBatch::from_bytes(bytes).unwrap();
        batch.validate_records().unwrap();
        let mut state = self.state.lock();
        if !state.topics.contains_key(&request.topic) {
            return error_response(request, ErrorReason::UnknownTopic, false);
        }
        if state
            .max_batch_bytes
            .is_some_and(|limit| batch.bytes().len() > limit)
        {
            return error_response(request, ErrorReason::BatchTooLarge, false);
        }
        let header = batch.header();
        if header.is_transactional() {
            let own = state.decisions_of(header.producer_id.get());
            if let Err(reason) = own.check_write(header.producer_epoch.get().into()) {
                return error_response(request, reason, false);
            }
        }
        let partition = state.partition(&request.topic, request.partition);
        match partition.append(batch) {
            Ok((base, duplicate)) => {
                self.end.send_modify(|changes| *changes += 1);
                ProduceResponse {
                    correlation_id: request.correlation_id,
                    base_offset: Some(base),
                    duplicate,
                    ..ProduceResponse::default()
                }
            }
            Err(reason) => error_response(request, reason, false),
        }
    }

    /// Returns the response, if there is one, or `None` if the stream breaks.
    async fn produce_one(&self, request: ProduceRequest) -> Option<Option<ProduceResponse>> {
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        let behavior = (self.script.lock())(number);
        match behavior {
            ProduceBehavior::Normal => Some(Some(self.append(&request))),
            ProduceBehavior::Delayed(wait) => {
                tokio::time::sleep(wait).await;
                Some(Some(self.append(&request)))
            }
            ProduceBehavior::Throttled(wait) => {
                let throttle_time_ms = wait.as_millis() as u32;
                Some(Some(ProduceResponse {
                    throttle_time_ms,
                    ..self.append(&request)
                }))
            }
            ProduceBehavior::Refused(reason, retryable) => {
                Some(Some(error_response(&request, reason, retryable)))
            }
            ProduceBehavior::DisconnectBeforeAppend => None,
            ProduceBehavior::DisconnectAfterAppend => {
                self.append(&request);
                None
            }
            ProduceBehavior::Ignored => Some(None),
            ProduceBehavior::AppendLate => {
                self.late.lock().push(request);
                Some(None)
            }
            ProduceBehavior::AppendWithoutResponse => {
                self.append(&request);
                Some(None)
            }
        }
    }

    fn read(&self, request: &FetchStreamRequest) -> Result<(Bytes, u64), Error> {
        let mut state = self.state.lock();
        let partition = state.partition(&request.topic, request.partition);
        if request.offset < partition.start || request.offset > partition.end {
            return Err(error(ErrorReason::OffsetOutOfRange, false));
        }
        let mut found = BytesMut::new();
        let mut next = request.offset;
        for batch in &partition.batches {
            let after = batch.header().next_offset().get();
            if after > request.offset && found.len() < 1000 {
                found.extend_from_slice(batch.bytes());
                next = after;
            }
        }
        Ok((found.freeze(), next))
    }
}

impl Partition {
    fn append(&mut self, batch: RecordBatch) -> Result<(u64, bool), ErrorReason> {
        let header = *batch.header();
        if header.producer_id != ProducerId::NONE {
            let producer = self.producers.entry(header.producer_id.get()).or_default();
            let epoch = header.producer_epoch.get();
            if epoch < producer.epoch {
                return Err(ErrorReason::ProducerFenced);
            }
            if epoch > producer.epoch {
                *producer = Producer {
                    epoch,
                    ..Producer::default()
                };
            }
            let sequence = header.base_sequence.get();
            let next = header.base_sequence.plus(header.record_count).get();
            if let Some((_, base)) = producer.last.iter().find(|it| it.0 == (sequence..next)) {
                return Ok((*base, true));
            }
            if next <= producer.next {
                return Err(ErrorReason::DuplicateSequence);
            }
            if sequence != producer.next {
                return Err(ErrorReason::OutOfOrderSequence);
            }
            producer.next = next;
            producer.last.push_back((sequence..next, self.end));
            if producer.last.len() > 5 {
                producer.last.pop_front();
            }
        }
        let base = self.end;
        self.end += u64::from(header.record_count);
        self.batches
            .push(batch.stamped(Offset::new(base), LeaderEpoch::new(1)));
        Ok((base, false))
    }
}

fn empty_partitions(partitions: usize) -> Vec<Partition> {
    (0..partitions).map(|_| Partition::default()).collect()
}

/// Returns the status of a call that failed definitely.
fn status(reason: ErrorReason, retryable: bool) -> Status {
    let retryable = retryable.to_string();
    let pairs = [("retryable", &*retryable), ("outcome", "DEFINITE")];
    let pairs = pairs.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let details =
        ErrorDetails::with_error_info(reason.as_str_name(), "quipu.dev", HashMap::from(pairs));
    let message = format!("scripted: {reason:?}");
    Status::with_error_details(tonic::Code::FailedPrecondition, message, details)
}

fn error(reason: ErrorReason, retryable: bool) -> Error {
    Error {
        reason: reason.into(),
        message: format!("scripted: {reason:?}"),
        retryable,
        outcome: Outcome::Definite.into(),
        leader: None,
        conflict_offset: None,
    }
}

fn error_response(
    request: &ProduceRequest,
    reason: ErrorReason,
    retryable: bool,
) -> ProduceResponse {
    ProduceResponse {
        correlation_id: request.correlation_id,
        error: Some(error(reason, retryable)),
        ..ProduceResponse::default()
    }
}

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// The gRPC services of the broker. Tasks that outlive a call keep a clone.
#[derive(Clone)]
struct Services(Arc<Broker>);
