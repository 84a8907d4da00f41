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

use futures::future::join_all;
use quipu_metadata::{METADATA_KEY, read_addresses};
use quipu_model::NodeId;
use quipu_node::Node;
use quipu_proto::peer::v1::{
    ListMembersRequest, ListMembersResponse, controller_client::ControllerClient,
};
use quipu_replication::{Agenda, blocking};
use quipu_storage::Stores;
use tokio::time::{Instant, sleep, timeout_at};

use super::links::{Links, set_peers};

/// A link needs up to three seconds to connect and to exchange hellos.
const ROUND_INTERVAL: Duration = Duration::from_secs(3);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

type Addresses = HashMap<NodeId, String>;

#[derive(Debug)]
pub(crate) struct Discovery {
    pub(crate) node: Arc<Node>,
    pub(crate) stores: Stores,
    pub(crate) links: Arc<dyn Links>,
    pub(crate) seeds: Vec<String>,
    pub(crate) agenda: Agenda,
}

impl Discovery {
    /// Runs until the node stops.
    pub(crate) async fn run(self) {
        let (node, addresses) = (&self.node, &self.node.node_addresses);
        let mut learned = self.unapplied().await;
        addresses.set_learned(learned.clone());
        loop {
            set_peers(node, &*self.links);
            sleep(ROUND_INTERVAL).await;
            self.wake_unknown_leaders().await;
            let is_registered = *node.ready.borrow();
            let has_controller = is_registered && node.lost_metadata_quorum().is_none();
            if has_controller {
                learned.clear();
            }
            learned.extend(self.unapplied().await);
            if !has_controller {
                self.ask_others(&mut learned).await;
            }
            addresses.set_learned(learned.clone());
            addresses.try_other_addresses(has_controller);
        }
    }

    async fn wake_unknown_leaders(&self) {
        let due = self.agenda.next_round(self.node.now());
        let (topics, mut waking) = (self.node.table.snapshot(), Vec::new());
        for (_, replica) in topics.replicas(due).filter(|it| !it.1.is_verified()) {
            self.agenda.keep(replica.key());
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

    async fn ask_others(&self, learned: &mut Addresses) {
        let known = self.node.node_addresses.others().into_values();
        let all: BTreeSet<_> = known.chain(self.seeds.iter().cloned()).collect();
        let answers = join_all(all.iter().map(|address| self.ask(address))).await;
        for (address, answer) in all.into_iter().zip(answers) {
            let Some(answer) = answer else { continue };
            for (other, address) in answer.others {
                learned.entry(NodeId::new(other)).or_insert(address);
            }
            // A new address would close a link that works.
            let node = NodeId::new(answer.node_id);
            if !self.node.node_addresses.is_reachable(node) {
                learned.insert(node, address);
            }
        }
    }

    async fn ask(&self, address: &str) -> Option<ListMembersResponse> {
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        let channel = self.node.peers.dialer.dial(address, deadline).await.ok()?;
        let mut client = ControllerClient::new(channel);
        let answer = timeout_at(deadline, client.list_members(ListMembersRequest {})).await;
        let answer = answer.ok()?.ok()?.into_inner();
        let own = self.node.metadata.image().cluster_id;
        let is_other = own.is_some_and(|own| answer.cluster_id[..] != own.as_bytes()[..]);
        (answer.cluster_id.is_empty() || !is_other).then_some(answer)
    }
}
