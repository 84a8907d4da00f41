//! The group coordinator of the fake broker.

use std::{collections::HashMap, time::Duration};

use tokio::time::{Instant, interval};

use super::*;
use quipu_proto::v1::{
    groups_server::Groups, session_request::Request as SessionCommand,
    session_response::Response as SessionReply,
};

impl Broker {
    pub fn commits(&self) -> Vec<(Instant, u32, u64)> {
        self.state.lock().commits.clone()
    }
}

impl Services {
    fn group<T>(&self, name: &str, act: impl FnOnce(&mut members::Group) -> T) -> T {
        act(self
            .0
            .state
            .lock()
            .groups
            .entry(name.to_owned())
            .or_default())
    }

    /// Returns the assignment of a member without an epoch, or `None` if it was removed.
    fn assignment(&self, join: &JoinGroup) -> Option<Assignment> {
        let all = self.partitions(&join.topics);
        let id = self.0.state.lock().topic_id.to_string();
        Some(Assignment {
            topic_ids: all
                .iter()
                .map(|it| (it.topic.clone(), id.clone()))
                .collect(),
            ..self.group(&join.group, |it| it.assign(&join.member_id, all))?
        })
    }

    /// Returns all partitions of those topics that exist.
    fn partitions(&self, topics: &[String]) -> Vec<TopicPartitions> {
        let state = self.0.state.lock();
        let there = topics.iter().filter_map(|topic| {
            let partitions = state.topics.get(topic)?.len() as u32;
            Some(TopicPartitions {
                topic: topic.clone(),
                partitions: (0..partitions).collect(),
            })
        });
        there.collect()
    }
}

impl Groups for Services {
    type SessionStream = ResponseStream<SessionResponse>;

    async fn find_coordinator(
        &self,
        _: Request<FindCoordinatorRequest>,
    ) -> Result<Response<FindCoordinatorResponse>, Status> {
        self.0.respond_or_fail().await?;
        if self.0.leader.lock().0.is_empty() {
            let wait = *self.0.quorum_wait.lock();
            tokio::time::sleep(wait).await;
            return Err(status(ErrorReason::QuorumLost, true));
        }
        let coordinator = Node {
            id: 1,
            address: self.0.address.to_owned(),
        };
        Ok(Response::new(FindCoordinatorResponse {
            coordinator: Some(coordinator),
        }))
    }

    async fn session(
        &self,
        request: Request<Streaming<SessionRequest>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let service = self.clone();
        let mut requests = request.into_inner();
        let (answers, outgoing) = mpsc::channel(64);
        tokio::spawn(async move {
            let Ok(Some(SessionRequest {
                request: Some(SessionCommand::Join(join)),
            })) = requests.message().await
            else {
                return;
            };
            let say = async |answer| {
                let response = Some(answer);
                answers.send(Ok(SessionResponse { response })).await.is_ok()
            };
            let joined = JoinedGroup {
                heartbeat_interval_ms: 1000,
                session_timeout_ms: members::SESSION_TIMEOUT.as_millis() as u32,
            };
            say(SessionReply::Joined(joined)).await;
            service.group(&join.group, |it| it.join(&join));
            let (group, member) = (&join.group, &join.member_id);
            let (mut epoch, mut last) = (join.epoch, None);
            let mut looks = interval(Duration::from_millis(100));
            loop {
                let command = tokio::select! {
                    message = requests.message() => match message {
                        Ok(Some(message)) => message.request,
                        _ => return,
                    },
                    _ = looks.tick() => None,
                };
                match command {
                    Some(SessionCommand::Heartbeat(beat)) => {
                        service.group(group, |it| it.heartbeat(member));
                        say(SessionReply::Heartbeat(beat)).await;
                    }
                    Some(SessionCommand::Release(release)) => {
                        service.group(group, |it| it.release(member, &release.topics))
                    }
                    Some(_) => return service.group(group, |it| it.leave(member)),
                    None => {}
                }
                let Some(now) = service.assignment(&join) else {
                    say(SessionReply::Error(error(
                        ErrorReason::UnknownMember,
                        false,
                    )))
                    .await;
                    return;
                };
                if last.as_ref() != Some(&now) {
                    (epoch, last) = (epoch + 1, Some(now.clone()));
                    say(SessionReply::Assignment(Assignment { epoch, ..now })).await;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(outgoing))))
    }

    async fn commit_offsets(
        &self,
        request: Request<CommitOffsetsRequest>,
    ) -> Result<Response<CommitOffsetsResponse>, Status> {
        let request = request.into_inner();
        let mut state = self.0.state.lock();
        let mut refused = Vec::new();
        let is_expected = |TopicOffsets { topic, partitions }: &TopicOffsets| {
            partitions.iter().all(|it| {
                let key = (request.group.clone(), topic.clone(), it.partition);
                state.offsets.get(&key).copied().unwrap_or(0) == it.offset
            })
        };
        if !request.expected.iter().all(is_expected) {
            let outdated = true;
            return Ok(Response::new(CommitOffsetsResponse { refused, outdated }));
        }
        for TopicOffsets { topic, partitions } in request.topics {
            for partition in partitions {
                let group = state.groups.entry(request.group.clone()).or_default();
                if let Some(member) = &request.member
                    && !group.owns(&member.id, &topic, partition.partition)
                {
                    refused.push(RefusedOffset {
                        topic: topic.clone(),
                        partition: partition.partition,
                        error: Some(error(ErrorReason::PartitionNotOwned, false)),
                    });
                    continue;
                }
                let key = (request.group.clone(), topic.clone(), partition.partition);
                if let Some(producer) = &request.transaction {
                    let own = state.decisions_of(producer.producer_id);
                    own.check_write(producer.producer_epoch)
                        .map_err(|reason| status(reason, false))?;
                    own.offsets.insert(key, partition.offset);
                    continue;
                }
                state
                    .commits
                    .push((Instant::now(), partition.partition, partition.offset));
                state.offsets.insert(key.clone(), partition.offset);
                state.offset_metadata.insert(key, partition.metadata);
            }
        }
        let outdated = false;
        Ok(Response::new(CommitOffsetsResponse { refused, outdated }))
    }

    async fn fetch_offsets(
        &self,
        request: Request<FetchOffsetsRequest>,
    ) -> Result<Response<FetchOffsetsResponse>, Status> {
        let FetchOffsetsRequest {
            group,
            topics: asked,
            require_stable,
        } = request.into_inner();
        let is_asked = |topic: &str, partition: u32| {
            let named = |asked: &TopicPartitions| {
                asked.topic == topic && asked.partitions.contains(&partition)
            };
            asked.is_empty() || asked.iter().any(named)
        };
        let state = self.0.state.lock();
        let mut pending = state.decisions.iter().flat_map(|it| it.offsets.keys());
        if require_stable && pending.any(|it| it.0 == group && is_asked(&it.1, it.2)) {
            return Err(status(ErrorReason::UnstableOffsets, true));
        }
        let mut topics: HashMap<String, Vec<PartitionOffset>> = HashMap::new();
        for (key @ (of, topic, partition), offset) in &state.offsets {
            if *of == group && is_asked(topic, *partition) {
                topics
                    .entry(topic.clone())
                    .or_default()
                    .push(PartitionOffset {
                        partition: *partition,
                        offset: *offset,
                        metadata: state.offset_metadata.get(key).cloned().unwrap_or_default(),
                        ..PartitionOffset::default()
                    });
            }
        }
        let topics = topics
            .into_iter()
            .map(|(topic, partitions)| TopicOffsets { topic, partitions });
        Ok(Response::new(FetchOffsetsResponse {
            topics: topics.collect(),
        }))
    }

    async fn delete_offsets(
        &self,
        request: Request<DeleteOffsetsRequest>,
    ) -> Result<Response<DeleteOffsetsResponse>, Status> {
        let (group, mut state) = (request.into_inner().group, self.0.state.lock());
        state.offsets.retain(|key, _| key.0 != group);
        Ok(Response::new(DeleteOffsetsResponse {}))
    }

    async fn list_groups(
        &self,
        _: Request<ListGroupsRequest>,
    ) -> Result<Response<ListGroupsResponse>, Status> {
        Err(Status::unimplemented("not needed"))
    }

    async fn describe_group(
        &self,
        _: Request<DescribeGroupRequest>,
    ) -> Result<Response<DescribeGroupResponse>, Status> {
        Err(Status::unimplemented("not needed"))
    }

    async fn delete_group(
        &self,
        _: Request<DeleteGroupRequest>,
    ) -> Result<Response<DeleteGroupResponse>, Status> {
        Err(Status::unimplemented("not needed"))
    }
}
