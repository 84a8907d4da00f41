//! The partitions of a node: their replicas, their leaders elsewhere, produce and fetch, and the
//! coordinators of groups and transactions.
//!
//! [`Node`] finds partitions and leaders. [`Appender`], [`Fetcher`], [`Groups`] and
//! [`Transactions`] serve one subject each.
#![forbid(unsafe_code)]

mod catalogs;
mod coordinators;
mod decompression;
mod drain;
mod earlier_losses;
mod fetch;
mod groups;
mod intake;
mod isolation;
mod memory;
mod metrics;
mod newcomers;
mod node;
mod owners;
mod partitions;
mod produce;

mod quotas;
mod read_starts;
mod remote;
mod resting;
mod retention_ratio;
mod routing;
mod schema_gate;
mod state_follower;
mod traffic;
mod transactions;
mod volumes;
mod writer;

pub use catalogs::{
    CATALOG_LEASE, Catalog, CatalogCopy, CatalogReply, CatalogRequest, Journal, Versioned, detached,
};
pub use coordinators::{
    CoordinatorHandle, Machine, NotificationHandler, Runtime, StandaloneRuntime,
};
pub use decompression::Decompression;
pub use drain::Drain;
pub use fetch::{
    Fetch, FetchStream, Fetched, Fetcher, PartitionReader, PollLimits, ReadStop, Streamed,
    losses::{decode_baseline, encode_baseline, encode_gaps},
};
pub use groups::{GroupPartitionPosition, Groups, MemberSession, Position, StandaloneCoordinator};
pub use intake::{Intake, Ticket, Work};
pub use isolation::{HiddenBatches, LogEnds, batch_places, read_stored, read_visible};
pub use memory::{
    ClientMemory, ClientShares, MAX_SMALL_REQUEST_BYTES, MAX_TINY_REQUEST_BYTES, MemoryBudget,
    MemoryPermit,
};
pub use metrics::Metrics;
pub use newcomers::{Applicant, CrowdedTable, Newcomers, Table};
pub use node::{
    ClusterDescription, Coordinated, EpochEnd, Extent, LeaderCall, ListedOffset, Node,
    NodeDescription, NodeLoad, OffsetQuery, PROPAGATION_TIMEOUT, PartitionDescription, PeerReply,
    PlannedMove, RangeBound, RangeQuery, RebalancePlan, RequestPartition, entries_behind,
    is_nearly_caught_up, is_transient, plan,
};
pub use owners::{Ending, Owner, Owners, StoredBatch};
pub use partitions::{
    PartitionTable, Reconciler, ReplicaListener, RunningReplica, TopicPartitions, stop_partitions,
};
pub use produce::{Admission, Appended, Appender, Payload, Prepared, Produce, received_batch};

pub use quotas::{QuotaClient, Quotas};
pub use read_starts::{ReadStart, Reader};
pub use remote::{PeerService, Remote, WireReply};
pub use resting::{Rest, Resting};
pub use retention_ratio::retention_ratio;
pub use routing::{Dialer, LeaderTable, NodeAddresses, PeerChannel, PeerConnections};
pub use schema_gate::{KnownSchemas, SchemaGate};
pub use state_follower::LeadershipFollower;
pub use traffic::{ClientName, ClientTraffic, OTHER, TrafficCounters, Transferred};
pub use transactions::{TransactionalProducer, Transactions, TransactionsService};
pub use volumes::{MeasureSpace, Space, Volumes};
pub use writer::{Awaited, Lanes, Records, Sequenced, Stored, WriteSource, Writer};
