//! Asks other nodes to describe, reset or delete a group in several partitions at once.

use std::time::Duration;

use quipu_coordinator::group::GroupId;
use quipu_metadata::{BrokerError, NodeAddress, Reason};
use quipu_model::{LeaderEpoch, NodeId, Offset, PartitionKey};
use quipu_node::PeerConnections;
use quipu_proto::peer::v1::{
    DeleteQueue, DescribeQueue, ManageQueuesRequest, ManagedPartition, ManagedQueue, ResetQueue,
    managed_partition::Action, queues_client::QueuesClient,
};
use tokio::time::{Instant, timeout_at};

use crate::{
    messages::{ManagedOffsets, QueueAction, QueueOffsets},
    queues::Queues,
};

/// How long to wait until the leaders of all partitions have answered.
const TIMEOUT: Duration = Duration::from_secs(10);

impl Queues {
    pub(crate) async fn ask_leader(
        &self,
        leader: Option<NodeId>,
        group: &GroupId,
        actions: &[(PartitionKey, QueueAction)],
    ) -> Vec<ManagedOffsets> {
        let leader = leader.and_then(|leader| self.node.node_addresses.address_of(leader));
        let answer = match leader {
            Some(leader) => request(&self.node.peers, &leader, group, actions).await,
            None => Err(BrokerError::new(
                Reason::NotLeader,
                "the partition has no known leader: retry shortly",
            )),
        };
        match answer {
            Ok(results) => results,
            Err(error) => actions.iter().map(|_| Err(error.clone())).collect(),
        }
    }
}

/// Sends actions to the leader of their partitions.
async fn request(
    peers: &PeerConnections,
    leader: &NodeAddress,
    group: &GroupId,
    actions: &[(PartitionKey, QueueAction)],
) -> Result<Vec<ManagedOffsets>, BrokerError> {
    let deadline = Instant::now() + TIMEOUT;
    let unreachable = |error: String| {
        let message = format!("{leader} does not answer: {error}");
        BrokerError::indefinite(Reason::TimedOut, message)
    };
    let channel = peers.connect(&leader.address, deadline).await;
    let mut client = QueuesClient::new(channel.map_err(unreachable)?);
    let partitions = actions.iter().map(|(key, action)| ManagedPartition {
        topic_id: key.topic.as_bytes().to_vec().into(),
        partition: key.partition.get(),
        action: Some(match action {
            QueueAction::Describe => Action::Describe(DescribeQueue {}),
            QueueAction::Reset(offset) => Action::Reset(ResetQueue {
                offset: offset.get(),
            }),
            QueueAction::Delete => Action::Delete(DeleteQueue {}),
        }),
    });
    let request = ManageQueuesRequest {
        group: group.to_string(),
        partitions: partitions.collect(),
    };
    let response = timeout_at(deadline, client.manage(request)).await;
    let response = response.map_err(|_| unreachable("the request timed out".to_owned()))?;
    let response = response.map_err(|status| unreachable(status.message().to_owned()))?;
    let results = response.into_inner().results.into_iter();
    let results: Vec<_> = results.map(managed_offsets).collect();
    match results.len() == actions.len() {
        true => Ok(results),
        false => Err(unreachable("the response is incomplete".to_owned())),
    }
}

fn managed_offsets(result: ManagedQueue) -> ManagedOffsets {
    if let Some(error) = result.error {
        return Err(error.into());
    }
    Ok(result.offsets.map(|offsets| QueueOffsets {
        start: Offset::new(offsets.start),
        lag: offsets.lag,
        leader_epoch: LeaderEpoch::new(offsets.leader_epoch),
    }))
}
