//! The number of replicas that a partition should have, and who decides it.

use quipu_model::PartitionKey;
use quipu_proto::internal::v1::{ReplicaChoice, ReplicasChosen};

use super::{ImageError, MetadataImage, Topic, topic_id};
use crate::{Assignment, features::REPLICA_CHOICE_LEVEL};

/// The fewest replicas that survive a failure. It is the default for topics.
pub(crate) const SAFE_REPLICAS: usize = 3;

/// Why a partition survives no failure although the cluster has the nodes for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortage {
    /// The cluster adds the missing replicas as soon as it can.
    Growing,
    /// An older release has created the topic, and has not stored whether its owner chose so few.
    Unconfirmed,
}

impl MetadataImage {
    /// Returns the number of replicas that a partition should have. If nobody has chosen it, it
    /// grows with the cluster. It never shrinks by itself.
    pub(crate) fn wanted_replicas(&self, key: PartitionKey, assignment: &Assignment) -> usize {
        let topic = self.topic_by_id(key.topic);
        let followed = match topic.filter(|it| !assignment.is_pinned && !it.is_hidden()) {
            Some(it) if it.name.is_internal() => SAFE_REPLICAS,
            Some(it) if it.replica_choice == ReplicaChoice::Cluster => self.full_replicas(),
            _ => 0,
        };
        match followed > assignment.replication_factor && followed <= self.working_nodes() {
            true => followed,
            false => assignment.replication_factor,
        }
    }

    /// Returns `None` if a partition has enough replicas, cannot get more, or should have few.
    pub fn shortage(&self, topic: &Topic, key: PartitionKey) -> Option<Shortage> {
        let assignment = self.assignment(key)?;
        let count = assignment.replicas.len();
        if count >= SAFE_REPLICAS || topic.is_hidden() || self.working_nodes() < SAFE_REPLICAS {
            return None;
        }
        if count < self.wanted_replicas(key, assignment) {
            return Some(Shortage::Growing);
        }
        // During an upgrade, no confirmation could be stored, and the restarts wait for health.
        let is_unconfirmed = topic.replica_choice == ReplicaChoice::Unknown
            && !topic.name.is_internal()
            && !assignment.is_pinned
            && count < self.full_replicas()
            && self.supports(REPLICA_CHOICE_LEVEL);
        is_unconfirmed.then_some(Shortage::Unconfirmed)
    }

    /// Returns the form of a choice that all nodes can store.
    pub(crate) fn storable_choice(&self, choice: ReplicaChoice) -> i32 {
        match self.supports(REPLICA_CHOICE_LEVEL) {
            true => choice.into(),
            false => ReplicaChoice::Unknown.into(),
        }
    }

    /// Returns the default number of replicas in a cluster with enough nodes.
    fn full_replicas(&self) -> usize {
        let configured = self.cluster_config.replication_factor;
        configured.map_or(SAFE_REPLICAS, |it| it as usize)
    }

    fn working_nodes(&self) -> usize {
        self.nodes.keys().filter(|it| self.takes_work(**it)).count()
    }

    pub(super) fn choose_replicas(&mut self, chosen: &ReplicasChosen) -> Result<(), ImageError> {
        let id = topic_id(&chosen.topic_id, "ReplicasChosen")?;
        let old = self.topics.get(&id).ok_or(ImageError::NoSuchTopic { id })?;
        self.put(Topic {
            replica_choice: ReplicaChoice::Owner,
            ..Topic::clone(old)
        });
        Ok(())
    }
}
