//! The API for the servers of client protocols. It does not depend on any protocol.
//!
//! A server receives a [`BrokerApi`], opens a [`Session`] for each client, and translates the
//! client's requests into calls of the session.

mod cluster;
mod groups;
mod queues;
mod records;
mod session;
mod share_groups;
mod topics;

use std::{net::IpAddr, sync::Arc};

use uuid::Uuid;

pub use self::{records::ChargedProduce, session::Session};
pub use crate::{
    core::{
        Appended, ClusterDescription, EpochEnd, Fetch, FetchStream, Fetched, ListedOffset,
        ManagedOffsets, NewQueue, NodeDescription, NodeLoad, OffsetQuery, PartitionDescription,
        Payload, PlannedMove, Prepared, Produce, QueueAction, QueueOffsets, QueueProgress,
        QueueReceiver, QueueRequestError, RebalancePlan, Receive, Received, Taken,
    },
    error::GroupRequestError,
    groups::{MemberSession, StandaloneCoordinator},
    health::{ClusterHealth, HealthProblem, ProblemKind},
    memory::{ClientMemory, MAX_SMALL_REQUEST_BYTES, MAX_TINY_REQUEST_BYTES, MemoryPermit},
    metadata::{
        Assignment, GroupConfig, GroupSetting, LABEL_PREFIX, MIN_INSYNC_REPLICAS, NewTopic,
        OffsetReset, Quota, QuotaChange, Topic, Traffic, check_setting_name, majority,
    },
    queues::{
        Cron, PublishTime, QueueLength, QueueMember, QueueMessage, QueueName, Receipt, Settlement,
        StandaloneQueues, decode_record, encode_pending, encode_record,
    },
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
    PendingRecords, PendingState, QueueError, SessionEnd, SettleAction,
};
pub use quipu_replication::Acks;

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

    /// Opens the session of a client. An empty client id selects the default quota.
    pub fn session(&self, address: IpAddr, client_id: &str) -> Session {
        Session::new(Arc::clone(&self.core), address, client_id)
    }

    /// Returns the id of the cluster, or `None` until the initial voters have formed it.
    pub fn cluster_id(&self) -> Option<Uuid> {
        self.core.metadata.image().cluster_id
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
