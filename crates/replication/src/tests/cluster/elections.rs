//! Tests of a node with many groups after a restart.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures::future::join_all;
use quipu_model::{NodeId, PartitionId, PartitionKey, TopicConfig};
use quipu_storage::{Store, io::FaultyDisk};

use super::{
    super::{TEST_TIMEOUT, key, open_damaged, plain_batch},
    PacedThreads, TestNetwork, TestTransport, node, wait_for_leadership,
};
use crate::{Acks, Partition, Replicator, StartMode};

const GROUPS: u32 = 20;
const MAX_ELECTIONS: usize = 4;

/// A node with a replica of every group.
struct BusyNode {
    disk: Arc<FaultyDisk>,
    store: Arc<Store>,
    partitions: Vec<Partition>,
}

impl BusyNode {
    async fn start(id: NodeId, disk: Arc<FaultyDisk>, network: &Arc<TestNetwork>) -> Self {
        let (store, report) = open_damaged(disk.clone(), PacedThreads::new());
        assert!(report.damaged.is_empty(), "{:?}", report.damaged);
        let transport = TestTransport {
            from: id,
            network: Arc::clone(network),
        };
        let replicator = Replicator::new(id, Arc::clone(&store), Arc::new(transport))
            .max_concurrent_elections(MAX_ELECTIONS);
        let mut partitions = Vec::new();
        for number in 0..GROUPS {
            let key = PartitionKey {
                partition: PartitionId::new(number),
                ..key()
            };
            // The first one is the preferred leader.
            let mut voters = [1, 2, 3].map(node);
            voters.rotate_left(number as usize % 3);
            let mode = StartMode::Bootstrap(&voters);
            let starting = replicator.start(key, mode, TopicConfig::default());
            let partition = starting.await.unwrap();
            network
                .partitions
                .lock()
                .insert((id, key), partition.clone());
            partitions.push(partition);
        }
        Self {
            disk,
            store,
            partitions,
        }
    }

    /// Returns the number of replicas that may campaign for their first leader. On a busy machine,
    /// one that has won can lose its leadership again.
    fn electing(&self) -> usize {
        let electing = |partition: &&Partition| {
            let inner = partition.inner();
            let is_first = !inner.network.first_election.is_over();
            is_first && !partition.is_quiesced() && inner.handle.lacks_leader()
        };
        self.partitions.iter().filter(electing).count()
    }

    async fn stop(&self) {
        join_all(self.partitions.iter().map(Partition::shutdown)).await;
        self.store.close().unwrap();
    }
}

async fn wait_until_led(nodes: &[BusyNode]) {
    for partition in nodes.iter().flat_map(|node| &node.partitions) {
        wait_for_leadership(partition, |now| now.leader.is_some()).await;
    }
}

/// Appends a batch to every group, and retries until it is acknowledged.
async fn append_to_all(nodes: &[BusyNode]) {
    for group in 0..GROUPS as usize {
        let replicas = || nodes.iter().map(|node| &node.partitions[group]);
        let mut appended = false;
        while !appended {
            for partition in replicas() {
                let appending = partition.append(plain_batch(1), Acks::All, TEST_TIMEOUT);
                appended |= appending.await.is_ok();
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn groups_elect_leaders_in_turns_after_all_nodes_restarted() {
    let network = Arc::default();
    let mut nodes = Vec::new();
    for id in [1, 2, 3].map(node) {
        let disk = Arc::new(FaultyDisk::new(id.get()));
        nodes.push(BusyNode::start(id, disk, &network).await);
    }
    wait_until_led(&nodes).await;
    append_to_all(&nodes).await;
    // A replica that loses all of its entries starts as a new one, which needs no turn.
    for partition in nodes.iter().flat_map(|node| &node.partitions) {
        let mut committed = partition.high_watermark();
        committed.wait_for(|it| it.get() > 0).await.unwrap();
        partition.inner().replica.flush().await.unwrap();
    }

    let mut restarted = Vec::new();
    for (id, before) in [1, 2, 3].map(node).into_iter().zip(&nodes) {
        let disk = Arc::new(before.disk.fork(id.get()));
        disk.crash();
        before.stop().await;
        restarted.push((id, disk));
    }
    nodes.clear();
    for (id, disk) in restarted {
        nodes.push(BusyNode::start(id, disk, &network).await);
    }
    let watching = async {
        loop {
            for node in &nodes {
                let electing = node.electing();
                assert!(electing <= MAX_ELECTIONS, "{electing} groups elect at once");
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        () = watching => {}
        () = wait_until_led(&nodes) => {}
    }
    append_to_all(&nodes).await;
    for node in &nodes {
        node.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_preferred_leader_wins_the_first_election_in_any_order_of_starts() {
    let voters = [1, 2, 3].map(super::node);
    for order in [[0, 1, 2], [1, 2, 0]] {
        let mut cluster = super::Cluster::with_voters(&[]).await;
        for index in order {
            let mode = crate::StartMode::Bootstrap(&voters);
            cluster.add(voters[index], mode).await;
            tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        }
        assert_eq!(cluster.leader().await.0, voters[0], "{order:?}");
        cluster.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_group_elects_a_leader_if_its_first_candidate_is_lost_before_its_first_append() {
    let mut cluster = super::Cluster::with_voters(&[]).await;
    cluster.network.drops_appends.store(true, Relaxed);
    cluster.bootstrap(&[1, 2, 3]).await;
    let has_voted = |id| cluster.partition(node(id)).log().vote().is_some();
    while !(has_voted(2) && has_voted(3)) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    cluster.cut_off(node(1));
    cluster.network.drops_appends.store(false, Relaxed);

    let filling = tokio::time::timeout(TEST_TIMEOUT, cluster.fill(0, 4));
    filling.await.expect("no other replica leads");
    cluster.heal();
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 4).await;
    cluster.stop().await;
}
