//! The API for the servers of client protocols. It does not depend on any protocol.
//!
//! A server receives a [`BrokerApi`], identifies each client with an [`Authenticator`], opens its
//! [`Session`], and translates the client's requests into calls of the session.

mod access;
mod authenticator;
mod cluster;
mod groups;
mod monitor;
mod queue_rights;
mod queues;
mod records;
mod session;
mod share_groups;
mod streams;
mod subscriptions;
mod topics;
mod transactions;

use std::{sync::Arc, time::Duration};

use quipu_model::NodeId;
use quipu_model::TimestampMs;
use quipu_transport::Acceptor;
use uuid::Uuid;

pub use self::{
    access::{AccessDecision, UserChange, UserDescription},
    authenticator::{Authenticator, SaslState, SaslStep},
    groups::FetchedOffsets,
    records::ChargedProduce,
    session::{Resource, Session},
    streams::{FetchStream, MemberSession, QueueReceiver},
};
pub use crate::{
    access::Caller,
    coordinators::StandaloneRuntime,
    core::{
        Appended, ClusterDescription, EpochEnd, Fetch, Fetched, ListedOffset, ManagedOffsets,
        NewQueue, NewSubscription, NodeDescription, NodeLoad, OffsetQuery, PartitionDescription,
        Payload, PlannedMove, Prepared, Produce, QueueAction, QueueOffsets, QueueProgress,
        QueueRequestError, RebalancePlan, Receive, Received, Taken,
    },
    error::GroupRequestError,
    groups::StandaloneCoordinator,
    health::{ClusterHealth, HealthProblem, ProblemKind},
    memory::{ClientMemory, MAX_SMALL_REQUEST_BYTES, MAX_TINY_REQUEST_BYTES, MemoryPermit},
    metadata::{
        Assignment, GroupConfig, GroupSetting, HistoryEntry, HistoryPage, LABEL_PREFIX,
        MIN_INSYNC_REPLICAS, NewTopic, OffsetReset, Quota, QuotaChange, QuotaUser, Topic, Traffic,
        check_setting_name, decode_acl, encode_acl, majority,
    },
    queues::{
        Cron, PublishTime, QueueLength, QueueMember, QueueMessage, QueueName, Receipt, Settlement,
        StandaloneQueues, decode_record, encode_pending, encode_record,
    },
    statistics::{
        ClientStatistics, GroupStatistics, HistoryColumns, HistoryQuery, HistoryRange,
        NodeStatistics, NodeUsage, PartitionLag, PartitionStatistics, Selection, Series,
        Throughput, TopicStatistics,
    },
    transactions::TransactionalProducer,
};
pub use quipu_auth::{
    ExposeSecret, InvalidCredential, Mechanism, Origin, ScramCredential, ScramHash, SecretString,
};
pub use quipu_coordinator::group::{
    Assignment as GroupAssignment, Assignor, ClassicDescription, ClassicJoin, ClassicMember,
    ClassicMemberView, ClassicSync, CommittedOffset, CommittedPosition, Committer,
    ConsumerHeartbeat, ConsumerHeartbeatResponse, GroupDescription, GroupError, GroupId, GroupKind,
    GroupSummary, Join, Joined, JoinedMember, MemberId, MemberNotification, MemberSpec, MemberView,
    Protocol, ShareHeartbeat, ShareHeartbeatResponse, Synced,
};
pub use quipu_coordinator::queue::{
    AcknowledgeKind, Acknowledgement, AcquireMode, Acquired, GroupSettings, OffsetRange,
    PendingRecords, PendingState, QueueError, Retries, SessionEnd, SettleAction,
};
pub use quipu_coordinator::transaction::{
    MAX_TRANSACTION_TIMEOUT, TransactionState, TransactionVersion, TransactionView,
};
pub use quipu_replication::Acks;
pub use quipu_storage::AbortedTransaction;
pub use quipu_storage::ProducerEntry;

use crate::core::Core;

/// The handle of a node for a protocol server. It serves no request itself. Cloning it is cheap.
#[derive(Clone, Debug)]
pub struct BrokerApi {
    core: Arc<Core>,
}

impl BrokerApi {
    pub(crate) fn new(core: Arc<Core>) -> Self {
        Self { core }
    }

    /// Returns the acceptor, which applies TLS and the limits before authentication.
    pub fn acceptor(&self) -> Acceptor {
        self.core.acceptor()
    }

    /// Returns the authenticator for a new connection.
    pub fn authenticator(&self, origin: Origin) -> Authenticator {
        Authenticator::new(Arc::clone(&self.core), origin)
    }

    /// Returns whether the node authenticates and authorizes its clients.
    pub fn is_secure(&self) -> bool {
        self.core.access.is_some()
    }

    /// Opens the session of a client. An empty client id selects the default quota.
    pub fn session(&self, caller: Arc<Caller>, client_id: &str) -> Session {
        Session::new(Arc::clone(&self.core), caller, client_id)
    }

    /// Returns the time after which a client must repeat its SASL authentication, if there is one.
    pub fn max_session(&self) -> Option<Duration> {
        self.core.access.as_ref()?.config.max_session
    }

    /// Returns whether all nodes run a version with transactions.
    pub fn supports_transactions(&self) -> bool {
        self.core.check_transactions_supported().is_ok()
    }

    /// Returns the id of this node.
    pub fn node(&self) -> NodeId {
        self.core.node
    }

    /// Returns the id of the cluster, or `None` until the initial voters have formed it.
    pub fn cluster_id(&self) -> Option<Uuid> {
        self.core.metadata.image().cluster_id
    }

    /// Returns the time of the node's clock.
    pub fn now(&self) -> TimestampMs {
        self.core.now()
    }

    /// Whether the node has joined its cluster and loaded the metadata.
    pub fn is_ready(&self) -> bool {
        *self.core.ready.borrow()
    }

    /// Resolves when the node stops. The caller must not accept more requests then.
    pub fn stopping(&self) -> impl Future<Output = ()> + Send + use<> {
        self.core.stop.clone().cancelled_owned()
    }
}
