//! What an operator checks and changes for whole topics.

use std::collections::HashMap;

use quipu_proto::v1::ReviewTopicRequest;

use super::Operations;
use crate::{error::Result, rpc::operations};

impl Operations {
    /// Returns a warning for each setting of a topic that has no effect, or with which its queues
    /// lose messages. `set` has planned changes, and the topic need not exist.
    ///
    /// # Errors
    /// Returns an error if the client may not describe the settings, or if the broker is too old.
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
