//! Starts the Raft instance of a replica.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::{future::BoxFuture, poll};
use openraft::{
    EmptyNode, StorageHelper,
    errors::{InitializeError, RaftError},
};
use quipu_model::NodeId;
use tokio::{
    task::unconstrained,
    time::{Instant, sleep},
};

use crate::{
    config::config,
    instance::raft_handle::{Raft, RaftHandle},
    log::{log_store::LogStore, replica::Replica, state_machine::StateMachine},
    metrics::Metrics,
    network::{Network, Peers},
    node::{completions::Completions, node_status::NodeStatus},
    protocol::type_config::Membership,
    runtime::Clock,
};

/// The delay between the attempts of two successive initial voters to form the group. It is longer
/// than an election normally takes. The replica that forms the group also campaigns. If all did so
/// at once, each would vote for itself.
const BOOTSTRAP_INTERVAL: Duration = Duration::from_millis(150);
/// The time that a preferred leader has to start its replica, unless its node is lost. Any other
/// leader would hand the leadership over a few seconds later, when clients have begun to write.
const PREFERRED_PATIENCE: Duration = Duration::from_secs(2);

/// A Raft instance that was started.
pub(crate) struct StartedRaft {
    pub(crate) raft_handle: RaftHandle,
    /// Whether the replica restarts as one of several voters, and so has to find its leader or
    /// campaign.
    pub(crate) must_campaign: bool,
}

/// Starts the Raft instance of a replica, initially and after a failure.
#[derive(Debug)]
pub(crate) struct ReplicaFactory {
    pub(crate) network: Arc<Network>,
    /// The initial voters that should form the group rather than this one.
    pub(crate) preferred: Box<[NodeId]>,
    pub(crate) node_status: Arc<NodeStatus>,
    pub(crate) completions: Arc<Completions>,
    pub(crate) metrics: Arc<Metrics>,
}

impl ReplicaFactory {
    fn new_raft<'a>(
        &self,
        replica: &'a Arc<Replica>,
        membership: &Membership,
    ) -> BoxFuture<'a, Result<RaftHandle, String>> {
        let (network, clock) = (Arc::clone(&self.network), Clock::new());
        let log_store = LogStore::new(Arc::clone(replica), membership);
        let log_store = log_store.connected_to(
            Arc::clone(&network.timing),
            Arc::clone(&self.completions),
            self.metrics.appends.clone(),
            Arc::clone(&clock),
        );
        let peers = Peers {
            network,
            clock: Arc::clone(&clock),
        };
        Box::pin(async move {
            let config = config().map_err(|e| e.to_string())?;
            let state_machine = StateMachine::new(Arc::clone(replica));
            let starting = Raft::new(replica.node.get(), config, peers, log_store, state_machine);
            let raft = Arc::clone(&clock).scope(starting).await;
            Ok(RaftHandle::new(raft.map_err(|e| e.to_string())?, clock))
        })
    }

    pub(crate) fn start<'a>(
        &'a self,
        replica: &'a Arc<Replica>,
    ) -> BoxFuture<'a, Result<StartedRaft, String>> {
        Box::pin(async move {
            replica.store_first_entry(&self.network).await?;
            let membership = prepare(replica).await?;
            let own = replica.node.get();
            let is_bootstrapped = membership.voter_ids().next().is_some();
            let must_bootstrap = !is_bootstrapped && !self.network.initial_voters.is_empty();
            let voters: Vec<u64> = if is_bootstrapped {
                membership.voter_ids().collect()
            } else {
                self.network
                    .initial_voters
                    .iter()
                    .map(|it| it.get())
                    .collect()
            };
            let alone = voters == [own];
            let may_vote = replica.log.may_vote();
            let has_other_voters = !alone && voters.contains(&own) && may_vote;
            let raft_handle = self.new_raft(replica, &membership).await?;
            let raft = &raft_handle.raft;
            if is_bootstrapped && alone && may_vote {
                let electing = raft.trigger().elect(false).await;
                electing.map_err(|e| e.to_string())?;
            }
            if must_bootstrap {
                let (raft, network) = (Raft::clone(raft), Arc::clone(&self.network));
                let view = raft_handle.view.clone();
                let (preferred, status) = (self.preferred.clone(), Arc::clone(&self.node_status));
                let mut forming = Box::pin(async move {
                    let has_candidate = || view.vote().leader_id().term > 0;
                    let deadline = Instant::now() + PREFERRED_PATIENCE;
                    while Instant::now() < deadline
                        && !has_candidate()
                        && !preferred.iter().all(|node| status.is_lost(*node))
                    {
                        sleep(BOOTSTRAP_INTERVAL).await;
                    }
                    if !preferred.is_empty() {
                        sleep(BOOTSTRAP_INTERVAL * preferred.len() as u32).await;
                    }
                    // A preferred leader that is late can have formed the group long ago.
                    let must_ask = !preferred.is_empty() || network.first_election.is_copy();
                    while must_ask
                        && matches!(raft.is_initialized().await, Ok(false))
                        && !network.is_unformed(NodeId::new(own)).await
                    {
                        sleep(BOOTSTRAP_INTERVAL).await;
                    }
                    bootstrap(&raft, &network.initial_voters).await;
                });
                // The preferred leader asks before any other request can. It does not wait for the
                // sync, because a node may have thousands of replicas to start.
                if poll!(unconstrained(&mut forming)).is_pending() {
                    tokio::spawn(forming);
                }
            }
            Ok(StartedRaft {
                raft_handle,
                must_campaign: is_bootstrapped && has_other_voters,
            })
        })
    }
}

/// Forms the group with its initial voters and campaigns.
async fn bootstrap(raft: &Raft, initial_voters: &[NodeId]) {
    let nodes = initial_voters.iter().map(|it| (it.get(), EmptyNode {}));
    match raft.initialize(BTreeMap::from_iter(nodes)).await {
        // Another replica may have formed the group in the meantime.
        Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
        // The replica was shut down, or it failed and its supervisor restarts it.
        Err(RaftError::Fatal(_)) => {}
        Err(error) => tracing::error!(?initial_voters, %error, "could not form a Raft group"),
    }
}

/// Prepares the log for an instance, and returns its newest membership.
async fn prepare(replica: &Arc<Replica>) -> Result<Membership, String> {
    replica.prepare_restart().await?;
    // The log store is only used for reading here, so it does not need the voters.
    let no_members = Membership::default();
    let mut log_store = LogStore::new(Arc::clone(replica), &no_members);
    let mut state_machine = StateMachine::new(Arc::clone(replica));
    let mut helper = StorageHelper::new(&mut log_store, &mut state_machine);
    let state = helper.get_membership().await.map_err(|e| e.to_string())?;
    Ok(state.effective().membership().clone())
}
