//! Sends the messages of Raft groups over the simulated network.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::Poll,
    time::Duration,
};

use futures::{
    FutureExt, Stream, StreamExt,
    stream::{self, AbortHandle, BoxStream},
};
use parking_lot::Mutex;
use quipu_model::{NodeId, PartitionKey};
use quipu_replication::{
    AppendError, AppendRequest, AppendResponse, AppendResponseStream, Partition, Request, Response,
    Transport, TransportError, TransportFuture, VoteRequest,
};
use tokio::time::timeout;

use crate::{
    cluster::Cluster,
    copies,
    mutants::{self, Mutant},
    network::Link,
    trace::note,
};

/// The maximum number of messages of a stream that are in transit at the same time.
const MAX_IN_FLIGHT: usize = 32;
/// The number of vote requests per thousand that are delivered twice.
const DUPLICATE_PER_MILLE: u64 = 100;
/// The maximum delay of the duplicate in milliseconds.
const MAX_DUPLICATE_DELAY_MS: u64 = 2500;

/// The transport of a node. It is valid until the node crashes.
#[derive(Clone, Debug)]
pub(crate) struct SimTransport {
    pub(crate) node: NodeId,
    pub(crate) boot: u64,
    /// Each message clones it.
    pub(crate) cluster: Arc<Cluster>,
}

impl SimTransport {
    fn link(&self, to: NodeId) -> Link {
        Link {
            network: self.cluster.network.clone(),
            from: self.node,
            boot: self.boot,
            to,
        }
    }

    /// Sends a request and waits for its response.
    fn round_trip<F>(
        &self,
        to: NodeId,
        key: PartitionKey,
        within: Duration,
        deliver: impl FnOnce(Partition) -> F + Send + 'static,
    ) -> TransportFuture<'static, Response>
    where
        F: Future<Output = Result<Response, AppendError>> + Send + 'static,
    {
        let link = self.link(to);
        let calling = {
            let link = link.clone();
            async move {
                link.transmit_request().await;
                let answer = deliver(link.reach(key)?).await;
                link.transmit_response().await;
                // Fail if the sender has crashed in the meantime.
                link.reach(key)?;
                answer.map_err(|error| link.lost(&error.to_string()))
            }
        };
        async move {
            match timeout(within, calling).await {
                Ok(answer) => answer,
                Err(_) => Err(link.lost("timed out")),
            }
        }
        .boxed()
    }

    /// Sends a vote or pre-vote request. Some requests are delivered twice.
    fn request_vote(
        &self,
        to: NodeId,
        key: PartitionKey,
        request: VoteRequest,
        within: Duration,
        is_pre_vote: bool,
    ) -> TransportFuture<'static, Response> {
        let (cluster, from, mutant) = (self.cluster.clone(), self.node, self.cluster.mutant);
        let part = key.partition;
        cluster.invariants.observe_activity(key, from);
        let deliver = move |partition: Partition| {
            let cluster = cluster.clone();
            async move {
                let trace = &cluster.trace;
                let what = if is_pre_vote { "would vote" } else { "vote" };
                let candidate = request.candidate;
                note!(
                    trace,
                    "{from}>{to} p{part} {what} {candidate:?} last {:?}",
                    request.last
                );
                let request = match is_pre_vote {
                    true => Request::PreVote(request),
                    false => Request::Vote(request),
                };
                let mut outcome = match partition.receive(request).await? {
                    Response::Vote(outcome) => outcome,
                    other => return Ok(other),
                };
                if outcome.granted {
                    cluster.invariants.observe_activity(key, to);
                }
                if !is_pre_vote && mutant == Some(Mutant::VotesTwice) {
                    outcome.granted = true;
                    outcome.vote = candidate;
                }
                note!(trace, "{to}>{from} p{part} {what} {outcome:?}");
                Ok(Response::Vote(outcome))
            }
        };
        if self.cluster.network.per_mille(DUPLICATE_PER_MILLE) {
            let (again, link) = (deliver.clone(), self.link(to));
            let later = self.cluster.network.millis(MAX_DUPLICATE_DELAY_MS);
            tokio::spawn(async move {
                tokio::time::sleep(later).await;
                link.transmit_request().await;
                if let Ok(partition) = link.reach(key) {
                    // The response to the duplicate is lost.
                    drop(again(partition).await);
                }
            });
        }
        let within = match mutant {
            Some(Mutant::DropsLateVotes) => Duration::from_millis(450),
            _ => within,
        };
        self.round_trip(to, key, within, deliver)
    }

    /// Traces and checks an append request as it arrives at the target.
    fn receive_append(&self, to: NodeId, key: PartitionKey, data: AppendRequest) -> AppendRequest {
        let part = key.partition;
        note!(
            self.cluster.trace,
            "{}>{to} p{part} append t{} prev {:?} +{} committed {:?}",
            self.node,
            data.leader.term,
            data.previous,
            data.entries.len(),
            data.committed
        );
        self.cluster.invariants.observe_leader(key, data.leader);
        let data = match self.cluster.mutant {
            Some(Mutant::AltersBatches) if to == NodeId::new(3) => mutants::alter_batches(data),
            Some(Mutant::AltersLists) if to == NodeId::new(3) => mutants::alter_lists(data),
            Some(Mutant::SkipsJointConsensus) => mutants::skip_joint_consensus(data),
            _ => data,
        };
        let last = |node| self.cluster.last_index(node, key);
        self.cluster.invariants.appended(key, &data.entries, last);
        data
    }
}

impl Transport for SimTransport {
    fn append(
        &self,
        target: NodeId,
        key: PartitionKey,
        requests: BoxStream<'static, AppendRequest>,
        within: Duration,
    ) -> TransportFuture<'_, AppendResponseStream> {
        let link = self.link(target);
        let (requests, limit) = match self.cluster.mutant {
            Some(Mutant::DropsLateHeartbeats) => mutants::limit_heartbeat(requests),
            _ => (requests, None),
        };
        let open = Arc::new(AtomicU64::new(0));
        let (transport, request_link, taken) = (self.clone(), link.clone(), Arc::clone(&open));
        let (requests, owner) = lend(requests);
        let data = requests
            .map(move |request| {
                taken.fetch_add(1, Ordering::Relaxed);
                let (transport, request_link) = (transport.clone(), request_link.clone());
                async move {
                    request_link.transmit_request().await;
                    request_link.reach(key)?;
                    Ok::<_, TransportError>(transport.receive_append(target, key, request))
                }
            })
            .buffered(MAX_IN_FLIGHT);
        // A lost message ends the stream.
        let data = data
            .take_while(|data| std::future::ready(data.is_ok()))
            .filter_map(|data| std::future::ready(data.ok()))
            .boxed();
        let (cluster, from) = (self.cluster.clone(), self.node);
        let part = key.partition;
        async move {
            // A connection attempt takes time even if it fails.
            if timeout(within, link.open()).await.is_err() {
                return Err(link.lost("no connection"));
            }
            let partition = link.reach(key)?;
            let answers = match cluster.mutant {
                Some(Mutant::AnswersBeforeFlush) => mutants::answer_before_flush(partition, data),
                Some(Mutant::ClaimsLostEntries) => mutants::claim_match(partition, data),
                _ => receive(partition, data),
            };
            let response_link = link.clone();
            let answers = answers
                .map(move |answer| {
                    let (response_link, cluster) = (response_link.clone(), cluster.clone());
                    async move {
                        if matches!(answer, Ok(AppendResponse::Matched(_))) {
                            cluster.invariants.observe_activity(key, target);
                        }
                        response_link.transmit_response().await;
                        response_link.reach(key)?;
                        note!(cluster.trace, "{target}>{from} p{part} appended {answer:?}");
                        answer.map_err(|error| response_link.lost(&error.to_string()))
                    }
                })
                .buffered(MAX_IN_FLIGHT)
                .inspect(move |_| {
                    let _lives_with_the_answers = &owner;
                })
                .boxed();
            let answers: AppendResponseStream = match limit {
                Some(limit) => answers.take_until(tokio::time::sleep(limit)).boxed(),
                None => answers,
            };
            Ok(end_when_silent(answers, open, within, link))
        }
        .boxed()
    }

    fn has_answered(&self, node: NodeId, _: Duration) -> bool {
        self.cluster.mutant != Some(Mutant::FixedTimes)
            && self.cluster.network.are_connected(self.node, node)
    }

    fn call(
        &self,
        target: NodeId,
        key: PartitionKey,
        request: Request,
        within: Duration,
    ) -> TransportFuture<'_, Response> {
        let text = match &request {
            Request::Vote(vote) => return self.request_vote(target, key, *vote, within, false),
            Request::PreVote(vote) => return self.request_vote(target, key, *vote, within, true),
            Request::InstallSnapshot(snapshot) => format!("{snapshot:?}"),
            Request::Transfer(transfer) => format!("{transfer:?}"),
            Request::Quiesce(quiesce) => format!("{quiesce:?}"),
            Request::Challenge(vote) => format!("challenges for {:?}", vote.candidate),
            Request::Compare(own) => format!("compares {:?}", own.last),
            Request::FetchSnapshot if self.cluster.mutant == Some(Mutant::SkipsRepair) => {
                return std::future::ready(Err(self.link(target).lost("no log is offered")))
                    .boxed();
            }
            Request::FetchSnapshot => "requests a snapshot".to_owned(),
            Request::Abstain(until) => format!("abstain until {until}"),
            Request::Copy(copy) => format!("{copy:?}"),
        };
        let (trace, from, part) = (self.cluster.trace.clone(), self.node, key.partition);
        note!(trace, "{from}>{target} p{part} {text}");
        let cluster = Arc::clone(&self.cluster);
        self.round_trip(target, key, within, move |partition| async move {
            let response = copies::receive(&cluster, partition, request).await?;
            if let Response::FetchSnapshot(all) = &response {
                note!(trace, "{target}>{from} p{part} sends {all:?}");
            }
            Ok(response)
        })
    }
}

/// The responses of a follower to append requests.
pub(crate) type AppendOutcomes = BoxStream<'static, Result<AppendResponse, AppendError>>;

pub(crate) fn receive(
    partition: Partition,
    data: BoxStream<'static, AppendRequest>,
) -> AppendOutcomes {
    let requests = data.filter(|request| std::future::ready(request.check_order().is_ok()));
    partition.receive_appends(requests.boxed())
}

/// Ends the requests of a call when it is dropped.
struct RequestsOwner {
    requests: Arc<Mutex<Option<BoxStream<'static, AppendRequest>>>>,
    borrower: AbortHandle,
}

impl Drop for RequestsOwner {
    fn drop(&mut self) {
        *self.requests.lock() = None;
        self.borrower.abort();
    }
}

/// Lets a task of the follower read the leader's requests. That task can outlive the call, but the
/// requests must not: see [`Transport::append`].
fn lend(
    requests: BoxStream<'static, AppendRequest>,
) -> (impl Stream<Item = AppendRequest>, RequestsOwner) {
    let requests = Arc::new(Mutex::new(Some(requests)));
    let shared = Arc::clone(&requests);
    let (lent, borrower) =
        stream::abortable(stream::poll_fn(move |cx| match &mut *shared.lock() {
            Some(requests) => requests.poll_next_unpin(cx),
            None => Poll::Ready(None),
        }));
    (lent, RequestsOwner { requests, borrower })
}

/// Ends the stream with an error if a request has no response in time.
fn end_when_silent(
    answers: AppendResponseStream,
    open: Arc<AtomicU64>,
    within: Duration,
    link: Link,
) -> AppendResponseStream {
    stream::unfold(Some((answers, true)), move |state| {
        let (open, link) = (Arc::clone(&open), link.clone());
        async move {
            let (mut answers, is_first) = state?;
            let mut waiting = false;
            loop {
                waiting |= open.load(Ordering::Relaxed) > 0;
                match timeout(within, answers.next()).await {
                    Ok(Some(answer)) => {
                        open.fetch_sub(1, Ordering::Relaxed);
                        return Some((answer, Some((answers, false))));
                    }
                    Ok(None) => return None,
                    Err(_) if waiting => return Some((Err(link.lost("no response")), None)),
                    // A stopped replica responds without taking the first request.
                    Err(_) => waiting = is_first,
                }
            }
        }
    })
    .boxed()
}
