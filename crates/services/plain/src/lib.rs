//! Requests with plain records, which any node accepts and takes to the leaders.
//!
//! No node keeps anything for a client between two requests. The client holds a token, so it can
//! repeat a request on any node. This crate knows no rights and no quotas.
#![forbid(unsafe_code)]

mod append;
mod consumer;
mod keys;
mod member;
mod peer;
mod producer;
mod read;
mod service;
mod start;

use std::{fmt, sync::Arc, time::Duration};

use quipu_metadata::{BrokerError, Reason, Topic};
use quipu_model::{PartitionId, TopicId};
use quipu_node::{Admission, Appender, Fetcher, Groups, Node, Writer};

pub use self::{
    consumer::{ConsumerToken, Reads},
    keys::{Condition, KeyAnswer, KeyAppend, KeyAppended, KeyRange, KeyRead, KeyRecords, TopicKey},
    member::{Client, PollingMember},
    producer::{AppendedRecord, ProducerToken},
    read::{PartitionRead, ReadBatches, ReadFrom},
    service::RecordsService,
    start::{ConsumerOptions, Positions, Start, StartChoice},
};

/// How long a request waits for a missing leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves the requests with plain records on one node.
pub struct Plain {
    pub node: Arc<Node>,
    pub appender: Arc<Appender>,
    /// Refuses the records for which a queue has no room.
    pub admission: Arc<dyn Admission + Send>,
    pub writer: Arc<Writer>,
    pub fetcher: Arc<Fetcher>,
    pub groups: Arc<Groups>,
}

impl fmt::Debug for Plain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Plain").finish_non_exhaustive()
    }
}

/// Finds a topic that has this id and this partition, if they are given.
async fn find_topic(
    node: &Node,
    name: &str,
    id: Option<TopicId>,
    partition: Option<PartitionId>,
) -> Result<Arc<Topic>, BrokerError> {
    node.check_ready()?;
    let find = || {
        let entry = node.topic(name)?;
        entry.check_id(id)?;
        let topic = Arc::clone(&entry.topic);
        let count = topic.assignments.len();
        if let Some(partition) = partition.filter(|it| it.get() as usize >= count) {
            let message =
                format!("topic {name} has {count} partitions, numbered from 0, not {partition}");
            return Err(BrokerError::new(Reason::UnknownPartition, message));
        }
        Ok(topic)
    };
    match find() {
        // The previous request of the client may have gone to a node with newer metadata.
        Err(error)
            if matches!(
                error.reason,
                Reason::UnknownTopic | Reason::UnknownPartition
            ) =>
        {
            node.controller()?.catch_up().await?;
            find()
        }
        found => found,
    }
}

/// Ends a wait when the node stops, because the node stops only after its last request.
async fn until_stop<T>(
    node: &Node,
    wait: impl Future<Output = Result<T, BrokerError>>,
) -> Result<T, BrokerError> {
    let result = node.stop.run_until_cancelled(wait).await;
    result.unwrap_or_else(|| Err(BrokerError::shutting_down()))
}
