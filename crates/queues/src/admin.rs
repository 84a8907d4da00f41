//! Describes, resets and deletes queue groups in partitions that any node may lead.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::{BoxFuture, join_all};
use quipu_coordinator::{
    group::GroupId,
    queue::{Effects, QueueCoordinator, QueueError},
};
use quipu_model::{LeaderEpoch, NodeId, Offset, PartitionId, PartitionKey, TopicId};
use quipu_proto::{
    peer::v1::{
        self, DeleteQueue, DescribeQueue, ManageQueuesRequest, ManageQueuesResponse,
        ManagedPartition, ManagedQueue, ResetQueue, managed_partition::Action,
        queues_client::QueuesClient, queues_server::Queues as QueuesApi,
    },
    v1::Error,
};
use quipu_transport::Connector;
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Response, Status};

use super::Core;
use crate::{
    error::{BrokerError, NodeAddress, Outcome, Reason},
    isolation::LogEnds,
    metadata::{Topic, queue_state_key},
    routing::connect,
};

/// How long to wait until the leaders of all partitions have answered.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How long a leader waits until it also leads the state partitions. It is shorter than
/// [`TIMEOUT`], so that the results for the other partitions arrive in time.
const STATE_LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before a request is repeated because the state partition has no leader yet.
const RETRY_BACKOFF: Duration = Duration::from_millis(50);

/// A change of a queue group in one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueueAction {
    Describe,
    /// The group continues at this offset. It is created if it does not exist.
    Reset(Offset),
    Delete,
}

/// The progress of a queue group in one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueOffsets {
    /// The first offset that is not finished.
    pub start: Offset,
    /// The number of records that are not finished.
    pub lag: u64,
    pub leader_epoch: LeaderEpoch,
}

/// The progress after an action. `None` if the group does not exist in the partition.
pub type ManagedOffsets = Result<Option<QueueOffsets>, BrokerError>;

impl Core {
    /// Returns the topics that queue groups have read.
    pub(crate) fn queue_topics(&self) -> Vec<Arc<Topic>> {
        let image = self.metadata.image();
        let has_state = |topic: &&Arc<Topic>| {
            let partition = PartitionId::default();
            let key = PartitionKey {
                topic: topic.id,
                partition,
            };
            !topic.name.is_internal() && image.assignment(queue_state_key(key)).is_some()
        };
        let mut topics: Vec<_> = image.topics().filter(has_state).cloned().collect();
        topics.sort_by(|a, b| a.name.cmp(&b.name));
        topics
    }

    /// Describes or changes a queue group in several partitions. Returns one result for each of
    /// them, in the same order.
    pub(crate) fn manage_queues<'a>(
        &'a self,
        group: &'a GroupId,
        actions: &'a [(PartitionKey, QueueAction)],
    ) -> BoxFuture<'a, Vec<ManagedOffsets>> {
        Box::pin(async move {
            let mut by_leader = BTreeMap::<Option<NodeId>, Vec<usize>>::new();
            for (index, (key, _)) in actions.iter().enumerate() {
                let replica = self.table.replica(*key);
                let leader = self.leaders.newest(*key, replica.as_ref());
                let leader = leader.map(|(leader, _)| leader);
                by_leader.entry(leader).or_default().push(index);
            }
            let asking = by_leader.into_iter().map(async |(leader, indexes)| {
                let own: Vec<_> = indexes.iter().map(|index| actions[*index]).collect();
                let results = match leader {
                    Some(leader) if leader == self.node => {
                        self.manage_own_queues(group, &own).await
                    }
                    leader => self.ask_leader(leader, group, &own).await,
                };
                indexes.into_iter().zip(results).collect::<Vec<_>>()
            });
            let results = join_all(asking).await;
            let mut results: Vec<_> = results.into_iter().flatten().collect();
            results.sort_by_key(|(index, _)| *index);
            results.into_iter().map(|(_, result)| result).collect()
        })
    }

    async fn ask_leader(
        &self,
        leader: Option<NodeId>,
        group: &GroupId,
        actions: &[(PartitionKey, QueueAction)],
    ) -> Vec<ManagedOffsets> {
        let leader = leader.and_then(|leader| self.node_addresses.address_of(leader));
        let answer = match leader {
            Some(leader) => request(&self.connector(), &leader, group, actions).await,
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

    /// Describes or changes a queue group in partitions that this node leads.
    async fn manage_own_queues(
        &self,
        group: &GroupId,
        actions: &[(PartitionKey, QueueAction)],
    ) -> Vec<ManagedOffsets> {
        let deadline = Instant::now() + STATE_LEADER_TIMEOUT;
        let acting = actions.iter().map(async |(key, action)| {
            loop {
                match self.manage_queue(group, *key, *action).await {
                    Err(error)
                        if matches!(
                            error.reason,
                            Reason::NotCoordinator | Reason::CoordinatorLoading
                        ) && error.outcome == Outcome::Definite
                            && Instant::now() + RETRY_BACKOFF < deadline =>
                    {
                        tokio::time::sleep(RETRY_BACKOFF).await;
                    }
                    result => return result,
                }
            }
        });
        join_all(acting).await
    }

    async fn manage_queue(
        &self,
        group: &GroupId,
        key: PartitionKey,
        action: QueueAction,
    ) -> ManagedOffsets {
        let data = self.table.replica(key).filter(|data| data.is_leader());
        let data = data.ok_or_else(|| {
            BrokerError::new(
                Reason::NotLeader,
                format!("this node does not lead {key}: retry shortly"),
            )
        })?;
        let has_state = self
            .metadata
            .image()
            .assignment(queue_state_key(key))
            .is_some();
        if !has_state && !matches!(action, QueueAction::Reset(_)) {
            return Ok(None);
        }
        let queue = self.queue(key).await?;
        let queue = queue.ok_or_else(|| {
            BrokerError::new(
                Reason::CoordinatorLoading,
                format!("the queue groups of {key} are being loaded: retry shortly"),
            )
        })?;
        let end = LogEnds::of(&data).readable(self.group_config(group).isolation);
        if matches!(action, QueueAction::Describe) {
            self.skip_gaps(&data, &queue, group).await?;
        }
        let log_start = data.start_offset();
        let group = group.clone();
        let acting = queue.call(move |queues, now, effects: &mut Effects| {
            queues.log_start_moved(now, log_start, effects);
            match action {
                QueueAction::Describe => {}
                QueueAction::Reset(offset) => queues.reset(now, &group, offset, effects)?,
                QueueAction::Delete => queues.delete(now, &group, effects)?,
            }
            describe(queues, &group, end)
        });
        let (start, lag) = match acting.await? {
            Ok(progress) => progress,
            Err(QueueError::UnknownGroup(_)) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        Ok(Some(QueueOffsets {
            start,
            lag,
            leader_epoch: data.leader().1,
        }))
    }
}

fn describe(
    queues: &QueueCoordinator,
    group: &GroupId,
    end: Offset,
) -> Result<(Offset, u64), QueueError> {
    let view = queues.describe(group)?;
    Ok((view.start, view.lag(end)))
}

/// Sends actions to the leader of their partitions.
async fn request(
    connector: &Connector,
    leader: &NodeAddress,
    group: &GroupId,
    actions: &[(PartitionKey, QueueAction)],
) -> Result<Vec<ManagedOffsets>, BrokerError> {
    let deadline = Instant::now() + TIMEOUT;
    let unreachable = |error: String| {
        let message = format!("{leader} does not answer: {error}");
        BrokerError::indefinite(Reason::TimedOut, message)
    };
    let channel = connect(connector, &leader.address, deadline).await;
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

fn unknown_action_error() -> BrokerError {
    BrokerError::new(
        Reason::InvalidRequest,
        "this version does not know the requested action: upgrade this broker first",
    )
}

/// The gRPC service `quipu.peer.v1.Queues`.
#[derive(Clone, Debug)]
pub(crate) struct QueuesService {
    pub(crate) core: Arc<Core>,
}

impl QueuesService {
    async fn manage_own(
        &self,
        request: ManageQueuesRequest,
    ) -> Result<Vec<ManagedOffsets>, BrokerError> {
        let group = GroupId::new(&request.group)?;
        let actions = request.partitions.into_iter().map(|managed| {
            let topic = <[u8; 16]>::try_from(&managed.topic_id[..]).ok()?;
            let key = PartitionKey {
                topic: TopicId::from_bytes(topic),
                partition: PartitionId::new(managed.partition),
            };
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
        Ok(self.core.manage_own_queues(&group, &actions).await)
    }
}

#[tonic::async_trait]
impl QueuesApi for QueuesService {
    async fn call(
        &self,
        request: Request<v1::QueueCall>,
    ) -> Result<Response<v1::QueueReply>, Status> {
        let call = request.into_inner();
        let performing = async {
            let queue = call.queue.unwrap_or_default().try_into()?;
            let operation = call.operation.ok_or_else(unknown_action_error)?;
            self.core
                .perform(&queue, PartitionId::new(call.partition), operation)
                .await
        };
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
