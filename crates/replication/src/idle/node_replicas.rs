//! The replicas on this node, with their tasks, jobs and agendas.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use parking_lot::{Mutex, Once};
use quipu_model::PartitionKey;
use quipu_runtime::{Agenda, Jobs, Sleepers, TaskOwner};

use crate::{
    idle::{quiescence::ReplicaHandle, rest::Crowding},
    node::{checkpoints::SleepCheckpoints, load::Level, node_status::NodeStatus, timing::Timing},
};

/// The replicas on this node, each represented by its [`ReplicaHandle`].
#[derive(Debug, Default)]
pub(crate) struct NodeReplicas {
    all: Mutex<HashMap<PartitionKey, Weak<ReplicaHandle>>>,
    status: Arc<NodeStatus>,
    measuring: Once,
    pub(crate) tasks: TaskOwner,
    pub(crate) jobs: Jobs,
    pub(crate) checkpoints: SleepCheckpoints,
}

impl NodeReplicas {
    pub(crate) fn status(&self) -> &Arc<NodeStatus> {
        &self.status
    }

    /// Starts the task that measures the delays of this node, unless it runs.
    pub(crate) fn start_measuring(&self) {
        self.measuring.call_once(|| {
            let measuring = Timing::measure(Arc::downgrade(&self.status.timing));
            self.tasks.spawn("measuring of delays", Box::pin(measuring));
        });
    }

    /// Returns whether the memory lacks room for an instance of each replica and of one more.
    pub(crate) fn exceed_memory(&self) -> bool {
        self.lack_room_for(self.all.lock().len() + 1)
    }

    pub(crate) fn lack_room_for(&self, instances: usize) -> bool {
        self.status.load.instances.level_of(instances) >= Level::Crowded
    }

    pub(crate) fn add(&self, replica: &Arc<ReplicaHandle>) {
        let key = replica.key();
        self.all.lock().insert(key, Arc::downgrade(replica));
        self.status.agendas.stir(key);
    }

    /// Returns an agenda whose first round has all replicas.
    pub(crate) fn agenda(self: &Arc<Self>) -> Agenda {
        let agenda = self.status.agendas.add(Arc::clone(self) as _);
        self.all.lock().keys().for_each(|key| agenda.keep(*key));
        agenda
    }

    pub(crate) fn remove(&self, replica: &Arc<ReplicaHandle>) {
        let mut all = self.all.lock();
        let key = replica.key();
        // The replica may have been replaced by a new one in the meantime.
        if all
            .get(&key)
            .is_some_and(|known| known.as_ptr() == Arc::as_ptr(replica))
        {
            all.remove(&key);
            self.status.agendas.remove(key);
        }
    }

    /// Prevents the replicas of this node from becoming leaders.
    pub(crate) fn drain(&self) {
        self.status.drain();
        for replica in self.replicas() {
            replica.update_ticks();
        }
    }

    /// Returns all replicas that were not shut down.
    pub(crate) fn replicas(&self) -> Vec<Arc<ReplicaHandle>> {
        let all = self.all.lock();
        all.values().filter_map(Weak::upgrade).collect()
    }

    pub(crate) fn crowding(&self) -> Crowding {
        Crowding {
            awake: self.status.load.awake.level(),
            instances: self.status.load.instances.level(),
            lacks_memory: self.exceed_memory(),
        }
    }
}

impl Sleepers for NodeReplicas {
    fn is_asleep(&self, key: PartitionKey) -> Option<bool> {
        let replica = self.all.lock().get(&key)?.upgrade()?;
        Some(replica.lifecycle().is_asleep())
    }
}
