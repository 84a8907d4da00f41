//! Handles messages from the replicas on other nodes. This is the receiving side of
//! [`crate::Transport`].

use std::{sync::Arc, time::Duration};

use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, ready},
    stream::{self, BoxStream},
};
use openraft::{EntryPayload, raft::AppendEntriesRequest};
use quipu_model::NodeId;
use tokio::{sync::oneshot, time::Instant};

use crate::{
    error::AppendError,
    idle::wakes::Need,
    instance::{lifecycle::Caller, raft_handle::Raft},
    partition::{Partition, wasted_votes::Turn},
    protocol::{
        messages::{
            AppendRequest, AppendResponse, BadMessage, QuiesceRequest, QuiesceResponse, Request,
            Response, SnapshotRequest, SnapshotResponse, TransferRequest, TransferResponse,
            VoteRequest, VoteResponse,
        },
        type_config::{Proposal, RaftEntry, TypeConfig},
    },
};

/// The time for which a leader's entries wait for disk space. After that, the leader receives an
/// error and sends them again later.
const RESERVE_TIMEOUT: Duration = Duration::from_millis(500);

fn failed(error: impl std::fmt::Display) -> AppendError {
    AppendError::Fatal(error.to_string())
}

/// # Errors
/// These methods return an error if this replica is not running, or the message is invalid. The
/// sender must treat the replica as unreachable.
impl Partition {
    /// Handles a request from another replica.
    pub async fn receive(&self, request: Request) -> Result<Response, AppendError> {
        Ok(match request {
            Request::Vote(request) => Response::Vote(self.receive_vote(request).await?),
            Request::PreVote(request) => Response::Vote(self.receive_pre_vote(request).await?),
            Request::Challenge(request) => Response::Vote(self.receive_challenge(request)?),
            Request::Compare(request) => Response::Vote(self.receive_comparison(request).await?),
            Request::InstallSnapshot(request) => {
                Response::InstallSnapshot(self.receive_snapshot(request).await?)
            }
            Request::Transfer(request) => Response::Transfer(self.receive_transfer(request).await?),
            Request::Quiesce(request) => Response::Quiesce(self.receive_quiesce(request)?),
            Request::FetchSnapshot => {
                Response::FetchSnapshot(self.receive_snapshot_request().await?)
            }
            Request::Abstain(until) => {
                self.abstain(until).await?;
                Response::Abstain
            }
            Request::Copy(request) => Response::Copy(self.receive_copy(request).await?),
        })
    }

    /// Appends entries from a leader. Responses arrive in the order of the requests. The stream
    /// ends after the last response, or after the error for a request that cannot be accepted.
    pub fn receive_appends(
        &self,
        requests: BoxStream<'static, AppendRequest>,
    ) -> BoxStream<'static, Result<AppendResponse, AppendError>> {
        let partition = self.clone();
        let starting = async move {
            match partition.instance_for(Caller::Replica).await {
                Ok(raft_handle) => partition.stream_to(raft_handle.raft, requests),
                Err(error) => stream::once(ready(Err(error))).boxed(),
            }
        };
        starting.flatten_stream().boxed()
    }

    fn stream_to(
        &self,
        raft: Arc<Raft>,
        requests: BoxStream<'static, AppendRequest>,
    ) -> BoxStream<'static, Result<AppendResponse, AppendError>> {
        let (refuse, mut refused) = oneshot::channel();
        let start = (requests, self.clone(), refuse);
        let requests = stream::unfold(start, |(mut requests, partition, refuse)| async move {
            let request = requests.next().await?;
            match partition.accept_append(request).await {
                Ok(request) => Some((request, (requests, partition, refuse))),
                Err(error) => {
                    // The receiver is closed if the responses are no longer read.
                    let _ = refuse.send(error);
                    None
                }
            }
        });
        let partition = self.clone();
        let answers = raft.stream_append(requests).map(move |answer| {
            if matches!(answer, Ok(Ok(_))) {
                partition.inner().network.first_election.end();
            }
            answer.map(AppendResponse::from_raft).map_err(failed)
        });
        // The error that ended the requests follows the responses to earlier requests.
        // The stream holds the instance, which keeps the replica from falling asleep.
        let refusal = stream::once(ready(raft)).filter_map(move |_| {
            let refused = refused.try_recv();
            ready(refused.ok().map(Err))
        });
        answers.chain(refusal).boxed()
    }

    /// Checks a leader's request and prepares it for openraft.
    async fn accept_append(
        &self,
        request: AppendRequest,
    ) -> Result<AppendEntriesRequest<TypeConfig>, AppendError> {
        let mut request = request.into_raft().map_err(|error| self.invalid(error))?;
        self.inner().handle.on_leader_message();
        self.inner().sync_samples.on_leader_message();
        self.reserve_for_entries(&mut request.entries).await?;
        Ok(request)
    }

    fn invalid(&self, error: BadMessage) -> AppendError {
        self.refused(error.to_string())
    }

    /// Reserves disk space for the batches of a request. The last batch holds the reservation for
    /// all of them, because entries that the log already contains are removed from the front.
    async fn reserve_for_entries(&self, entries: &mut [RaftEntry]) -> Result<(), AppendError> {
        let mut bytes = 0;
        let mut last = None;
        for entry in entries {
            if let EntryPayload::Normal(Proposal::Batch {
                batch, reservation, ..
            }) = &mut entry.payload
            {
                bytes += batch.bytes().len() as u64;
                last = Some(reservation);
            }
        }
        if let Some(reservation) = last {
            let disk = self.inner().network.timing.delays().disk;
            let deadline = Instant::now() + RESERVE_TIMEOUT + disk;
            *reservation = Some(self.reserve(bytes, deadline).await?);
        }
        Ok(())
    }

    /// Handles a candidate's request for this replica's vote.
    pub(crate) fn receive_vote(
        &self,
        request: VoteRequest,
    ) -> BoxFuture<'_, Result<VoteResponse, AppendError>> {
        Box::pin(async move {
            // A dormant replica votes, but does not campaign before its turn.
            if !self.inner().handle.is_dormant() {
                self.inner().handle.wake();
            }
            let raft_handle = self.instance_for(Caller::Replica).await?;
            let network = &self.inner().network;
            let must_ask = network.first_election.is_copy()
                && self.log().state().last.is_none()
                && request.last.is_none_or(|it| it.index.get() == 0);
            if !self.log().may_vote() || must_ask && !network.is_unformed(raft_handle.node()).await
            {
                return Ok(raft_handle.vote_rejection());
            }
            let before = self.log().vote();
            // The candidate can cancel this call before the vote is stored.
            self.inner().wasted_votes.record(before, request.candidate);
            let answer = raft_handle.raft.vote(request.into_raft(before)).await;
            answer.map(VoteResponse::from_raft).map_err(failed)
        })
    }

    /// Handles a pre-vote request, which asks whether this replica would grant its vote.
    pub(crate) fn receive_pre_vote(
        &self,
        request: VoteRequest,
    ) -> BoxFuture<'_, Result<VoteResponse, AppendError>> {
        Box::pin(async move {
            let view = self.view()?;
            let handle = &self.inner().handle;
            if !self.log().may_vote()
                || handle.readmit_asleep(request, &view).await
                || handle.rejects_pre_vote_while_quiesced(&view).await
            {
                return Ok(view.vote_rejection());
            }
            let raft_handle = self.instance_for(Caller::Replica).await?;
            let answer = raft_handle.raft.pre_vote(request.into_raft(None)).await;
            let mut answer = VoteResponse::from_raft(answer.map_err(failed)?);
            let (wasted, stored) = (&self.inner().wasted_votes, self.log().vote());
            let turn = wasted.turn(raft_handle.node(), stored, request.candidate.node);
            if turn != Turn::Candidate && answer.last == request.last {
                answer.granted = false;
                if turn == Turn::Begins {
                    raft_handle
                        .raft
                        .trigger()
                        .elect(true)
                        .await
                        .map_err(failed)?;
                }
            } else if answer.granted {
                let network = &self.inner().network;
                answer.granted = network.upholds_pre_vote(request, raft_handle.node()).await;
            } else if answer.last > request.last {
                self.request_election();
            }
            Ok(answer)
        })
    }

    /// Answers a restarted replica from the reported state. See `rejoin`.
    fn receive_comparison(
        &self,
        request: VoteRequest,
    ) -> BoxFuture<'_, Result<VoteResponse, AppendError>> {
        Box::pin(async move {
            let (view, inner) = (self.view()?, self.inner());
            inner.wakes.yield_to_comparisons();
            if !inner.handle.readmit_asleep(request, &view).await {
                inner.handle.catch_up_asleep(request, &view).await;
            }
            let sender = request.candidate.node;
            if !self.is_asleep() && inner.handle.is_quiesced_without(sender) {
                // Such a leader needs no election, and the sender's node is unready until it wakes.
                inner.wakes.catch_up(&inner.handle, sender, Need::Expected);
            }
            let is_connected = !inner.node_replicas.status().is_lost(sender);
            Ok(VoteResponse {
                granted: self.is_quiesced() && is_connected,
                ..view.vote_rejection()
            })
        })
    }

    /// Installs a snapshot from a leader that can no longer send all missing entries. The missing
    /// data is first copied from the leader. If the copy is interrupted, it resumes when the leader
    /// sends the snapshot again.
    fn receive_snapshot(
        &self,
        request: SnapshotRequest,
    ) -> BoxFuture<'_, Result<SnapshotResponse, AppendError>> {
        Box::pin(async move {
            let (vote, mut snapshot) = request.into_raft().map_err(|error| self.invalid(error))?;
            self.inner().handle.on_leader_message();
            if let Some(log) = &snapshot.snapshot.log {
                let leader = NodeId::new(vote.leader_id().voted_for);
                self.copy_from(leader, log).await?;
            }
            // Lost voters would make the supervisor restart Raft in the middle of the installation.
            let members = snapshot.meta.last_membership;
            snapshot.meta.last_membership = self.inner().replica.force_stored(members);
            let raft = self.instance_for(Caller::Replica).await?.raft;
            let answer = raft.install_full_snapshot(vote, snapshot).await;
            answer.map(SnapshotResponse::from_raft).map_err(failed)
        })
    }

    /// Handles a leader's request that this replica takes over the leadership.
    async fn receive_transfer(
        &self,
        request: TransferRequest,
    ) -> Result<TransferResponse, AppendError> {
        self.inner().handle.wake();
        let is_target = request.to == self.inner().replica.node;
        if is_target && self.inner().node_replicas.status().is_draining() {
            return Err(failed("its node is shutting down"));
        }
        if !self.log().may_vote() {
            return Err(failed(
                "it restarted without its files and has not caught up enough to lead",
            ));
        }
        let raft = self.instance_for(Caller::Replica).await?.raft;
        let answer = raft.handle_transfer_leader(request.into_raft()).await;
        answer.map(TransferResponse::from_raft).map_err(failed)
    }

    /// Handles a leader's request to quiesce.
    pub(crate) fn receive_quiesce(
        &self,
        request: QuiesceRequest,
    ) -> Result<QuiesceResponse, AppendError> {
        self.view()?;
        Ok(self.inner().handle.handle_quiesce_request(request))
    }
}
