//! Tests of replicas that start asleep, and compare their logs with those of their group.

use std::sync::Arc;

use quipu_model::{NodeId, Offset};
use quipu_storage::io::FaultyDisk;

use super::{Cluster, node, sleep::until};
use crate::{Partition, StartMode};

impl Cluster {
    /// Returns the disk of a node after a checkpoint.
    fn copy_of(&self, id: NodeId) -> Arc<FaultyDisk> {
        self.members[&id].store.checkpoint().unwrap();
        let disk = Arc::new(self.members[&id].disk.fork(id.get()));
        disk.crash();
        disk
    }

    async fn stop_silently(&mut self, id: NodeId) {
        self.cut_off(id);
        let member = self.members.remove(&id).unwrap();
        member.replicator.drain();
        member.partition.shutdown().await;
        member.store.close().unwrap();
    }

    async fn start_asleep(&mut self, id: NodeId, disk: Arc<FaultyDisk>) -> Partition {
        self.max_instances = 0;
        self.heal();
        self.run(id, disk, StartMode::Bootstrap(&[1, 2, 3].map(node)))
            .await
    }

    fn sleeps(&self, nodes: [NodeId; 2]) -> [Option<u64>; 2] {
        nodes.map(|it| self.partition(it).sleep_number())
    }

    /// Returns the leader and the followers. Unlike [`Cluster::leader`], it wakes no follower.
    async fn sleeping_roles(&self) -> (NodeId, [NodeId; 2]) {
        until(|| self.members.values().all(|it| it.partition.is_asleep())).await;
        let leader = self.members.iter().find(|it| it.1.partition.is_leader());
        let leader = *leader.unwrap().0;
        (leader, [0, 1].map(|it| node((leader.get() + it) % 3 + 1)))
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_nobody_has_replaced_sleeps_on_and_writes_in_a_new_epoch() {
    let mut cluster = Cluster::drowsy(&[1, 2, 3]).await;
    let (id, others) = cluster.sleeping_roles().await;
    let (before, sleeps) = (cluster.partition(id).leader(), cluster.sleeps(others));
    let disk = cluster.copy_of(id);
    cluster.stop_silently(id).await;
    let returned = cluster.start_asleep(id, disk).await;
    until(|| returned.is_verified()).await;
    assert_eq!(returned.leader(), before);
    assert_eq!(
        returned.confirmed_high_watermark().await.unwrap(),
        Offset::new(10)
    );
    assert!(returned.is_asleep() && cluster.sleeps(others) == sleeps);

    cluster.fill(10, 12).await;
    assert!(returned.last_term().leader_epoch() > before.1);
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 12).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_sleeping_successor_catches_the_former_leader_up() {
    let mut cluster = Cluster::drowsy(&[1, 2, 3]).await;
    let (id, others) = cluster.sleeping_roles().await;
    let disk = cluster.copy_of(id);
    cluster.stop_silently(id).await;
    others
        .iter()
        .for_each(|it| cluster.members[it].replicator.node_lost(id));
    until(|| others.iter().any(|it| cluster.partition(*it).is_leader())).await;
    let (successor, _) = cluster.sleeping_roles().await;
    let (successor, sleeps) = (cluster.partition(successor).clone(), cluster.sleeps(others));

    let returned = cluster.start_asleep(id, disk).await;
    until(|| successor.progress().iter().all(|it| it.matched == it.last)).await;
    assert!(returned.is_verified());
    assert_eq!(returned.leader(), successor.leader());
    assert_eq!(cluster.sleeps(others), sleeps);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_old_copy_of_a_leader_does_not_lead_with_a_follower_that_is_as_old() {
    let mut cluster = Cluster::drowsy(&[1, 2, 3]).await;
    let (id, [behind, _]) = cluster.sleeping_roles().await;
    let (old_copy, disk) = (cluster.copy_of(id), cluster.copy_of(behind));
    cluster.stop_silently(behind).await;
    cluster.fill(10, 14).await;
    cluster.stop_silently(id).await;
    cluster.start_asleep(behind, disk).await;
    let returned = cluster.start_asleep(id, old_copy).await;
    until(|| returned.is_verified()).await;
    assert!(!returned.is_leader() || returned.end_offset() == Offset::new(14));
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 14).await;
    cluster.stop().await;
}
