//! Asks other nodes to describe, reset or delete a group in several partitions at once.

use quipu_coordinator::group::GroupId;
use quipu_metadata::BrokerError;
use quipu_model::{LeaderEpoch, Offset, PartitionKey};
use quipu_node::{LeaderCall, PeerChannel, PeerReply};
use quipu_proto::peer::v1::{
    DeleteQueue, DescribeQueue, ManageQueuesRequest, ManagedPartition, ManagedQueue, ResetQueue,
    managed_partition::Action, queues_client::QueuesClient,
};
use tonic::Status;

use crate::{
    messages::{ManagedOffsets, QueueAction, QueueOffsets},
    queues::Queues,
};

/// The actions on a group in partitions that have the same leader.
pub(crate) struct Manage<'a>(
    pub &'a Queues,
    pub &'a GroupId,
    pub &'a [(PartitionKey, QueueAction)],
);

impl LeaderCall for Manage<'_> {
    type Reply = Vec<ManagedOffsets>;

    async fn perform(&self, _: PartitionKey) -> Result<Self::Reply, BrokerError> {
        Ok(self.0.manage_own_queues(self.1, self.2).await)
    }

    async fn send(&self, _: PartitionKey, channel: PeerChannel) -> PeerReply<Self::Reply> {
        let Self(_, group, actions) = self;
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
        let response = QueuesClient::new(channel)
            .manage(request)
            .await?
            .into_inner();
        match response.results.len() == actions.len() {
            true => Ok(Ok(response
                .results
                .into_iter()
                .map(managed_offsets)
                .collect())),
            false => Err(Status::internal("the response is incomplete")),
        }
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
