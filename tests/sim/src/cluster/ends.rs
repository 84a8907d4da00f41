//! Crashes and stops nodes.

use std::{sync::Arc, time::Duration};

use futures::{
    FutureExt,
    future::{BoxFuture, join_all},
};
use quipu_broker::NodeFailure;
use quipu_model::NodeId;
use quipu_storage::io::FaultyDisk;
use tokio::sync::Notify;

use super::{Cluster, CrashKind, NodeStatus, RunningNode};
use crate::{blocking::may_block, invariants::violated, trace::note, transactions};

/// The maximum time for which a stopping node waits for its leadership transfers.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

impl Cluster {
    /// Waits until a node's disk loses power or fails. Then crashes the node and restarts it.
    pub(super) fn watch(self, node: NodeId, up: RunningNode) -> BoxFuture<'static, ()> {
        async move { self.watch_until_crash(node, up).await }.boxed()
    }

    async fn watch_until_crash(&self, node: NodeId, up: RunningNode) {
        let failed = Arc::new(Notify::new());
        let notify = Arc::clone(&failed);
        up.store.on_failure(Box::new(move |_| notify.notify_one()));
        let disk = up.disk.clone();
        let broker = up.broker.clone();
        let broker_failed = async { Some(broker?.failed().await) };
        drop(up);
        let kind = tokio::select! {
            biased;
            () = disk.power_lost() => CrashKind::PowerLoss,
            () = failed.notified() => CrashKind::Kill,
            Some(failure) = broker_failed => {
                note!(self.trace, "node {node} fails: {failure}");
                if let NodeFailure::Task(task) = failure
                    && self.up(node).is_some_and(|up| up.disk.is_same_boot(&disk) && up.store.failure().is_none())
                {
                    self.invariants.note(violated("panic", task.to_string()));
                }
                CrashKind::Kill
            }
        };
        let ours = self.up(node).is_some_and(|up| up.disk.is_same_boot(&disk));
        if ours {
            let down = Duration::from_millis(100 + self.random_u64() % 5000);
            self.crash_and_restart(node, kind, down).await;
        }
    }

    /// Crashes a node and restarts it after `down`.
    pub(crate) async fn crash_and_restart(&self, node: NodeId, kind: CrashKind, down: Duration) {
        self.crash(node, kind);
        tokio::time::sleep(down).await;
        self.start(node).await;
    }

    /// Crashes a node.
    pub(crate) fn crash(&self, node: NodeId, kind: CrashKind) {
        let Some(up) = self.take(node) else { return };
        note!(self.trace, "node {node} ends: {kind:?}");
        let left = match kind {
            CrashKind::PowerLoss => up.disk.lose_power(),
            CrashKind::Kill => up.disk.kill(),
        };
        self.leave(node, left);
        // Remaining tasks of the node can neither write to its disk nor send messages.
        tokio::spawn(async move {
            if let Some(broker) = &up.broker {
                broker.stop().await;
            }
            for partition in up.replicas() {
                partition.shutdown().await;
            }
            drop(up.store);
        });
    }

    /// Crashes a node, which stays down until [`Self::switch_on`].
    pub(crate) fn switch_off(&self, node: NodeId) {
        self.switched_off.lock().insert(node);
        self.crash(node, CrashKind::PowerLoss);
    }

    /// Allows a node to start.
    pub(crate) fn switch_on(&self, node: NodeId) {
        self.switched_off.lock().remove(&node);
    }

    /// Crashes a node, and gives it an empty disk.
    pub(crate) fn erase(&self, node: NodeId) {
        self.crash(node, CrashKind::PowerLoss);
        self.leave(node, FaultyDisk::new(self.random_u64()));
    }

    /// Shuts a node down cleanly. Returns whether it was running and closed its store without an
    /// error.
    pub(crate) async fn stop(&self, node: NodeId) -> bool {
        let Some(up) = self.take(node) else {
            return false;
        };
        note!(self.trace, "node {node} stops");
        let mut left = Ok(());
        if let Some(broker) = &up.broker {
            left = broker.parts.leave(TRANSFER_TIMEOUT).await;
            broker.stop().await;
        }
        let replicas = up.replicas();
        let leading = replicas.iter().filter(|replica| replica.is_leader());
        join_all(leading.map(|replica| replica.step_down(TRANSFER_TIMEOUT))).await;
        for partition in replicas {
            partition.shutdown().await;
        }
        let closed = left.and(may_block(|| up.store.close()));
        if let Err(failure) = &closed {
            note!(self.trace, "node {node} stops with an error: {failure}");
        }
        self.leave(node, up.disk.kill());
        closed.is_ok()
    }

    /// Removes a running node from the cluster state. Only the caller that gets the node may end
    /// it.
    fn take(&self, node: NodeId) -> Option<RunningNode> {
        let mut states = self.states.lock();
        let state = states.get_mut(&node)?;
        match std::mem::replace(&mut state.status, NodeStatus::Starting) {
            NodeStatus::Running(up) => {
                up.groups.lock().take();
                up.queues.lock().take();
                *up.transactions.lock() = transactions::Coordinators::default();
                Some(*up)
            }
            other => {
                state.status = other;
                None
            }
        }
    }

    fn leave(&self, node: NodeId, left: FaultyDisk) {
        self.network.leave(node);
        if let Some(state) = self.states.lock().get_mut(&node) {
            (state.faulty_disk, state.status) = (left, NodeStatus::Down);
        }
    }
}
