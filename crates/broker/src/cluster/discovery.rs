//! Finds the members that the image of this node does not have, or has with an old address.
//!
//! Raft uses a membership as soon as it is in the log, but the image has only committed records,
//! and a commit needs those members. A node registers before it becomes a member, so the unapplied
//! end of the log has their addresses. Other nodes know the rest.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use futures::future::{join, join_all};
use quipu_metadata::{METADATA_KEY, read_addresses};
use quipu_model::NodeId;
use quipu_node::Node;
use quipu_replication::blocking;
use quipu_runtime::Agenda;
use quipu_storage::Stores;
use quipu_transport::peer::PeerLinks;
use tokio::time::sleep;

use super::{
    NodeHost,
    inquiry::{ANSWER_TIMEOUT, Answer, ask_all},
    links::set_peers,
};

const ROUND_INTERVAL: Duration = Duration::from_secs(3);
/// The interval while the node has no controller.
pub(super) const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

type Addresses = HashMap<NodeId, String>;

#[derive(Debug)]
pub(crate) struct Discovery {
    pub(crate) node: Arc<Node>,
    pub(crate) host: Arc<NodeHost>,
    pub(crate) stores: Stores,
    pub(crate) links: Arc<PeerLinks>,
    pub(crate) seeds: Vec<String>,
}

impl Discovery {
    /// Runs until the node stops.
    pub(crate) async fn run(self, agenda: Agenda) {
        let waking = async {
            loop {
                sleep(ROUND_INTERVAL).await;
                self.wake_unknown_leaders(&agenda).await;
            }
        };
        let ((), ()) = join(self.follow_addresses(), waking).await;
    }

    async fn follow_addresses(&self) {
        let (node, addresses) = (&self.node, &self.node.node_addresses);
        let mut learned = addresses.learned();
        loop {
            let is_registered = *node.ready.borrow();
            let has_controller = is_registered && node.lost_metadata_quorum().is_none();
            if has_controller {
                learned.clear();
                addresses.end_broken_detours();
            }
            learned.extend(self.unapplied().await);
            addresses.set_learned(learned.clone());
            set_peers(node, &self.links);
            if has_controller {
                sleep(ROUND_INTERVAL).await;
            } else {
                self.search(&mut learned).await;
                sleep(SEARCH_INTERVAL).await;
            }
        }
    }

    async fn wake_unknown_leaders(&self, agenda: &Agenda) {
        let due = agenda.next_round(self.node.now());
        let (topics, mut waking) = (self.node.table.snapshot(), Vec::new());
        for (_, replica) in topics.replicas(due).filter(|it| !it.1.is_verified()) {
            agenda.keep(replica.key());
            if let Some((leader, _)) = self.node.leaders.leader(replica.key()) {
                waking.push(replica.wake_unknown_leader(leader));
            }
        }
        join_all(waking).await;
    }

    /// A log that cannot be read yields no address. The replay reports its fault.
    async fn unapplied(&self) -> Addresses {
        let applied = *self.node.metadata.applied().borrow();
        let log = self.stores.partition(METADATA_KEY);
        let Some(log) = log.filter(|it| it.state().end_offset > applied) else {
            return Addresses::new();
        };
        let reading = blocking(self.stores.first(), move || {
            read_addresses(&log, applied).ok()
        });
        reading.await.ok().flatten().unwrap_or_default()
    }

    /// Asks all known addresses, and those that the answers name. Directs each link that is down
    /// to an address at which its node has answered. Returns the answers of this cluster.
    pub(super) async fn search(&self, learned: &mut Addresses) -> Vec<Answer> {
        let addresses = &self.node.node_addresses;
        let mut known = BTreeSet::from_iter(addresses.others().into_values());
        known.extend(learned.values().chain(&self.seeds).cloned());
        let mut answers = self.ask(&known).await;
        let named = answers.iter().flat_map(|it| it.others.clone());
        let named: BTreeSet<_> = named
            .filter(|it| !addresses.is_reachable(it.0))
            .map(|it| it.1)
            .collect();
        let further = &named - &known;
        answers.extend(self.ask(&further).await);

        // An empty directory can claim the id of a member.
        let usual = addresses.others();
        answers.sort_by_key(|it| {
            (
                it.cluster.is_some(),
                usual.get(&it.node) == Some(&it.address),
            )
        });
        let found: Addresses = answers
            .iter()
            .map(|it| (it.node, it.address.clone()))
            .collect();
        for (node, address) in found.iter().chain(answers.iter().flat_map(|it| &it.others)) {
            if !usual.contains_key(node) {
                learned.entry(*node).or_insert_with(|| address.clone());
            }
        }
        addresses.set_learned(learned.clone());
        addresses.take_detours(found);
        set_peers(&self.node, &self.links);
        answers
    }

    async fn ask(&self, addresses: &BTreeSet<String>) -> Vec<Answer> {
        let mut answers = ask_all(&*self.node.peers.dialer, addresses, ANSWER_TIMEOUT).await;
        let own = self.host.cluster_id();
        answers.retain(|it| own.zip(it.cluster).is_none_or(|(own, other)| own == other));
        answers
    }
}
