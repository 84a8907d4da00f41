//! What an operator checks and changes for whole topics.

use std::collections::HashMap;

use quipu_proto::v1::{ReviewTopicRequest, SetReplicationFactorRequest};

use super::Operations;
use crate::{error::Result, rpc::operations};

impl Operations {
    /// Starts the next moves that give a topic a number of replicas. Without a topic, all topics
    /// get at least that number. Returns the number of partitions that move or still wait: repeat
    /// the call until it is 0.
    ///
    /// # Errors
    /// Returns an error if too few nodes are up, or if the client may not alter the cluster.
    pub async fn set_replication_factor(
        &self,
        topic: Option<&str>,
        replication_factor: u32,
    ) -> Result<u64> {
        let request = SetReplicationFactorRequest {
            topic: topic.map(str::to_owned),
            replication_factor,
        };
        let call = operations::SET_REPLICATION_FACTOR.with(&request);
        Ok(self
            .cluster
            .call_idempotent(&call)
            .await?
            .remaining_partitions)
    }

    /// Returns a warning for each setting of a topic that has no effect, or with which its queues
    /// lose messages. `set` has planned changes, and the topic need not exist.
    ///
    /// # Errors
    /// Returns an error if the client may not describe the settings.
    pub async fn review_topic(
        &self,
        topic: &str,
        set: HashMap<String, String>,
    ) -> Result<Vec<String>> {
        let topic = topic.to_owned();
        let call = operations::REVIEW_TOPIC.with(&ReviewTopicRequest { topic, set });
        Ok(self.cluster.call_idempotent(&call).await?.warnings)
    }
}
