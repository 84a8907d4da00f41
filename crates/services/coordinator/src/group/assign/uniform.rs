//! The uniform assignor: each member receives the same number of partitions, with as few moves as
//! possible.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap, HashMap},
    sync::Arc,
};

use quipu_model::PartitionKey;

use super::{
    Candidate,
    cohorts::{Cohorts, WantedTopic},
};
use crate::group::names::MemberId;

/// Equal subscriptions are even after one round. Along a chain of overlapping ones, each round only
/// reduces the differences, and the number of rounds is limited to bound the work.
const MIN_ROUNDS: usize = 100;

struct Partition<'a> {
    key: PartitionKey,
    racks: &'a [Arc<str>],
    topic: &'a WantedTopic<'a>,
    /// The index of the assigned member in `candidates`.
    at: Option<usize>,
    /// Whether the member already owned the partition.
    kept: bool,
}

/// The number of partitions of a candidate, and its index.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    load: usize,
    at: usize,
}

/// The candidates of a cohort, in the order in which they receive partitions.
#[derive(Clone, Default)]
struct Ranking<'a> {
    all: BTreeSet<Rank>,
    /// Empty unless racks count.
    by_rack: BTreeMap<&'a str, BTreeSet<Rank>>,
}

struct Balance<'a> {
    candidates: &'a [Candidate<'a>],
    /// The index of each candidate's cohort in `rankings`.
    cohorts: &'a [usize],
    rankings: Vec<Ranking<'a>>,
    /// The number of partitions of each candidate.
    load: Vec<usize>,
    by_rack: bool,
}

/// Returns each partition with the index of its new owner in `candidates`.
pub(super) fn assign(
    candidates: &[Candidate<'_>],
    cohorts: &Cohorts<'_>,
    owner: impl Fn(PartitionKey) -> Option<MemberId>,
    by_rack: bool,
) -> Vec<(PartitionKey, usize)> {
    let mut balance = Balance {
        candidates,
        cohorts: &cohorts.of_candidate,
        rankings: vec![Ranking::default(); cohorts.members.len()],
        load: vec![0; candidates.len()],
        by_rack,
    };
    let partitions = cohorts.topics.iter().flat_map(|topic| {
        let partitions = topic.view.partitions().zip(&topic.view.racks);
        partitions.map(move |(key, racks)| Partition {
            key,
            racks,
            topic,
            at: None,
            kept: false,
        })
    });
    let mut partitions: Vec<_> = partitions.collect();
    balance.keep_owned(&mut partitions, owner);
    balance.assign_unowned(&mut partitions);
    // A member that has received partitions may be able to pass others on.
    for _ in 0..MIN_ROUNDS.max(candidates.len()) {
        if !balance.even_out(&mut partitions) {
            break;
        }
    }
    let assigned = partitions.into_iter();
    assigned
        .filter_map(|partition| Some((partition.key, partition.at?)))
        .collect()
}

impl Balance<'_> {
    /// Assigns partitions to their current owners, and ranks all candidates.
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
        for at in 0..self.candidates.len() {
            self.set_load(at, self.load[at]);
        }
    }

    /// Assigns each partition without an owner to the member with the fewest partitions. Starts
    /// with the partitions that have the fewest subscribers.
    fn assign_unowned(&mut self, partitions: &mut [Partition<'_>]) {
        let share = partitions.len() / self.candidates.len().max(1);
        let mut free: Vec<_> = partitions.iter_mut().filter(|p| p.at.is_none()).collect();
        free.sort_by_key(|partition| (partition.topic.subscribers, partition.key));
        // First, assign partitions to members in the same rack, up to the fair share of each
        // member.
        for partition in &mut free {
            if let Some(near) = self
                .least_loaded_near(partition)
                .filter(|it| it.load < share)
            {
                self.assign_to(partition, near.at);
            }
        }
        for partition in free.into_iter().filter(|p| p.at.is_none()) {
            if let Some(least_loaded) = self.least_loaded(partition) {
                self.assign_to(partition, least_loaded.at);
            }
        }
    }

    fn assign_to(&mut self, partition: &mut Partition<'_>, at: usize) {
        if let Some(before) = partition.at.replace(at) {
            self.set_load(before, self.load[before] - 1);
        }
        self.set_load(at, self.load[at] + 1);
    }

    fn set_load(&mut self, at: usize, load: usize) {
        let before = std::mem::replace(&mut self.load[at], load);
        let Ranking { all, by_rack } = &mut self.rankings[self.cohorts[at]];
        let rack = self.by_rack.then_some(self.candidates[at].rack);
        let near = rack.map(|rack| by_rack.entry(rack).or_default());
        for ranks in near.into_iter().chain([all]) {
            ranks.remove(&Rank { load: before, at });
            ranks.insert(Rank { load, at });
        }
    }

    /// Returns the subscriber with the fewest partitions. Among equal ones, it prefers the rack of
    /// a replica.
    fn least_loaded(&self, partition: &Partition<'_>) -> Option<Rank> {
        let rankings = partition.topic.cohorts.iter().map(|it| &self.rankings[*it]);
        let least = *rankings.filter_map(|it| it.all.first()).min()?;
        let near = self.least_loaded_near(partition);
        near.filter(|it| it.load == least.load).or(Some(least))
    }

    /// Returns the subscriber with the fewest partitions among those in the rack of a replica.
    fn least_loaded_near(&self, partition: &Partition<'_>) -> Option<Rank> {
        if !self.by_rack {
            return None;
        }
        let rankings = partition.topic.cohorts.iter().map(|it| &self.rankings[*it]);
        let near = rankings.flat_map(|ranking| {
            let racks = partition.racks.iter();
            racks.filter_map(move |rack| ranking.by_rack.get(&**rack)?.first())
        });
        near.min().copied()
    }

    /// Moves partitions to members that have at least two fewer, and returns whether any has moved.
    /// The member with the most partitions gives up each next one, so none gives up too many.
    fn even_out(&mut self, partitions: &mut [Partition<'_>]) -> bool {
        let enough = self.load.iter().min().map_or(0, |fewest| fewest + 1);
        let mut offers = vec![Vec::new(); self.candidates.len()];
        for (index, partition) in partitions.iter().enumerate() {
            if let Some(at) = partition.at.filter(|at| self.load[*at] > enough) {
                offers[at].push(index);
            }
        }
        let mut givers = BinaryHeap::new();
        for (at, offers) in offers.iter_mut().enumerate() {
            // Move partitions first that the member did not own before, because they change their
            // owner anyway.
            offers.sort_by_key(|it| Reverse((partitions[*it].kept, partitions[*it].key)));
            givers.push((self.load[at], Reverse(at)));
        }
        let mut has_moved = false;
        while let Some((_, Reverse(from))) = givers.pop() {
            while let Some(index) = offers[from].pop() {
                let partition = &mut partitions[index];
                let to = self.least_loaded(partition);
                if let Some(to) = to.filter(|to| to.load + 1 < self.load[from]) {
                    self.assign_to(partition, to.at);
                    (partition.kept, has_moved) = (false, true);
                    givers.push((self.load[from], Reverse(from)));
                    break;
                }
            }
        }
        has_moved
    }
}
