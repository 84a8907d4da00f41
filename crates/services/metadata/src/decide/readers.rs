//! Refuses settings of a topic with which its queues or its Redis clients would miss records.

use quipu_model::{PartitionId, TimestampType, TopicConfig, TopicName};
use quipu_proto::v1::AlterClusterConfigRequest;

use super::refused;
use crate::{
    MetadataImage, Topic,
    error::{BrokerError, Reason},
    state_topics::stream_state_key,
};

pub(super) fn compaction_error(topic: &TopicName) -> BrokerError {
    refused(
        Reason::InvalidConfig,
        format!(
            "topic {topic} cannot have both a queue and cleanup.policy=compact, which deletes a waiting message if a later one has its key: use another topic, or accept that with quipu.share.retain.unfinished=false"
        ),
    )
}

/// Checks the change of a topic's effective configuration.
pub(super) fn check_config(
    image: &MetadataImage,
    topic: &Topic,
    after: &TopicConfig,
) -> Result<(), BrokerError> {
    let (name, before) = (&topic.name, &topic.config);
    if after.cleanup.compact
        && !before.cleanup.compact
        && image.group_configs.forbids_compaction(topic.id)
    {
        return Err(compaction_error(name));
    }
    // Ids without a time start with 0, so the opposite change keeps them ascending.
    let has_times = |it: &TopicConfig| it.timestamp_type == TimestampType::LogAppendTime;
    let state = stream_state_key(topic.key(PartitionId::default()));
    if has_times(before) && !has_times(after) && image.assignment(state).is_some() {
        return Err(refused(
            Reason::InvalidConfig,
            format!(
                "Redis clients have used topic {name}, and would skip new entries if their ids lost the time: keep message.timestamp.type=LogAppendTime in the settings of this topic, or use a new topic"
            ),
        ));
    }
    Ok(())
}

/// Checks the effect of new defaults of the cluster on each topic.
pub(super) fn check_defaults(
    image: &MetadataImage,
    alter: &AlterClusterConfigRequest,
) -> Result<(), BrokerError> {
    let altered = image.cluster_config.altered(alter)?;
    for topic in image.topics().filter(|it| !it.is_hidden()) {
        let after = altered.topic_config(&topic.name, topic.stored_role(), &topic.settings)?;
        check_config(image, topic, &after)?;
    }
    Ok(())
}
