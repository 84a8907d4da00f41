//! Decides a change of the settings of the cluster.

use quipu_model::TopicName;
use quipu_proto::{
    internal::v1::{ClusterConfigChanged, metadata_record::Record},
    v1::AlterClusterConfigRequest,
};

use crate::{
    AlteredTopic, MetadataImage, ShorterRetention,
    cluster_config::{ClusterConfig, stored},
    error::{BrokerError, Reason},
    settings::check_min_insync_replicas,
};

const MAX_LISTED_TOPICS: usize = 20;

/// Returns the topics whose retention a change would shorten, sorted by name.
///
/// # Errors
/// Returns an error if a setting is unknown or invalid.
pub fn shortened_topics(
    image: &MetadataImage,
    alter: &AlterClusterConfigRequest,
) -> Result<Vec<TopicName>, BrokerError> {
    let all = AlteredTopic::all(image, alter)?.into_iter();
    let shortened = all.filter(|it| it.shortened() != ShorterRetention::default());
    Ok(shortened.map(|it| it.topic.name.clone()).collect())
}

/// Checks the settings of Kafka whose valid values depend on the cluster.
fn check_stored(
    image: &MetadataImage,
    alter: &AlterClusterConfigRequest,
    altered: &ClusterConfig,
) -> Result<(), BrokerError> {
    let nodes = alter.set.keys().filter_map(|key| stored::find(key)?.0);
    if let Some(node) = nodes.filter(|it| !image.nodes.contains_key(it)).min() {
        let message =
            format!("node {node} is not in the cluster: `quipu cluster nodes` lists the nodes");
        return Err(BrokerError::new(Reason::InvalidConfig, message));
    }
    // A cluster that has not grown to three nodes yet accepts the usual value of 2.
    let replicas = altered.replication_factor.unwrap_or(0).max(3);
    Ok(check_min_insync_replicas(&alter.set, replicas as usize)?)
}

pub(super) fn alter_cluster_config(
    image: &MetadataImage,
    alter: AlterClusterConfigRequest,
) -> Result<Vec<Record>, BrokerError> {
    let altered = image.cluster_config.altered(&alter)?;
    check_stored(image, &alter, &altered)?;
    let nodes = image.nodes.values().filter(|node| !node.draining).count();
    let is_changed = |factor: &u32| Some(*factor) != image.cluster_config.replication_factor;
    if let Some(factor) = altered
        .replication_factor
        .filter(|it| is_changed(it) && *it as usize > nodes)
    {
        let message = format!(
            "default.replication.factor is {factor}, but the cluster has {nodes} node(s): use 1 to {nodes}"
        );
        return Err(BrokerError::new(Reason::InvalidConfig, message));
    }
    if image.cluster_config.bucket.url.is_some() && altered.bucket.url.is_none() {
        let message = format!(
            "the cluster cannot give up its bucket, which may have the only copy of records: set {}=true to stop writing to it",
            crate::BucketConfig::READ_ONLY
        );
        return Err(BrokerError::new(Reason::InvalidConfig, message));
    }
    let config = altered.given;
    if config == image.cluster_config.given {
        return Ok(Vec::new());
    }
    let shortened = shortened_topics(image, &alter)?;
    if !shortened.is_empty() && !alter.confirm_deletion {
        let listed = shortened
            .iter()
            .take(MAX_LISTED_TOPICS)
            .map(TopicName::as_str);
        return Err(BrokerError::new(
            Reason::InvalidConfig,
            format!(
                "the change shortens the retention of {} topic(s), which deletes their older records ({}): confirm it with --yes, or in Kafka's tools with quipu.confirm.deletion=true",
                shortened.len(),
                listed.collect::<Vec<_>>().join(", ")
            ),
        ));
    }
    Ok(vec![Record::ClusterConfigChanged(ClusterConfigChanged {
        config,
    })])
}
