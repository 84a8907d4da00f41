//! Connects a replica and its openraft instance to the transport.

mod commit_news;
mod conflicts;
pub(crate) mod first_election;
mod raft_messages;

use std::{
    future::{Future, ready},
    iter,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{
    FutureExt, Stream, StreamExt,
    future::{OptionFuture, join_all},
    stream::{self, BoxStream},
};
use openraft::{
    AnyError, EmptyNode, OptionalSend, RaftNetworkFactory, RaftNetworkV2,
    alias::{SnapshotOf, VoteOf},
    errors::{RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::RPCOption,
    raft,
};
use parking_lot::Mutex;
use quipu_model::{NodeId, RaftIndex, Term};
use quipu_storage::{PartitionLog, Payload};

use crate::{
    config::{APPEND_TIMEOUT, LEASE},
    log::state_machine::SnapshotContents,
    network::{
        commit_news::CommitNews,
        conflicts::ConflictTracker,
        first_election::{ANSWER_TIMEOUT, FirstElection},
    },
    node::timing::Timing,
    protocol::{
        members::stored_voters,
        messages::{
            AppendRequest, AppendResponse, Request, Response, SnapshotRequest, SnapshotResponse,
            TransferRequest, TransferResponse, VoteRequest, VoteResponse,
        },
        phase::Phase,
        transport::{MIN_PACED_BYTES, Transport, TransportError},
        type_config::TypeConfig,
    },
    runtime::{Clock, watch},
};

const MIN_NEW_VOTER_PAUSE: Duration = Duration::from_millis(5);
/// An answer to a vote counts for as long as its election lasts.
const VOTE_TIMEOUT: Duration = Duration::from_secs(10);
/// A quiesced leader returns to openraft this often, which cannot end a stream that waits.
const QUIESCED_RETRY_INTERVAL: Duration = Duration::from_secs(10);

type RaftError = RPCError<TypeConfig>;
type BoxResult<'a, T> = openraft::base::BoxFuture<'a, Result<T, RaftError>>;
type AppendResults<'a> =
    openraft::base::BoxStream<'a, Result<raft::AppendResult<TypeConfig>, RaftError>>;

/// Sends requests to the other replicas of a group, and creates openraft's clients for them.
#[derive(Debug)]
pub(crate) struct Network {
    pub(crate) log: Arc<PartitionLog>,
    pub(crate) transport: Arc<dyn Transport>,
    /// The last term in which this replica has asked another one to take over its leadership.
    pub(crate) transferred_term: watch::Sender<Term>,
    /// See [`crate::Replicator::announce_commits`].
    pub(crate) announces_commits: AtomicBool,
    /// Each request that waits for the answers to a heartbeat has a clone.
    pub(crate) awaited: Arc<()>,
    pub(crate) first_election: FirstElection,
    /// The voters with which to form the group. Empty if this replica does not form it.
    pub(crate) initial_voters: Box<[NodeId]>,
    pub(crate) timing: Arc<Timing>,
    /// Only `ReplicaHandle` changes it.
    pub(crate) phase: watch::Sender<Phase>,
}

impl Network {
    /// Returns whether this replica has offered its leadership of `term` to another one.
    pub(crate) fn has_offered(&self, term: Term) -> bool {
        *self.transferred_term.borrow() >= term
    }

    /// Applies the rate limit for catch-up to the entries that a learner lacks at present. Later
    /// entries are not limited, so that the learner catches up with a busy partition. A commit can
    /// wait for a voter, so only the pace of the disk slows its backlog.
    fn paced(
        &self,
        target: NodeId,
        requests: BoxStream<'static, AppendRequest>,
        has_entries: bool,
    ) -> BoxStream<'static, AppendRequest> {
        if !has_entries {
            return requests;
        }
        let is_learner = !stored_voters(&self.log).contains(&target);
        let (transport, log) = (Arc::clone(&self.transport), Arc::clone(&self.log));
        let end = log.state().last.map(|it| it.index);
        let paced = requests.then(move |request| {
            let old = request
                .entries
                .iter()
                .filter(|entry| Some(entry.id.index) <= end);
            let sizes = old.map(|entry| match &entry.payload {
                Payload::Batch(batch) | Payload::Stamped(batch) => batch.bytes().len(),
                Payload::Control(_) => 0,
            });
            let bytes = sizes.sum();
            let is_backlog = bytes >= MIN_PACED_BYTES;
            let last = request.entries.last().map(|it| it.id);
            if is_backlog && last <= request.committed {
                log.note_catch_up();
            }
            let turn = (is_backlog && is_learner)
                .then(|| transport.pace_catch_up(target, bytes, log.slowdown()));
            OptionFuture::from(turn).map(|_| request)
        });
        paced.boxed()
    }

    /// Returns whether a pre-vote that `voter` has granted may count. See `first_election`.
    pub(crate) async fn upholds_pre_vote(&self, request: VoteRequest, voter: NodeId) -> bool {
        let mut remaining = stored_voters(&self.log);
        remaining.retain(|it| ![voter, request.candidate.node].contains(it));
        let ask = |voter, question| self.call(voter, Request::PreVote(question), ANSWER_TIMEOUT);
        self.first_election.upholds(request, remaining, ask).await
    }

    /// Asks the other initial voters whether the group is still new. See `first_election`.
    pub(crate) async fn is_unformed(&self, own: NodeId) -> bool {
        let question = VoteRequest::question(own, None);
        let others = self.initial_voters.iter().filter(|it| **it != own);
        let asking = others.map(|it| self.call(*it, Request::PreVote(question), ANSWER_TIMEOUT));
        self.first_election
            .allows_formation(&join_all(asking).await)
    }

    /// Wakes another replica with a pre-vote request whose response is ignored.
    pub(crate) async fn wake(&self, own: NodeId, other: NodeId) {
        let request = Request::PreVote(VoteRequest::question(own, None));
        drop(
            self.call::<VoteResponse>(other, request, APPEND_TIMEOUT)
                .await,
        );
    }

    /// Sends one append request without an instance. Returns whether `node` has stored it.
    pub(crate) async fn append_once(&self, node: NodeId, request: AppendRequest) -> bool {
        let last = request.entries.last().map(|it| it.id).or(request.previous);
        let timeout = self.timing.for_stored_answer(node, APPEND_TIMEOUT);
        let requests = stream::once(ready(request)).boxed();
        let Ok(mut answers) = self
            .transport
            .append(node, self.log.key(), requests, timeout)
            .await
        else {
            return false;
        };
        matches!(answers.next().await, Some(Ok(AppendResponse::Matched(it))) if it == last)
    }

    /// Sends a request whose response is a `T`. Any other response is an error. `timeout` is the
    /// limit on healthy machines.
    pub(crate) fn call<T: TryFrom<Response>>(
        &self,
        node: NodeId,
        request: Request,
        timeout: Duration,
    ) -> impl Future<Output = Result<T, TransportError>> + Send {
        let timeout = match request {
            Request::PreVote(_) | Request::Challenge(_) | Request::Quiesce(_) => {
                self.timing.for_answer(node, timeout)
            }
            Request::Vote(_)
            | Request::Compare(_)
            | Request::InstallSnapshot(_)
            | Request::Transfer(_)
            | Request::FetchSnapshot
            | Request::Copy(_)
            | Request::Abstain(_) => self.timing.for_stored_answer(node, timeout),
        };
        let calling = self.transport.call(node, self.log.key(), request, timeout);
        calling.map(move |response| {
            T::try_from(response?).map_err(|_| {
                let reason = "the response does not match the request".to_owned();
                TransportError { node, reason }
            })
        })
    }
}

/// Creates the clients of one instance.
#[derive(Debug)]
pub(crate) struct Peers {
    pub(crate) network: Arc<Network>,
    pub(crate) clock: Arc<Clock>,
}

impl Peers {
    fn client(&self, target: u64, heartbeats: bool) -> Peer {
        Peer {
            target: NodeId::new(target),
            network: Arc::clone(&self.network),
            clock: Arc::clone(&self.clock),
            heartbeats,
            conflicts: Arc::default(),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Peers {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, _: &EmptyNode) -> Peer {
        self.client(target, false)
    }

    async fn new_heartbeat_client(&mut self, target: u64, _: &EmptyNode) -> Peer {
        self.client(target, true)
    }
}

/// The client for one other replica of a group.
#[derive(Debug)]
pub(crate) struct Peer {
    target: NodeId,
    network: Arc<Network>,
    clock: Arc<Clock>,
    /// Whether this client sends only heartbeats, which need no entries.
    heartbeats: bool,
    conflicts: Arc<Mutex<ConflictTracker>>,
}

impl Peer {
    /// Returns whether the last known leader is only late. A silent node is not asked, so that its
    /// replacement takes no longer.
    async fn is_leader_staying(&self, request: VoteRequest) -> bool {
        let (network, within) = (&self.network, self.clock.stretched(LEASE));
        // The vote for a leader that wakes is not committed yet.
        let leader = network.log.vote().filter(|it| {
            it.node != request.candidate.node && network.transport.has_answered(it.node, within)
        });
        let Some(leader) = leader else {
            return false;
        };
        let asking = network.call::<VoteResponse>(leader.node, Request::Challenge(request), LEASE);
        asking.await.is_ok_and(|it| !it.granted)
    }

    /// Asks a follower that has lost entries not to vote. The call has its own task, because it
    /// can take longer than a heartbeat may. If it fails, the next conflict repeats it.
    fn request_abstention(&self, until: RaftIndex) {
        let (network, node, conflicts) = (
            self.network.clone(),
            self.target,
            Arc::clone(&self.conflicts),
        );
        tokio::spawn(async move {
            let key = network.log.key();
            match network
                .call::<Response>(node, Request::Abstain(until), APPEND_TIMEOUT)
                .await
            {
                Ok(_) => {
                    tracing::warn!(topic_id = %key.topic, partition = %key.partition, %node, "a node lacks an entry that it had acknowledged, for example because its data directory is an old copy: the leader repairs its replica");
                    conflicts.lock().record_abstention();
                }
                Err(error) => {
                    tracing::error!(topic_id = %key.topic, partition = %key.partition, %node, %error, "a node lacks an entry that it had acknowledged, and its repair did not start: upgrade or replace the node if this continues");
                }
            }
        });
    }

    /// Returns a function that checks whether the receiver of a request needs entries that were
    /// purged, or deleted with their segments.
    ///
    /// Without this check, openraft would read no entries, send an empty request, receive a
    /// success, and repeat this forever. While the stream is open, openraft also protects the
    /// entries that it believes to be in flight from being purged. openraft sends a snapshot only
    /// after it has purged these entries.
    fn needs_purged_entries(
        &self,
    ) -> impl Fn(&raft::AppendEntriesRequest<TypeConfig>) -> bool + Send + 'static {
        let log = (!self.heartbeats).then(|| Arc::clone(&self.network.log));
        move |request| {
            let Some(log) = log.as_ref().filter(|_| request.entries.is_empty()) else {
                return false;
            };
            let next = request.prev_log_id.map_or(0, |id| id.index + 1);
            let deleted = log.purge_point().map(|(last, _)| last);
            deleted
                .max(log.state().last_purged)
                .is_some_and(|last| next <= last.index.get())
        }
    }
}

fn unreachable(error: TransportError) -> Unreachable<TypeConfig> {
    Unreachable::new(&AnyError::new(&error))
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = SnapshotContents;

    async fn append_entries(
        &mut self,
        rpc: raft::AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<raft::AppendResult<TypeConfig>, RaftError> {
        let requests = stream::once(ready(rpc)).boxed();
        let node = self.target;
        let mut answers = self.stream_append(requests, option).await?;
        answers.next().await.unwrap_or_else(|| {
            let reason = "the stream ended without a response".to_owned();
            Err(unreachable(TransportError { node, reason }).into())
        })
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxResult<'s, AppendResults<'s>>
    where
        S: Stream<Item = raft::AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let needs_purged_entries = self.needs_purged_entries();
        let (network, transport) = (&self.network, &self.network.transport);
        let (target, key) = (self.target, self.network.log.key());
        let timeout = network.timing.for_stored_answer(target, APPEND_TIMEOUT);
        // openraft reads the clock for each request.
        let mut input = Arc::clone(&self.clock).scope_stream(input);
        let shared = Arc::clone(network);
        let peer = &*self;
        Box::pin(async move {
            let Some(first) = input.next().await else {
                return Ok(stream::empty().boxed() as AppendResults<'s>);
            };
            // Only a lost member lacks entries of a quiesced group. A retry would wake its replica
            // before its turn, and with it the whole group.
            if !peer.heartbeats && network.phase.borrow().is_quiet() {
                let mut phase = network.phase.subscribe();
                let waking = phase.wait_for(|it| !it.is_quiet());
                if tokio::time::timeout(QUIESCED_RETRY_INTERVAL, waking)
                    .await
                    .is_err()
                {
                    let reason = "its group has quiesced without it".to_owned();
                    let node = target;
                    return Err(unreachable(TransportError { node, reason }).into());
                }
            }
            let committed = RaftIndex::new(first.leader_commit.map_or(0, |id| id.index));
            // The reason why the requests ended early.
            let cut = Arc::new(OnceLock::new());
            let requests = stream::once(ready(first)).chain(input);
            let requests = requests.scan(Arc::clone(&cut), move |cut, request| {
                let request = match needs_purged_entries(&request) {
                    true => Err("the entries that it needs are no longer in the log".to_owned()),
                    false => AppendRequest::from_raft(request).map_err(|error| error.to_string()),
                };
                ready(request.map_err(|reason| cut.set(reason)).ok())
            });
            let mut news = CommitNews::default();
            let requests = requests.filter_map(move |request| {
                ready(match shared.announces_commits.load(Ordering::Relaxed) {
                    true => Some(request),
                    false => news.ration(request),
                })
            });
            let requests = network.paced(target, requests.boxed(), !peer.heartbeats);
            let opening = match Arc::strong_count(&network.awaited) > 1 {
                true => transport.append_urgently(target, key, requests, timeout),
                false => transport.append(target, key, requests, timeout),
            };
            let answers = opening.await.map_err(unreachable)?;
            let answers = answers.map(move |answer| {
                let answer = answer.map_err(unreachable)?;
                let lost = peer.conflicts.lock().find_loss(answer, peer.heartbeats);
                if let Some(had) = lost {
                    // The log of a later leader may never reach an entry that is not committed.
                    peer.request_abstention(had.min(committed));
                    let reason = "it lacks an entry that it had acknowledged".to_owned();
                    let node = target;
                    return Err(unreachable(TransportError { node, reason }).into());
                }
                Ok(answer.into_raft())
            });
            let error = iter::once_with(move || {
                let (node, reason) = (target, cut.get()?.clone());
                Some(Err(unreachable(TransportError { node, reason }).into()))
            });
            Ok(answers.chain(stream::iter(error.flatten())).boxed() as AppendResults<'s>)
        })
    }

    async fn vote(
        &mut self,
        rpc: raft::VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<raft::VoteResponse<TypeConfig>, RaftError> {
        let request = VoteRequest::from_raft(rpc);
        // The voters of a new group start within moments of each other. The next campaign would
        // come much later.
        let is_new = request.last.is_none_or(|last| last.index.get() == 0);
        let mut pause = MIN_NEW_VOTER_PAUSE;
        loop {
            let asking = self
                .network
                .call(self.target, Request::Vote(request), VOTE_TIMEOUT);
            match asking.await {
                Err(_) if is_new && pause < option.hard_ttl() / 2 => {
                    tokio::time::sleep(pause).await
                }
                answer => return Ok(VoteResponse::into_raft(answer.map_err(unreachable)?)),
            }
            pause += pause / 2;
        }
    }

    async fn pre_vote(
        &mut self,
        rpc: raft::VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<raft::VoteResponse<TypeConfig>, RaftError> {
        let (network, request) = (&self.network, VoteRequest::from_raft(rpc));
        let asking = network.call(self.target, Request::PreVote(request), VOTE_TIMEOUT);
        let mut answer: VoteResponse = asking.await.map_err(unreachable)?;
        answer.granted = answer.granted
            && network.upholds_pre_vote(request, self.target).await
            && !self.is_leader_staying(request).await;
        Ok(answer.into_raft())
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<TypeConfig>,
        snapshot: SnapshotOf<TypeConfig, SnapshotContents>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<raft::SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let request = Request::InstallSnapshot(SnapshotRequest::from_raft(vote, snapshot));
        let answer = self.network.call(self.target, request, option.hard_ttl());
        tokio::select! {
            closed = cancel => Err(closed.into()),
            answer = answer => Ok(SnapshotResponse::into_raft(answer.map_err(unreachable)?)),
        }
    }

    async fn transfer_leader(
        &mut self,
        req: raft::TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<raft::TransferLeaderResponse<TypeConfig>, RaftError> {
        let request = TransferRequest::from_raft(req);
        if !self.network.has_offered(request.leader.term) {
            self.network.transferred_term.set(request.leader.term);
            // openraft campaigns again unless the other replica wins within an election timeout.
            self.clock.count_election();
        }
        let request = Request::Transfer(request);
        let answer = self.network.call(self.target, request, option.hard_ttl());
        Ok(TransferResponse::into_raft(
            answer.await.map_err(unreachable)?,
        ))
    }
}
