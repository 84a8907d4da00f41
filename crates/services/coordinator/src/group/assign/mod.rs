//! Assigns partitions to the members of a group.

mod cohorts;
mod range;
mod uniform;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    str::FromStr,
};

use quipu_model::{PartitionKey, TopicId};

use self::cohorts::Cohorts;
use super::names::{GroupError, MemberId};
use crate::topics::TopicsView;

/// An assignment strategy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Assignor {
    /// Gives each member the same number of partitions and moves as few as possible.
    #[default]
    Uniform,
    /// Like `Uniform`. Among equally good members, prefers one in the rack of a replica.
    Rack,
    /// Gives each member a consecutive range of each topic's partitions, in the order of the
    /// members' names. If several topics have the same number of partitions, the partitions with
    /// the same number go to the same member.
    Range,
}

impl Assignor {
    const ALL: [Self; 3] = [Self::Uniform, Self::Rack, Self::Range];

    /// Returns the name that members use in their requests.
    pub fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Rack => "rack",
            Self::Range => "range",
        }
    }
}

impl fmt::Display for Assignor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Assignor {
    type Err = GroupError;

    fn from_str(name: &str) -> Result<Self, GroupError> {
        let known = Self::ALL.into_iter().find(|known| known.name() == name);
        known.ok_or_else(|| {
            let name = name.chars().take(64).collect();
            GroupError::UnknownAssignor(name)
        })
    }
}

/// A member that can receive partitions.
#[derive(Debug)]
pub(super) struct Candidate<'a> {
    pub(super) id: &'a MemberId,
    /// The name by which members are sorted: the instance id if the member has one, because it
    /// survives restarts.
    pub(super) name: &'a str,
    pub(super) rack: &'a str,
    pub(super) subscribed: &'a BTreeSet<TopicId>,
}

/// Returns the new owner of each partition that has a subscriber. `owner` returns the current
/// owner. The result is deterministic, and a second run with the new owners changes nothing.
pub(super) fn assign(
    assignor: Assignor,
    candidates: &[Candidate<'_>],
    topics: &TopicsView,
    owner: impl Fn(PartitionKey) -> Option<MemberId>,
) -> BTreeMap<PartitionKey, MemberId> {
    #[cfg(test)]
    super::work::count(|it| it.assignments += 1);
    let cohorts = Cohorts::new(candidates, topics);
    let assigned = match assignor {
        Assignor::Range => range::assign(candidates, cohorts),
        Assignor::Uniform => uniform::assign(candidates, &cohorts, owner, false),
        Assignor::Rack => uniform::assign(candidates, &cohorts, owner, true),
    };
    let assigned = assigned.into_iter();
    assigned
        .map(|(partition, at)| (partition, candidates[at].id.clone()))
        .collect()
}

#[cfg(test)]
mod tests;
