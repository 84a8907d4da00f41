//! The events that the background task of a producer receives.

use quipu_model::ProducerIdentity;
use quipu_proto::v1::ProduceResponse;
use tokio::time::Instant;

use crate::{Result, error::Error, topics::PartitionLeader};

/// A result that a connection or a spawned task reports.
#[derive(Debug)]
pub(super) enum Event {
    Response(ProduceResponse),
    /// A batch of the pipeline is ready to be sent.
    Compressed {
        pipeline: usize,
    },
    Disconnected {
        address: Box<str>,
        generation: u64,
        error: Error,
    },
    LeaderFound {
        pipeline: usize,
        leader: Result<PartitionLeader>,
    },
    /// Another node replaced the leader that has been silent since `since`.
    LeaderReplaced {
        pipeline: usize,
        since: Instant,
        new_leader: PartitionLeader,
    },
    IdentityAssigned {
        pipeline: usize,
        identity: Result<ProducerIdentity>,
    },
}
