//! The Rust client of Quipu, a distributed append-only log.
//!
//! [`Client::connect`] opens a connection to a cluster. Everything else is created from the
//! [`Client`]:
//!
//! | Task | Module | Main type |
//! |---|---|---|
//! | Send records | [`producer`] | [`Producer`] |
//! | Read partitions of your choice | [`consumer`] | [`Consumer`] |
//! | Share the partitions of a topic between processes | [`groups`] | [`GroupConsumer`] |
//! | Process records in parallel, with retries and dead letters | [`worker`] | [`Worker`] |
//! | Hold the last value of each key in memory | [`table`] | [`Table`] |
//! | Write records and offsets atomically | [`transactions`] | [`TransactionalProducer`] |
//! | Send, receive and settle single messages | [`queue`] | [`Queue`] |
//! | Publish records later or periodically | [`schedule`] | [`Scheduler`] |
//! | Deliver records to HTTP endpoints | [`push`] | [`Subscriptions`] |
//! | Send requests and wait for replies | [`request_reply`] | [`Requester`], [`Responder`] |
//! | Manage topics, groups, nodes and quotas | [`admin`] | [`Admin`] |
//! | Register schemas, and write and read records that name them | [`schemas`] | [`SchemaRegistry`] |
//! | Manage users and ACLs | [`access`] | [`Access`] |
//! | Read rates, lag and their history | [`monitor`] | [`Monitor`] |
//!
//! The items of these modules are also exported from the crate root.
//!
//! The client runs on tokio. Call it from within a tokio runtime. The guide `docs/rust-client.md`
//! leads from the first record to groups, transactions and replay.
//!
//! # Sending records
//!
//! ```
//! use quipu_client::{Client, ProducerConfig, Record};
//!
//! # #[tokio::main]
//! # async fn main() -> anyhow::Result<()> {
//! # let cluster = quipu_testing::TestCluster::start(1).await?;
//! # cluster.create_topic("orders", 1).await?;
//! # let brokers: &str = &cluster.brokers();
//! // `brokers` is an address such as "localhost:9093".
//! let client = Client::connect(brokers).await?;
//! let producer = client.producer(ProducerConfig::default()).await?;
//!
//! // Waits until the record is on disk on a majority of the partition's replicas.
//! let stored = producer
//!     .send(Record::new("orders").key("customer-7").value("2 apples"))
//!     .await?;
//! println!("partition {}, offset {:?}", stored.partition, stored.offset);
//! # Ok(())
//! # }
//! ```
//!
//! [`Producer::send`] waits for the acknowledgement of each record. For throughput, use
//! [`Producer::enqueue`] or [`Producer::sink`].
//!
//! # Reading records
//!
//! The following program reads a partition from its first record to its current end.
//! [`StartOffset`] lists the other positions at which reading can start, such as an offset or a
//! timestamp.
//!
//! ```
//! use quipu_client::{Assignment, ConsumerConfig, EndOffset, StartOffset};
//!
//! # #[tokio::main]
//! # async fn main() -> anyhow::Result<()> {
//! # let cluster = quipu_testing::TestCluster::start(1).await?;
//! # cluster.create_topic("orders", 1).await?;
//! # let client = cluster.client();
//! # let producer = client.producer(Default::default()).await?;
//! # producer.send(quipu_client::Record::new("orders").value("2 apples")).await?;
//! let mut consumer = client.consumer(ConsumerConfig::default());
//! consumer
//!     .assign([Assignment::new("orders", 0, StartOffset::Earliest).until(EndOffset::Latest)])
//!     .await?;
//! while let Some(record) = consumer.recv().await {
//!     let record = record?;
//!     println!("{} {}", record.offset, record.text()?);
//! }
//! # assert_eq!(consumer.statistics().returned_records, 1);
//! # Ok(())
//! # }
//! ```
//!
//! [`Consumer::next_batch`] returns whole batches. It is faster than reading single records.
//!
//! # Configurations
//!
//! Any release may add fields to a configuration. End a literal with `..Default::default()`, or
//! with the constructor if the type has no default:
//!
//! ```
//! use quipu_client::{GroupConfig, StartOffset};
//!
//! let config = GroupConfig {
//!     start: StartOffset::Latest,
//!     ..GroupConfig::new("billing", "orders")
//! };
//! # assert_eq!(config.topics, ["orders"]);
//! ```
//!
//! # Features
//!
//! None of them is on by default.
//!
//! | Feature | Adds |
//! |---|---|
//! | `json` | the methods `json` of records and messages, for types that implement serde's traits |
//! | `protobuf` | the methods `protobuf`, for messages of prost 0.14 |
//! | `schemas` | `SchemaWriter` and `SchemaReader`, for values that name a registered schema |
//! | `otel` | OpenTelemetry spans |
//! | `utf16` | files of certificates, keys and tokens in UTF-16 |
//!
//! # Testing
//!
//! The crate `quipu-testing` runs real brokers inside a test. The examples on these pages run with
//! it. In them, `client` is a connected [`Client`].
//!
//! # Security
//!
//! A secure cluster needs [`ClientConfig::tls`], and either a client certificate or
//! [`ClientConfig::credentials`]. `docs/authorization.md` lists the rights that each feature needs.
//!
//! # Tracing
//!
//! [`Record::trace`] writes a W3C trace context to a record, and [`ConsumerRecord::trace`] reads
//! it. The feature `otel` also creates OpenTelemetry spans, which `docs/tracing.md` describes.
//!
//! # Errors and retries
//!
//! The client retries by itself after lost connections, broker restarts and changes of a leader. A
//! call fails only after a permanent error, its timeout, or the loss of a quorum.
//! [`Error::is_retryable`] shows whether the same call may succeed later, and [`Error::outcome`]
//! whether it may have taken effect despite the error.
//!
//! # Delivery guarantees
//!
//! - A record that a [`Producer`] acknowledges with the default settings is on disk on a majority
//!   of the partition's replicas. It is stored once, even if it was sent several times.
//! - A [`GroupConsumer`] or a [`Worker`] processes each record at least once. After a crash, the
//!   records that were not committed or accepted are processed again.
//! - [`Worker::transform`] stores the output of each record exactly once.
#![forbid(unsafe_code)]
#![deny(missing_docs)]

pub mod access;
pub mod admin;
mod backoff;
mod broker_channel;
mod calls;
mod client;
mod cluster;
mod config;
mod connection_events;
pub mod consumer;
mod credentials;
pub mod dead_letters;
mod decode_error;
pub mod dedup;
mod dial;
mod duration;
mod entry_points;
pub mod envelope;
mod error;
pub mod groups;
pub mod keys;
mod leaders;
pub mod monitor;
pub mod operations;
#[cfg(feature = "otel")]
mod otel;
mod plans;
pub mod producer;
pub mod push;
pub mod queue;
pub mod request_reply;
mod retry;
mod rpc;
pub mod schedule;
pub mod schemas;
mod statistics_handle;
pub mod table;
mod tls;
mod topics;
pub mod transactions;
mod typed;
pub mod worker;
mod wrong_port;

pub use access::{Access, AccessDecision, HistoryEntry, HistoryPage, UserChange, UserDescription};
pub use admin::{
    Admin, ClusterDescription, ClusterHealth, HealthProblem, ListedOffset, NewTopic, Node,
    NodeState, OffsetSpec, PartitionDescription, PartitionExtent, PlannedMove, ProblemKind, Quota,
    QuotaChange, QuotaUser, RebalancePlan, Topic, TopicDescription,
};
pub use client::Client;
pub use config::ClientConfig;
pub use connection_events::{ConnectionEvent, ConnectionEvents};
pub use consumer::{
    Assignment, Consumer, ConsumerBatch, ConsumerConfig, ConsumerRecord, ConsumerStatistics,
    EndOffset, OffsetReset, PartitionEnd, PartitionProgress, StartOffset,
};
pub use credentials::Credentials;
pub use dead_letters::{
    DeadLetter, DeadLetterFilter, DeadLetterProgress, DeadLetterQueue, FailureMetadata,
    RedriveSummary, dead_letter_topic,
};
pub use decode_error::DecodeError;
pub use dedup::DedupHandler;
pub use envelope::{Envelope, EnvelopeError, borrow_headers};
pub use error::{Error, ErrorKind, ErrorReason, Outcome, Result};
pub use groups::{
    Assignor, GroupConfig, GroupConsumer, GroupDescription, GroupListing, GroupOffset,
    GroupPositions, MemberDescription, PartitionStream, Partitions, RebalanceListener, RecordToken,
    RecordTracker, TopicPartition, TopicPartitions,
};
pub use keys::{Condition, KeyAppended, KeyHistory, KeyStart, KeyStream, LastRecord};
pub use monitor::Monitor;
pub use operations::{Operations, TopicOwner};
pub use plans::{Applied, Change, DeleteBefore, Plan, Plans};
pub use producer::{
    Acks, DeliveryFuture, OwnedRecord, Payload, Producer, ProducerConfig, ProducerSink,
    ProducerStatistics, Record, RecordMetadata, SequencedProducer, murmur2, partition_for_key,
};
pub use push::{Subscription, SubscriptionConfig, Subscriptions, WebhookError, WebhookSecret};
pub use queue::{
    Message, NewMessage, PendingLock, PendingRange, PendingState, Queue, QueueConfig,
    QueueDescription, QueueLength, QueueName, Receiver, ReceiverConfig, SettleFuture,
};
pub use quipu_model::{
    Baseline, Cursor, Decision, GapCause, InvalidCursor, Isolation, LeaderEpoch, Offset, OffsetGap,
    OffsetGaps, ProducerEpoch, ProducerId, ProducerIdentity, TimestampMs, TopicId, TraceContext,
    acl,
    batch::{Compression, Record as StoredRecord, RecordHeader},
};
pub use request_reply::{Reply, RequestError, Requester, RequesterConfig, Responder};
pub use schedule::{Cron, OneTimeSchedule, Scheduler};
#[cfg(feature = "schemas")]
pub use schemas::{Framed, SchemaReader, SchemaWriter};
pub use schemas::{
    Schema, SchemaFormat, SchemaReference, SchemaRegistry, SchemaSettings, SchemaVersion,
};
pub use secrecy::{ExposeSecret, SecretString};
pub use statistics_handle::StatisticsHandle;
pub use table::{Table, TableConfig, TableDecodeError, TableStatistics};
pub use tls::{TlsConfig, TlsIdentity};
pub use transactions::{
    OpenTransaction, Transaction, TransactionDescription, TransactionError, TransactionState,
    TransactionalProducer, TransactionalProducerConfig, Transactions,
};
pub use worker::{
    CircuitBreakerConfig, Failure, Handler, OutputRecord, ProcessingOrder, RejectedOutput, State,
    StatefulHandler, Tick, TransformConfig, Work, Worker, WorkerConfig, WorkerStatistics,
    exponential_delays,
};
