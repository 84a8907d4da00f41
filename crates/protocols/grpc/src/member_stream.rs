//! Sessions of group members: a stream of requests and a stream of notifications.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::{Stream, stream};
use quipu_broker::{
    BrokerError,
    api::{
        Assignor, GroupAssignment, GroupId, Join, MemberId, MemberNotification, MemberSession,
        MemberSpec, Session,
    },
};
use quipu_model::PartitionKey;
use quipu_proto::v1::{
    self, JoinGroup, JoinedGroup, ReleasePartitions, SessionHeartbeat, SessionRequest,
    SessionResponse, TopicPartitions, session_request::Request, session_response::Response,
};
use tokio::sync::mpsc;
use tonic::{Status, Streaming};

use crate::convert::invalid_request_error;

/// The maximum number of responses that wait for the member. When the queue is full, the broker
/// stops reading the member's requests.
const MAX_QUEUED_RESPONSES: usize = 16;

/// Runs a session. Returns its responses, until the member leaves, is removed, or the coordinator
/// stops.
pub(crate) fn serve(
    session: Session,
    requests: Streaming<SessionRequest>,
) -> impl Stream<Item = Result<SessionResponse, Status>> + Send + 'static {
    let (responses, receiver) = mpsc::channel(MAX_QUEUED_RESPONSES);
    tokio::spawn(async move {
        let mut member = SessionHandler {
            session,
            requests,
            responses,
        };
        if let Err(error) = member.run().await {
            let error = Response::Error(v1::Error::from(member.session.listener().redirect(error)));
            // The member may be gone already.
            let _ = member.respond(error).await;
        }
    });
    stream::unfold(receiver, |mut receiver| async {
        let response = receiver.recv().await?;
        Some((Ok(response), receiver))
    })
}

struct SessionHandler {
    session: Session,
    requests: Streaming<SessionRequest>,
    responses: mpsc::Sender<SessionResponse>,
}

/// The member has closed the response stream.
struct Disconnected;

impl SessionHandler {
    async fn run(&mut self) -> Result<(), BrokerError> {
        let Some(first) = self.next().await else {
            return Ok(());
        };
        let Request::Join(join) = first else {
            return Err(invalid_request_error("a session must start with a join"));
        };
        let group = GroupId::new(&join.group)?;
        let member = MemberId::new(&join.member_id)?;
        let mut member = self
            .session
            .groups()
            .connect_member(&group, &member)
            .await?;
        if self.join(&member, join).await?.is_err() {
            return Ok(());
        }
        loop {
            let sent = tokio::select! {
                () = self.session.stopping() => return Err(BrokerError::shutting_down()),
                notification = member.notification() => match notification? {
                    Some(MemberNotification::Assigned(assignment)) => {
                        let assignment = self.assignment(assignment);
                        // After the authentication has ended, the assignment lacks all topics.
                        self.session.caller().check_authenticated()?;
                        self.respond(Response::Assignment(assignment)).await
                    }
                    Some(MemberNotification::Fenced(error)) => return Err(error.into()),
                    None => return Err(self.session.groups().coordinator_moved_error(&group).await),
                },
                request = self.next() => match request {
                    // If the connection breaks without a `Leave`, the member may return until its
                    // session times out.
                    None => return Ok(()),
                    Some(Request::Leave(_)) => return member.leave().await,
                    Some(request) => self.handle(&member, &group, request).await?,
                },
            };
            if sent.is_err() {
                return Ok(());
            }
        }
    }

    /// Returns the member's next request, or `None` if the member has disconnected.
    async fn next(&mut self) -> Option<Request> {
        loop {
            let message = self.requests.message().await.ok()??;
            // Ignore request types of later versions.
            if let Some(request) = message.request {
                return Some(request);
            }
        }
    }

    async fn respond(&self, response: Response) -> Result<(), Disconnected> {
        let response = SessionResponse {
            response: Some(response),
        };
        self.responses
            .send(response)
            .await
            .map_err(|_| Disconnected)
    }

    async fn handle(
        &self,
        member: &MemberSession,
        group: &GroupId,
        request: Request,
    ) -> Result<Result<(), Disconnected>, BrokerError> {
        match request {
            Request::Join(join) if join.group != group.as_str() => {
                Err(invalid_request_error("a session has only one group"))
            }
            Request::Join(join) => self.join(member, join).await,
            Request::Heartbeat(SessionHeartbeat { number }) => {
                member.heartbeat().await?;
                let heartbeat = SessionHeartbeat { number };
                Ok(self.respond(Response::Heartbeat(heartbeat)).await)
            }
            Request::Release(release) => {
                let partitions = self.released_partitions(&release);
                member.release(release.epoch, partitions).await?;
                Ok(Ok(()))
            }
            Request::Leave(_) => Ok(Ok(())),
        }
    }

    async fn join(
        &self,
        member: &MemberSession,
        join: JoinGroup,
    ) -> Result<Result<(), Disconnected>, BrokerError> {
        let join = Join {
            member: MemberId::new(&join.member_id)?,
            epoch: join.epoch,
            spec: spec(join)?,
        };
        let milliseconds = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        let joined = JoinedGroup {
            heartbeat_interval_ms: milliseconds(join.spec.heartbeat_interval()),
            session_timeout_ms: milliseconds(join.spec.session_timeout),
        };
        member.join(&self.session, join).await?;
        Ok(self.respond(Response::Joined(joined)).await)
    }

    /// Returns the partitions that exist. Deleted ones need no release.
    fn released_partitions(&self, release: &ReleasePartitions) -> Vec<PartitionKey> {
        let topics = release.topics.iter();
        let named = topics.flat_map(|topic| {
            let partitions = topic.partitions.iter();
            partitions.map(|partition| self.session.partition_key(&topic.topic, *partition))
        });
        named.filter_map(Result::ok).collect()
    }

    fn assignment(&self, assignment: GroupAssignment) -> v1::Assignment {
        let ids: BTreeSet<_> = assignment.owned.iter().map(|key| key.topic).collect();
        let topic_ids = ids
            .into_iter()
            .filter_map(|id| Some((self.session.topic_name(id)?.to_string(), id.to_string())));
        v1::Assignment {
            topic_ids: topic_ids.collect(),
            epoch: assignment.epoch,
            owned: by_topic(&self.session, &assignment.owned),
            revoking: by_topic(&self.session, &assignment.revoking),
        }
    }
}

/// Groups partitions by the names of their topics. Deleted topics are left out.
pub(crate) fn by_topic(session: &Session, partitions: &[PartitionKey]) -> Vec<TopicPartitions> {
    let mut topics = BTreeMap::<_, Vec<u32>>::new();
    for key in partitions {
        topics
            .entry(key.topic)
            .or_default()
            .push(key.partition.get());
    }
    let named = topics.into_iter().filter_map(|(topic, partitions)| {
        let name = session.topic_name(topic)?;
        Some(TopicPartitions {
            topic: name.to_string(),
            partitions,
        })
    });
    named.collect()
}

fn spec(join: JoinGroup) -> Result<MemberSpec, BrokerError> {
    let some = |text: String| (!text.is_empty()).then(|| text.into_boxed_str());
    let time = |milliseconds: u32, default: Duration| match milliseconds {
        0 => default,
        milliseconds => Duration::from_millis(milliseconds.into()),
    };
    Ok(MemberSpec {
        instance: some(join.instance_id),
        client: join.client_id.into(),
        subscriber: None,
        client_host: "".into(),
        rack: join.rack.into(),
        topics: Arc::new(join.topics.into_iter().map(Into::into).collect()),
        pattern: some(join.pattern),
        assignor: match join.assignor.as_str() {
            "" => Assignor::default(),
            name => name.parse()?,
        },
        session_timeout: time(join.session_timeout_ms, MemberSpec::DEFAULT_SESSION_TIMEOUT),
        rebalance_timeout: time(
            join.rebalance_timeout_ms,
            MemberSpec::DEFAULT_REBALANCE_TIMEOUT,
        ),
    })
}
