//! Performs the operations that other nodes send.

use std::sync::Arc;

use quipu_coordinator::{
    group::{GroupId, MemberId},
    queue::Retries,
};
use quipu_metadata::{BrokerError, Reason};
use quipu_model::{Offset, PartitionId, PartitionKey, TopicId};
use quipu_node::{LeaderCall, WireReply, received_batch};
use quipu_proto::{
    peer::v1::{
        self, ManageQueuesRequest, ManageQueuesResponse, ManagedQueue, managed_partition::Action,
        queue_call::Operation as Call, queues_server::Queues as QueuesApi,
    },
    v1::Error,
};
use tonic::{Request, Response, Status};

use super::calls::{Append, QueueCall, decode_progress};
use crate::{
    messages::{ManagedOffsets, QueueAction, QueueName},
    operations::{
        CancelScheduled, Claim, Delete, Describe, ListFinished, ListPending, ListScheduled, Open,
        Operation, Purge, RedriveLetters, Remove, Settle, Take, UpdateSchedules, Wait,
    },
    queues::Queues,
    wire::{decode_range, decode_settlement},
};

fn unknown_action_error() -> BrokerError {
    BrokerError::new(
        Reason::InvalidRequest,
        "this version does not know the requested action: upgrade this broker first",
    )
}

fn key_of(topic_id: &[u8], partition: u32) -> Option<PartitionKey> {
    Some(PartitionKey {
        topic: TopicId::from_bytes(topic_id.try_into().ok()?),
        partition: PartitionId::new(partition),
    })
}

/// The gRPC service `quipu.peer.v1.Queues`.
#[derive(Clone, Debug)]
pub struct QueuesService {
    pub queues: Arc<Queues>,
}

impl QueuesService {
    async fn perform(&self, call: v1::QueueCall) -> Result<v1::QueueReply, BrokerError> {
        let QueueName { topic, group } = &call.queue.unwrap_or_default().try_into()?;
        let at = key_of(&call.topic_id, call.partition).ok_or_else(|| {
            let message = format!("the call for topic {topic} lacks the id of that topic");
            BrokerError::new(Reason::InvalidRequest, message)
        })?;
        match call.operation.ok_or_else(unknown_action_error)? {
            Call::Open(open) => {
                let start = open.start_offset.map(Offset::new);
                self.reply(at, Open { group, start }).await
            }
            Call::Take(take) => {
                let take = Take {
                    member: &take.member.unwrap_or_default().try_into()?,
                    max_messages: take.max_messages,
                    retries: if take.withholds_retries {
                        Retries::Withheld
                    } else {
                        Retries::Separated
                    },
                    held_last_attempt: take.held_last_attempt,
                };
                self.reply(at, take).await
            }
            Call::Wait(seen) => {
                let seen = decode_progress(seen);
                self.reply(at, Wait { seen }).await
            }
            Call::Settle(request) => {
                let settlements = request.settlements.into_iter().map(decode_settlement);
                let settle = Settle {
                    group,
                    member: &MemberId::new(&request.member_id)?,
                    settlements: settlements.collect::<Result<_, _>>()?,
                };
                self.reply(at, settle).await
            }
            Call::Claim(claim) => {
                let claim = Claim {
                    member: &claim.member.unwrap_or_default().try_into()?,
                    offset: Offset::new(claim.offset),
                };
                self.reply(at, claim).await
            }
            Call::ListPending(from) => {
                let from = Offset::new(from);
                self.reply(at, ListPending { group, from }).await
            }
            Call::ListFinished(_) => self.reply(at, ListFinished { group }).await,
            Call::Remove(remove) => {
                let ranges = &Vec::from_iter(remove.ranges.into_iter().map(decode_range));
                self.reply(at, Remove { group, ranges }).await
            }
            Call::Redrive(redrive) => {
                let letters = &Vec::from_iter(redrive.letters.into_iter().map(Into::into));
                self.reply(at, RedriveLetters { group, letters }).await
            }
            Call::Describe(all) => {
                let only = Some(group).filter(|_| !all);
                self.reply(at, Describe { only }).await
            }
            Call::Purge(false) => self.reply(at, Purge { group, end: None }).await,
            Call::ResumePurge(end) => {
                let end = Some(Offset::new(end));
                self.reply(at, Purge { group, end }).await
            }
            Call::Purge(true) => self.reply(at, Delete { group }).await,
            Call::Append(append) => {
                let append = Append {
                    queues: &self.queues,
                    batch: received_batch(append.batch)?,
                    is_forwarded: append.is_forwarded,
                };
                Ok(v1::QueueReply {
                    base_offset: append.perform(at).await?.get(),
                    ..v1::QueueReply::default()
                })
            }
            Call::ListScheduled(from) => {
                let from = Offset::new(from);
                self.reply(at, ListScheduled { group, from }).await
            }
            Call::CancelScheduled(offset) => {
                let offset = Offset::new(offset);
                self.reply(at, CancelScheduled { group, offset }).await
            }
            Call::UpdateSchedules(v1::UpdateSchedules { delete }) => {
                self.reply(at, UpdateSchedules { group, delete }).await
            }
        }
    }

    async fn reply<O: Operation>(
        &self,
        at: PartitionKey,
        operation: O,
    ) -> Result<v1::QueueReply, BrokerError> {
        let call = QueueCall(&self.queues, operation);
        Ok(Box::pin(call.perform(at)).await?.into_message())
    }

    async fn manage_own(
        &self,
        request: ManageQueuesRequest,
    ) -> Result<Vec<ManagedOffsets>, BrokerError> {
        let group = GroupId::new(&request.group)?;
        let actions = request.partitions.into_iter().map(|managed| {
            let key = key_of(&managed.topic_id, managed.partition)?;
            Some((
                key,
                match managed.action? {
                    Action::Describe(_) => QueueAction::Describe,
                    Action::Reset(reset) => QueueAction::Reset(Offset::new(reset.offset)),
                    Action::Delete(_) => QueueAction::Delete,
                },
            ))
        });
        let actions: Option<Vec<_>> = actions.collect();
        let actions = actions.ok_or_else(unknown_action_error)?;
        Ok(self.queues.manage_own_queues(&group, &actions).await)
    }
}

impl QueuesApi for QueuesService {
    async fn call(
        &self,
        request: Request<v1::QueueCall>,
    ) -> Result<Response<v1::QueueReply>, Status> {
        let performing = self.perform(request.into_inner());
        let reply = performing.await.unwrap_or_else(|error| v1::QueueReply {
            error: Some(error.into()),
            ..v1::QueueReply::default()
        });
        Ok(Response::new(reply))
    }

    async fn manage(
        &self,
        request: Request<ManageQueuesRequest>,
    ) -> Result<Response<ManageQueuesResponse>, Status> {
        let results = self.manage_own(request.into_inner()).await?.into_iter();
        let results = results.map(|result| match result {
            Ok(offsets) => ManagedQueue {
                error: None,
                offsets: offsets.map(|offsets| v1::QueueOffsets {
                    start: offsets.start.get(),
                    lag: offsets.lag,
                    leader_epoch: offsets.leader_epoch.get(),
                }),
            },
            Err(error) => ManagedQueue {
                error: Some(Error::from(error)),
                offsets: None,
            },
        });
        Ok(Response::new(ManageQueuesResponse {
            results: results.collect(),
        }))
    }
}
