//! Checks a cluster through a node whose version has no health check.

use anyhow::Result;
use quipu_broker::described_problems;
use quipu_client::{Admin, ClusterDescription, ClusterHealth, ErrorKind, TopicDescription};
use quipu_model::NodeId;

use super::admin;
use crate::connect::ConnectArgs;

/// Returns the result of the first upgraded node, which checks the whole cluster. If there is none,
/// the result follows from the descriptions of all nodes.
pub(super) async fn check(
    connect: &ConnectArgs,
    cluster: ClusterDescription,
) -> Result<ClusterHealth> {
    let mut health = ClusterHealth {
        cluster_id: cluster.cluster_id.clone(),
        metadata_leader: cluster.controller_id,
        nodes: cluster.nodes.len() as u32,
        ..ClusterHealth::default()
    };
    // The node that described the cluster reports the others as unreachable.
    let is_reached = |id| cluster.states.iter().any(|it| it.id == id && it.reached);
    for node in cluster.nodes.iter().filter(|node| is_reached(node.id)) {
        let at_node = ConnectArgs {
            broker: node.address.clone(),
            ..connect.clone()
        };
        let admin = admin(&at_node).await?;
        match admin.check_health().await {
            Err(error) if error.kind() == ErrorKind::Malformed => {}
            checked => return Ok(checked?),
        }
        let topics = describe_topics(&admin).await?;
        health.partitions = topics.iter().map(|it| it.partitions.len() as u32).sum();
        let own_view = admin.describe_cluster().await?;
        for problem in described_problems(NodeId::new(node.id), &own_view, &topics) {
            if !health.problems.contains(&problem) {
                health.problems.push(problem);
            }
        }
    }
    Ok(health)
}

async fn describe_topics(admin: &Admin) -> Result<Vec<TopicDescription>> {
    let mut topics = Vec::new();
    for topic in admin.list_topics(true).await? {
        topics.push(admin.describe_topic(&topic.name).await?);
    }
    Ok(topics)
}
