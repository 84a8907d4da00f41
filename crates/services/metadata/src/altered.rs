//! The settings that topics would have after a change.

use std::sync::Arc;

use quipu_model::TopicConfig;
use quipu_proto::v1::{AlterClusterConfigRequest, AlterTopicConfigRequest};

use crate::{BrokerError, MetadataImage, Topic};

/// A topic, and its settings after a change.
#[derive(Debug)]
pub struct AlteredTopic {
    pub topic: Arc<Topic>,
    pub after: TopicConfig,
}

impl AlteredTopic {
    /// Applies a change of the topic's own settings.
    ///
    /// # Errors
    /// Returns an error if a value is invalid.
    pub fn new(
        image: &MetadataImage,
        topic: Arc<Topic>,
        alter: &AlterTopicConfigRequest,
    ) -> Result<Self, BrokerError> {
        let mut settings = (*topic.settings).clone();
        settings.retain(|name, _| !alter.reset.contains(name));
        settings.extend(alter.set.clone());
        let cluster = &image.cluster_config;
        let after = cluster.topic_config(&topic.name, topic.stored_role(), &settings)?;
        Ok(Self { topic, after })
    }

    /// Applies a change of the cluster's settings to the topics of users, sorted by name.
    ///
    /// # Errors
    /// Returns an error if a setting is unknown or invalid.
    pub fn all(
        image: &MetadataImage,
        alter: &AlterClusterConfigRequest,
    ) -> Result<Vec<Self>, BrokerError> {
        let (cluster, mut all) = (image.cluster_config.altered(alter)?, Vec::new());
        for topic in image.topics().filter(|topic| !topic.is_hidden()) {
            let after = cluster.topic_config(&topic.name, topic.stored_role(), &topic.settings)?;
            let topic = Arc::clone(topic);
            all.push(Self { topic, after });
        }
        all.sort_by(|a, b| a.topic.name.cmp(&b.topic.name));
        Ok(all)
    }

    /// Returns the limits of retention that the change lowers.
    pub fn shortened(&self) -> ShorterRetention {
        let lowered = |limit: fn(&TopicConfig) -> Option<u64>| {
            let of = |it: &TopicConfig| limit(it).filter(|_| it.cleanup.delete);
            of(&self.after).filter(|new| of(&self.topic.config).is_none_or(|old| *new < old))
        };
        ShorterRetention {
            ms: lowered(|it| it.retention_ms),
            bytes: lowered(|it| it.retention_bytes),
            records: lowered(|it| it.retention_records),
        }
    }

    /// Returns whether compaction would remove records that it keeps at present.
    pub fn compacts_earlier(&self) -> bool {
        let (before, after) = (&self.topic.config, &self.after);
        after.cleanup.compact
            && (!before.cleanup.compact
                || after.min_compaction_lag_ms < before.min_compaction_lag_ms
                || after.delete_retention_ms < before.delete_retention_ms)
    }
}

/// The new value of each limit that a change lowers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShorterRetention {
    pub ms: Option<u64>,
    pub bytes: Option<u64>,
    pub records: Option<u64>,
}
