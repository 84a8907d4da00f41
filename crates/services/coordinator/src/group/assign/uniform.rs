//! The uniform assignor: each member receives the same number of partitions, with as few moves as
//! possible.

use std::{cmp::Reverse, collections::HashMap, sync::Arc};

use quipu_model::PartitionKey;

use super::Candidate;
use crate::{group::names::MemberId, topics::TopicView};

struct Partition<'a> {
    key: PartitionKey,
    racks: &'a [Arc<str>],
    /// The index of the partition's topic in [`Balance::subscribers`].
    topic: usize,
    /// The index of the assigned member in `candidates`.
    at: Option<usize>,
    /// Whether the member already owned the partition.
    kept: bool,
}

struct Balance<'a> {
    candidates: &'a [Candidate<'a>],
    /// For each topic, the indexes of the candidates that subscribe to it.
    subscribers: Vec<Vec<usize>>,
    /// The number of partitions of each candidate.
    load: Vec<usize>,
    by_rack: bool,
}

/// Returns each partition with the index of its new owner in `candidates`.
pub(super) fn assign(
    candidates: &[Candidate<'_>],
    topics: &[&TopicView],
    owner: impl Fn(PartitionKey) -> Option<MemberId>,
    by_rack: bool,
) -> Vec<(PartitionKey, usize)> {
    let subscribers = topics.iter().map(|topic| {
        let subscribers = 0..candidates.len();
        subscribers
            .filter(|at| candidates[*at].subscribed.contains(&topic.id))
            .collect()
    });
    let mut balance = Balance {
        candidates,
        subscribers: subscribers.collect(),
        load: vec![0; candidates.len()],
        by_rack,
    };
    let mut partitions: Vec<_> = topics
        .iter()
        .enumerate()
        .flat_map(|(at, topic)| {
            let partitions = topic.partitions().zip(&topic.racks);
            partitions.map(move |(key, racks)| Partition {
                key,
                racks,
                topic: at,
                at: None,
                kept: false,
            })
        })
        .collect();
    balance.keep_owned(&mut partitions, owner);
    balance.assign_unowned(&mut partitions);
    balance.even_out(&mut partitions);
    let assigned = partitions.into_iter();
    assigned
        .filter_map(|partition| Some((partition.key, partition.at?)))
        .collect()
}

impl Balance<'_> {
    /// Assigns partitions to their current owners.
    fn keep_owned(
        &mut self,
        partitions: &mut [Partition<'_>],
        owner: impl Fn(PartitionKey) -> Option<MemberId>,
    ) {
        let candidate_indexes = self.candidates.iter().enumerate();
        let candidate_indexes: HashMap<&MemberId, usize> =
            candidate_indexes.map(|(at, c)| (c.id, at)).collect();
        for partition in partitions {
            let at = owner(partition.key).and_then(|owner| candidate_indexes.get(&owner).copied());
            let subscribes = |at: &usize| {
                let subscribed = self.candidates[*at].subscribed;
                subscribed.contains(&partition.key.topic)
            };
            if let Some(at) = at.filter(subscribes) {
                partition.at = Some(at);
                partition.kept = true;
                self.load[at] += 1;
            }
        }
    }

    /// Assigns each partition without an owner to the member with the fewest partitions. Starts
    /// with the partitions that have the fewest subscribers.
    fn assign_unowned(&mut self, partitions: &mut [Partition<'_>]) {
        let share = partitions.len() / self.candidates.len().max(1);
        let mut free: Vec<_> = partitions.iter_mut().filter(|p| p.at.is_none()).collect();
        free.sort_by_key(|partition| (self.subscribers[partition.topic].len(), partition.key));
        if self.by_rack {
            // First, assign partitions to members in the same rack, up to the fair share of each
            // member.
            for partition in &mut free {
                let near = self.least_loaded(partition, |at| {
                    self.load[at] < share && self.is_in_same_rack(partition, at)
                });
                self.assign_to(partition, near);
            }
        }
        for partition in free.into_iter().filter(|p| p.at.is_none()) {
            let least_loaded = self.least_loaded(partition, |_| true);
            self.assign_to(partition, least_loaded);
        }
    }

    fn assign_to(&mut self, partition: &mut Partition<'_>, at: Option<usize>) {
        let Some(at) = at else { return };
        if let Some(before) = partition.at.replace(at) {
            self.load[before] -= 1;
        }
        self.load[at] += 1;
    }

    /// Returns the allowed subscriber with the fewest partitions.
    fn least_loaded(
        &self,
        partition: &Partition<'_>,
        is_allowed: impl Fn(usize) -> bool,
    ) -> Option<usize> {
        let subscribers = self.subscribers[partition.topic].iter().copied();
        subscribers
            .filter(|at| is_allowed(*at))
            .min_by_key(|at| (self.load[*at], !self.is_in_same_rack(partition, *at), *at))
    }

    fn is_in_same_rack(&self, partition: &Partition<'_>, at: usize) -> bool {
        let rack = self.candidates[at].rack;
        self.by_rack && partition.racks.iter().any(|near| **near == *rack)
    }

    /// Moves partitions from members with many partitions to members that have at least two fewer.
    /// Each move makes the distribution more even, so the loop terminates.
    fn even_out(&mut self, partitions: &mut [Partition<'_>]) {
        let mut held = vec![Vec::new(); self.candidates.len()];
        for (index, partition) in partitions.iter().enumerate() {
            if let Some(at) = partition.at {
                held[at].push(index);
            }
        }
        // Repeat until no partition moves: earlier members may now have a better target.
        for _ in 0..self.candidates.len() {
            let mut order: Vec<usize> = (0..self.candidates.len()).collect();
            order.sort_by_key(|at| (Reverse(self.load[*at]), *at));
            let mut moved = false;
            for from in order {
                moved |= self.offload(from, partitions, &mut held);
            }
            if !moved {
                return;
            }
        }
    }

    /// Moves partitions away from a member that has too many. Returns whether any partition moved.
    fn offload(
        &mut self,
        from: usize,
        partitions: &mut [Partition<'_>],
        held: &mut [Vec<usize>],
    ) -> bool {
        let fewest = self.load.iter().min().copied().unwrap_or_default();
        if self.load[from] <= fewest + 1 {
            return false;
        }
        // Move partitions first that the member did not own before, because they change their owner
        // anyway.
        held[from].sort_by_key(|index| (partitions[*index].kept, partitions[*index].key));
        let mut left = Vec::new();
        let mut moved = false;
        for index in std::mem::take(&mut held[from]) {
            let partition = &mut partitions[index];
            let enough = self.load[from];
            match self.least_loaded(partition, |at| self.load[at] + 1 < enough) {
                Some(to) => {
                    self.assign_to(partition, Some(to));
                    partition.kept = false;
                    held[to].push(index);
                    moved = true;
                }
                None => left.push(index),
            }
        }
        held[from] = left;
        moved
    }
}
