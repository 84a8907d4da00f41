//! The membership in a group: the session with the coordinator, heartbeats, and assigned
//! partitions.

mod first_start;
mod partitions;
mod start;

use std::{
    collections::{BTreeSet, HashMap, VecDeque},
    panic::AssertUnwindSafe,
    sync::Arc,
    time::Duration,
};

use futures::FutureExt;
use quipu_model::TopicId;
use quipu_proto::v1::{
    GroupMember, JoinGroup, LeaveGroup, ReleasePartitions, SessionHeartbeat, SessionRequest,
    TopicPartitions, session_request::Request, session_response::Response,
};
use tokio::{
    sync::mpsc,
    task::{JoinError, JoinSet},
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::{
    config::{GroupConfig, TopicPartition},
    coordinator,
    owned::Ownership,
    progress::{Progress, is_membership_lost},
};
use crate::{
    Result,
    backoff::backoff,
    cluster::groups_client,
    consumer::OutageWarnings,
    dial::Patience,
    error::{Error, Outcome},
    retry::{INITIAL_BACKOFF, MAX_BACKOFF},
};

/// A notification for the consumer that returns records.
#[derive(Debug)]
pub(super) enum Event {
    /// Start to read these partitions.
    Assigned(Vec<(TopicPartition, Ownership)>),
    /// Stop reading these partitions, and confirm with [`Command::Released`].
    Revoked(Vec<TopicPartition>),
    /// Stop reading these partitions. They may already belong to another member.
    Lost(Vec<TopicPartition>),
    /// The group cannot be joined, or the listener has failed for good.
    Failed(Error),
}

/// A request from the consumer.
#[derive(Debug)]
pub(super) enum Command {
    /// The consumer returns no more records of these partitions.
    Released(Vec<TopicPartition>),
    /// End the membership. With an instance id, the member does not leave the group.
    Close,
}

/// The state of an assigned partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PartitionState {
    /// The start offset is being looked up. The number identifies this lookup.
    Starting(u64),
    /// Records are being returned.
    Running,
    /// The partition is being revoked. Records are still processed, or offsets committed.
    Stopping,
}

/// The newest assignment from the coordinator.
#[derive(Debug, Default)]
struct CurrentAssignment {
    epoch: u64,
    owned: BTreeSet<TopicPartition>,
    revoking: BTreeSet<TopicPartition>,
}

/// The result of a spawned task.
enum TaskResult {
    /// The result of a start offset lookup, with the number of earlier failed lookups.
    Started {
        partition: TopicPartition,
        number: u64,
        failures: u32,
        found: Result<start::Start>,
    },
    /// The start of a partition does not exist.
    Refused(Error),
    Released(Vec<TopicPartition>),
    Committed,
}

/// Why a session ended.
enum SessionEnd {
    /// The member left the group.
    Left,
    /// The connection broke. A new session continues the membership.
    Disconnected(Error),
    /// The coordinator removed the member, which has lost all its partitions.
    Fenced,
    /// The member cannot join the group, or cannot go on.
    Rejected(Error),
}

pub(super) struct MembershipManager {
    config: Arc<GroupConfig>,
    progress: Arc<Progress>,
    events: mpsc::UnboundedSender<Event>,
    commands: mpsc::UnboundedReceiver<Command>,
    assignment: CurrentAssignment,
    partitions: HashMap<TopicPartition, PartitionState>,
    last_start_id: u64,
    tasks: JoinSet<TaskResult>,
    /// Until this time, the assigned partitions certainly belong to this member.
    lease: Option<Instant>,
    session_timeout: Duration,
    join_timeout: Duration,
    coordinator_hint: Option<Box<str>>,
    committing: bool,
}

/// An open session with the coordinator.
struct Session {
    group: Box<str>,
    requests: mpsc::Sender<SessionRequest>,
    responses: Streaming<quipu_proto::v1::SessionResponse>,
    address: Box<str>,
    /// The numbers of unanswered heartbeats, with the times when they were sent.
    sent: VecDeque<(u64, Instant)>,
    number: u64,
    interval: Duration,
}

/// The maximum number of requests that wait to be sent. A member never has this many at a time.
const MAX_PENDING_REQUESTS: usize = 64;
/// The time for the coordinator to accept a member. It grows while attempts time out.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// A `close` waits for the current attempt.
const MAX_JOIN_TIMEOUT: Duration = Duration::from_secs(15);
/// The maximum delay between two lookups of the start offset of a partition.
const MAX_START_BACKOFF: Duration = Duration::from_secs(5);
/// The number of failed lookups before a warning is logged. A few failures are normal while nodes
/// learn of a new topic.
const FAILURES_BEFORE_WARNING: u32 = 8;
/// The maximum time for leaving the group.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

impl MembershipManager {
    pub(super) fn new(
        config: Arc<GroupConfig>,
        progress: Arc<Progress>,
        events: mpsc::UnboundedSender<Event>,
        commands: mpsc::UnboundedReceiver<Command>,
    ) -> Self {
        Self {
            session_timeout: config.session_timeout,
            config,
            progress,
            events,
            commands,
            assignment: CurrentAssignment::default(),
            partitions: HashMap::new(),
            last_start_id: 0,
            tasks: JoinSet::new(),
            lease: None,
            join_timeout: JOIN_TIMEOUT,
            coordinator_hint: None,
            committing: false,
        }
    }

    /// Maintains the membership until the consumer is closed. A failure reaches the consumer.
    pub(super) async fn run(mut self) {
        let error = match AssertUnwindSafe(self.maintain()).catch_unwind().await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => {
                self.lose_all_partitions();
                error
            }
            Err(_) => Error::invalid(format_args!(
                "the member of group {:?} has stopped, because its listener panicked",
                self.config.group
            )),
        };
        // This fails if the consumer was dropped.
        let _ = self.events.send(Event::Failed(error));
    }

    async fn maintain(&mut self) -> Result<()> {
        if !self.await_first_start().await? {
            return Ok(());
        }
        let (mut attempt, warnings) = (0, OutageWarnings::default());
        let mut connected_at = Instant::now();
        self.reset_member_id();
        loop {
            let joined_before = self.lease;
            let ended = self.run_session().await;
            if self.progress.coordinator().is_some() {
                connected_at = Instant::now();
            }
            self.progress.set_coordinator(None);
            match ended {
                SessionEnd::Left => return Ok(()),
                SessionEnd::Fenced => {
                    self.lose_all_partitions();
                    self.reset_member_id();
                    attempt = 0;
                }
                SessionEnd::Rejected(error) => return Err(error),
                SessionEnd::Disconnected(error) => {
                    tracing::debug!(group = self.progress.group(), %error, "reconnecting to the group coordinator");
                    if warnings.is_due(connected_at.elapsed()) {
                        tracing::warn!(group = self.progress.group(), %error, "the group cannot be joined: retrying");
                    }
                    self.coordinator_hint = error.leader().map(Box::from);
                    if self.lease != joined_before {
                        attempt = 0;
                    }
                }
            }
            attempt += 1;
            let pause = Instant::now() + backoff(attempt, INITIAL_BACKOFF, MAX_BACKOFF);
            if !self.idle_until(pause).await? {
                return Ok(());
            }
        }
    }

    /// Chooses a new member id. A member that was removed must rejoin with another id.
    fn reset_member_id(&mut self) {
        let random: [u64; 2] = rand::random();
        let id = format!("{:016x}{:016x}", random[0], random[1]);
        self.progress.set_member(GroupMember { id, epoch: 0 });
        self.assignment = CurrentAssignment::default();
        self.progress.granted.send_replace(None);
    }

    /// Waits without a session. Returns `false` if the consumer is closed meanwhile.
    async fn idle_until(&mut self, until: Instant) -> Result<bool> {
        loop {
            let lease = self.lease;
            tokio::select! {
                () = sleep_until(until) => return Ok(true),
                () = lease_expired(lease) => self.on_session_expired(),
                Some(done) = self.tasks.join_next() => { self.on_task_done(done)?; }
                command = self.commands.recv() => match command {
                    Some(Command::Released(partitions)) => self.finish_revocation(partitions),
                    Some(Command::Close) | None => return Ok(false),
                },
            }
        }
    }

    /// Drops all partitions after a session timeout, because the coordinator may have reassigned
    /// them.
    fn on_session_expired(&mut self) {
        tracing::warn!(
            group = self.progress.group(),
            "no response from the group coordinator before the session timeout: the consumer has lost its partitions"
        );
        self.lose_all_partitions();
        let member = self.progress.member();
        self.progress.set_member(GroupMember { epoch: 0, ..member });
        self.assignment = CurrentAssignment::default();
        self.progress.granted.send_replace(None);
    }

    fn lose_all_partitions(&mut self) {
        self.lease = None;
        let lost: Vec<_> = self.partitions.drain().collect();
        for (partition, _) in &lost {
            self.progress.lose_partition(partition);
        }
        self.lose_partitions(lost);
    }

    fn lose_partitions(&mut self, lost: Vec<(TopicPartition, PartitionState)>) {
        let running = lost.into_iter().filter_map(|(partition, state)| {
            self.progress.remove_partition(&partition);
            (!matches!(state, PartitionState::Starting(_))).then_some(partition)
        });
        let running: Vec<_> = running.collect();
        if running.is_empty() {
            return;
        }
        if let Some(listener) = &self.config.listener {
            listener.on_partitions_lost(&running);
        }
        let _ = self.events.send(Event::Lost(running));
    }

    /// Opens a session and maintains it until it ends.
    async fn run_session(&mut self) -> SessionEnd {
        // Do not wait beyond the lease. After that, the partitions may belong to another member.
        let deadline = Instant::now() + self.join_timeout;
        let deadline = self.lease.map_or(deadline, |lease| lease.min(deadline));
        let mut session = match timeout_at(deadline, self.open_session()).await {
            Ok(Ok(session)) => session,
            Ok(Err(error)) => return self.classify_error(error),
            Err(_) => {
                self.join_timeout = MAX_JOIN_TIMEOUT.min(self.join_timeout + JOIN_TIMEOUT);
                return SessionEnd::Disconnected(Error::timed_out(
                    "the group coordinator did not respond",
                    Outcome::Indefinite,
                ));
            }
        };
        self.join_timeout = JOIN_TIMEOUT;
        let mut heartbeats = tokio::time::interval(session.interval);
        let auto_commit_interval = self.config.auto_commit_interval.unwrap_or(Duration::MAX);
        let mut commits = commit_timer(auto_commit_interval);
        loop {
            let lease = self.lease;
            let step = tokio::select! {
                message = session.responses.message() => match message {
                    Ok(Some(message)) => self.on_response(&mut session, message.response).await,
                    Ok(None) => Err(SessionEnd::Disconnected(session.closed())),
                    Err(status) => {
                        let brokers = &self.progress.cluster().reachability;
                        Err(SessionEnd::Disconnected(brokers.on_failure(&session.address, &status)))
                    }
                },
                _ = heartbeats.tick() => {
                    if self.progress.time_since_poll() > self.config.max_poll_interval {
                        return self.leave_until_polled(&session).await;
                    }
                    if self.progress.expect_poll() {
                        // An event without partitions wakes a waiting caller. It then polls again,
                        // which shows that the application is alive.
                        let _ = self.events.send(Event::Assigned(Vec::new()));
                    }
                    self.progress.warn_of_unfinished();
                    session.send_heartbeat().await
                }
                () = lease_expired(lease) => {
                    self.on_session_expired();
                    Err(SessionEnd::Disconnected(Error::unreachable("the group coordinator does not respond")))
                }
                Some(done) = self.tasks.join_next() => match self.on_task_done(done) {
                    Ok(released) => self.release(&session, &released).await,
                    Err(error) => Err(SessionEnd::Rejected(error)),
                },
                () = &mut commits => {
                    commits = commit_timer(auto_commit_interval);
                    self.commit();
                    Ok(())
                }
                command = self.commands.recv() => match command {
                    Some(Command::Released(partitions)) => { self.finish_revocation(partitions); Ok(()) }
                    Some(Command::Close) | None => return self.leave(session).await,
                },
            };
            match step {
                Ok(()) => {}
                Err(SessionEnd::Disconnected(error)) => return self.classify_error(error),
                Err(ended) => return ended,
            }
        }
    }

    /// Decides how the membership continues after an error.
    fn classify_error(&self, error: Error) -> SessionEnd {
        if is_membership_lost(&error) {
            return SessionEnd::Fenced;
        }
        match error.is_retryable() {
            true => SessionEnd::Disconnected(error),
            false => SessionEnd::Rejected(error),
        }
    }

    async fn open_session(&mut self) -> Result<Session> {
        let cluster = Arc::clone(self.progress.cluster());
        let address = match self.coordinator_hint.take() {
            Some(address) => address,
            None => coordinator::find(&cluster, self.progress.group()).await?,
        };
        let channel = cluster.channel(&address, Patience::KeepAlive)?;
        let (requests, receiver) = mpsc::channel(MAX_PENDING_REQUESTS);
        let sent_at = Instant::now();
        let join = SessionRequest {
            request: Some(Request::Join(self.join())),
        };
        // This cannot fail: the channel is empty and has capacity.
        let _ = requests.send(join).await;
        let opened = groups_client(channel)
            .session(ReceiverStream::new(receiver))
            .await;
        let failed = |status: &tonic::Status| cluster.reachability.on_failure(&address, status);
        let mut responses = opened.map_err(|status| failed(&status))?.into_inner();
        let first = responses
            .message()
            .await
            .map_err(|status| failed(&status))?;
        match first.and_then(|message| message.response) {
            Some(Response::Joined(joined)) => {
                let milliseconds = |ms: u32| Duration::from_millis(u64::from(ms.max(1)));
                self.session_timeout = milliseconds(joined.session_timeout_ms);
                self.lease = Some(sent_at + self.session_timeout);
                self.progress.set_coordinator(Some(address.clone()));
                Ok(Session {
                    group: self.config.group.as_str().into(),
                    requests,
                    responses,
                    address,
                    sent: VecDeque::new(),
                    number: 0,
                    interval: milliseconds(joined.heartbeat_interval_ms),
                })
            }
            Some(Response::Error(error)) => Err(Error::from_proto(error)),
            Some(_) => Err(Error::malformed(
                "the group coordinator sent an unexpected response to a join request",
            )),
            None => Err(session_closed(self.progress.group(), &address)),
        }
    }

    fn join(&self) -> JoinGroup {
        let config = &self.config;
        let milliseconds = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        let member = self.progress.member();
        JoinGroup {
            group: config.group.clone(),
            member_id: member.id,
            epoch: member.epoch,
            instance_id: config.instance_id.clone().unwrap_or_default(),
            client_id: match &*config.client_id {
                "" => self.progress.cluster().client_id().to_owned(),
                own => own.to_owned(),
            },
            rack: config.rack.clone(),
            topics: config.topics.clone(),
            pattern: config.pattern.clone().unwrap_or_default(),
            assignor: config.assignor.name().to_owned(),
            // Zero would select the default.
            session_timeout_ms: milliseconds(config.session_timeout).max(1),
            rebalance_timeout_ms: milliseconds(config.rebalance_timeout).max(1),
        }
    }

    async fn on_response(
        &mut self,
        session: &mut Session,
        response: Option<Response>,
    ) -> Result<(), SessionEnd> {
        match response {
            Some(Response::Heartbeat(SessionHeartbeat { number })) => {
                while let Some((sent, at)) = session.sent.front().copied()
                    && sent <= number
                {
                    session.sent.pop_front();
                    self.lease = self.lease.max(Some(at + self.session_timeout));
                }
                Ok(())
            }
            Some(Response::Assignment(assignment)) => {
                self.replace_assignment(assignment);
                let free = self.reconcile();
                self.release(session, &free).await
            }
            Some(Response::Error(error)) => Err(SessionEnd::Disconnected(Error::from_proto(error))),
            // A join has only one response. Unknown responses of later versions are ignored.
            Some(Response::Joined(_)) | None => Ok(()),
        }
    }

    async fn release(
        &self,
        session: &Session,
        partitions: &[TopicPartition],
    ) -> Result<(), SessionEnd> {
        if partitions.is_empty() {
            return Ok(());
        }
        let mut topics: HashMap<&str, Vec<u32>> = HashMap::new();
        for (topic, partition) in partitions {
            topics.entry(topic).or_default().push(*partition);
        }
        let topics = topics
            .into_iter()
            .map(|(topic, partitions)| TopicPartitions {
                topic: topic.to_owned(),
                partitions,
            });
        let release = ReleasePartitions {
            epoch: self.assignment.epoch,
            topics: topics.collect(),
        };
        session.send(Request::Release(release)).await
    }

    /// Leaves the group until the application reads again.
    async fn leave_until_polled(&mut self, session: &Session) -> SessionEnd {
        tracing::warn!(
            group = self.progress.group(),
            "the application did not poll for {:?}: the consumer leaves the group until the next poll",
            self.config.max_poll_interval
        );
        self.lose_all_partitions();
        let _ = session.send(Request::Leave(LeaveGroup {})).await;
        self.reset_member_id();
        while !self.progress.time_since_poll().is_zero() {
            tokio::select! {
                () = self.progress.polled.notified() => {}
                command = self.commands.recv() => match command {
                    // All partitions are already lost.
                    Some(Command::Released(_)) => {}
                    Some(Command::Close) | None => return SessionEnd::Left,
                },
            }
        }
        SessionEnd::Disconnected(Error::unreachable("the consumer had left the group"))
    }

    async fn leave(&mut self, mut session: Session) -> SessionEnd {
        let partitions = self.partitions.drain();
        let running = partitions.filter(|(_, state)| !matches!(state, PartitionState::Starting(_)));
        let running: Vec<_> = running.map(|(partition, _)| partition).collect();
        if let Some(listener) = &self.config.listener
            && !running.is_empty()
        {
            listener.on_partitions_revoked(&running).await;
        }
        // With an instance id, the partitions stay reserved for the next process.
        if self.config.instance_id.is_none() {
            let leaving = async {
                session.send(Request::Leave(LeaveGroup {})).await.ok();
                while let Ok(Some(_)) = session.responses.message().await {}
            };
            // If the coordinator does not respond, the session times out.
            let _ = timeout(LEAVE_TIMEOUT, leaving).await;
        }
        SessionEnd::Left
    }
}

impl Session {
    async fn send(&self, request: Request) -> Result<(), SessionEnd> {
        let request = SessionRequest {
            request: Some(request),
        };
        let sent = self.requests.send(request).await;
        sent.map_err(|_| SessionEnd::Disconnected(self.closed()))
    }

    fn closed(&self) -> Error {
        session_closed(&self.group, &self.address)
    }

    async fn send_heartbeat(&mut self) -> Result<(), SessionEnd> {
        self.number += 1;
        self.sent.push_back((self.number, Instant::now()));
        // The lease expires before this many heartbeats are unanswered.
        if self.sent.len() > MAX_PENDING_REQUESTS {
            self.sent.pop_front();
        }
        let number = self.number;
        self.send(Request::Heartbeat(SessionHeartbeat { number }))
            .await
    }
}

fn session_closed(group: &str, coordinator: &str) -> Error {
    Error::unreachable(format_args!(
        "{coordinator}, the coordinator of group {group:?}, closed the session"
    ))
}

async fn lease_expired(lease: Option<Instant>) {
    match lease {
        Some(lease) => sleep_until(lease).await,
        None => std::future::pending().await,
    }
}

fn commit_timer(every: Duration) -> std::pin::Pin<Box<dyn Future<Output = ()> + Send>> {
    match every {
        Duration::MAX => Box::pin(std::future::pending()),
        every => Box::pin(sleep(every)),
    }
}

fn topic_partitions(topics: Vec<TopicPartitions>) -> BTreeSet<TopicPartition> {
    let topic_partitions = topics.into_iter().flat_map(|topic| {
        let name: Arc<str> = topic.topic.into();
        let partitions = topic.partitions.into_iter();
        partitions.map(move |partition| (Arc::clone(&name), partition))
    });
    topic_partitions.collect()
}
