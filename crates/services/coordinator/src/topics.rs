//! The coordinators' view of the topics.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fmt::Debug,
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use quipu_model::{Offset, PartitionId, PartitionKey, TimestampMs, TopicId, acl::Principal};
use rpds::{HashTrieMapSync, RedBlackTreeMapSync};

/// A topic that members can subscribe to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicView {
    pub id: TopicId,
    /// For each partition, the racks of its replicas, the preferred leader's first. Unknown racks
    /// are left out.
    pub racks: Vec<Box<[Arc<str>]>>,
}

impl TopicView {
    /// Returns the partitions in order.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = PartitionKey> + use<'_> {
        let numbers = (0..).zip(&self.racks);
        numbers.map(|(number, _)| PartitionKey {
            topic: self.id,
            partition: PartitionId::new(number),
        })
    }
}

/// Returns the keys of a map that belong to a topic.
pub(crate) fn keys_of_topic<V>(
    map: &BTreeMap<PartitionKey, V>,
    topic: TopicId,
) -> impl Iterator<Item = PartitionKey> {
    let partition = PartitionId::new(0);
    let later = map.range(PartitionKey { topic, partition }..);
    later
        .map(|it| *it.0)
        .take_while(move |it| it.topic == topic)
}

/// The end of a partition at its forced recovery or its restore. A position that was past the end
/// at that time names a lost record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecoveredEnd {
    pub offset: Offset,
    pub at: TimestampMs,
}

/// The client of a member, as far as ACLs depend on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subscriber {
    pub principal: Principal,
    pub address: IpAddr,
}

/// A snapshot of the ACLs. Its answers never change.
pub trait TopicAcls: Debug + Send + Sync {
    /// Returns a test for the names of the topics that a subscriber may describe.
    fn visible_to(&self, subscriber: &Subscriber) -> Box<dyn Fn(&str) -> bool>;

    /// Returns whether an ACL names an address. A principal has the same rights at all others.
    fn names_address(&self, address: IpAddr) -> bool;
}

/// The limits of each group, which are settings of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupLimits {
    pub members: usize,
    /// The bytes of the members' records, without their assignments.
    pub stored_bytes: usize,
}

impl GroupLimits {
    /// The highest limit for the stored bytes. A rebalance can write all members and their
    /// assignments, which must fit into one batch of 32 MiB.
    pub const MAX_STORED_BYTES: usize = 27 << 20;
}

impl Default for GroupLimits {
    fn default() -> Self {
        Self {
            members: 5000,
            stored_bytes: 24 << 20,
        }
    }
}

/// A snapshot of all topics, except internal ones. A copy shares nearly all of its memory.
#[derive(Clone, Debug, Default)]
pub struct TopicsView {
    by_name: RedBlackTreeMapSync<Box<str>, TopicView>,
    names: HashTrieMapSync<TopicId, Box<str>>,
    /// The names of the topics that were last put or removed, by the number of the change.
    journal: RedBlackTreeMapSync<u64, Box<str>>,
    /// `None` if all members may describe all topics.
    acls: Option<Arc<dyn TopicAcls>>,
    pub(crate) recovered: Arc<HashMap<PartitionKey, RecoveredEnd>>,
    pub(crate) offsets_retention: Option<Duration>,
    pub(crate) group_limits: GroupLimits,
}

impl TopicsView {
    const MAX_JOURNAL_LEN: u64 = 1024;

    pub fn new(topics: impl IntoIterator<Item = (Box<str>, TopicView)>) -> Self {
        let mut view = Self::default();
        topics
            .into_iter()
            .for_each(|(name, it)| _ = view.put(&name, it));
        view
    }

    /// Adds or replaces a topic. Returns whether that is a change.
    pub fn put(&mut self, name: &str, topic: TopicView) -> bool {
        let is_change = self.get(name) != Some(&topic);
        self.names.insert_mut(topic.id, name.into());
        self.by_name.insert_mut(name.into(), topic);
        if is_change {
            self.note_change(name);
        }
        is_change
    }

    /// Returns whether the view has had the topic.
    pub fn remove(&mut self, id: TopicId) -> bool {
        let Some(name) = self.names.get(&id).cloned() else {
            return false;
        };
        self.note_change(&name);
        self.names.remove_mut(&id);
        self.by_name.remove_mut(&name)
    }

    fn note_change(&mut self, name: &str) {
        let number = self.journal.last().map_or(0, |(last, _)| last + 1);
        self.journal.insert_mut(number, name.into());
        if let Some(oldest) = number.checked_sub(Self::MAX_JOURNAL_LEN) {
            self.journal.remove_mut(&oldest);
        }
    }

    /// Replaces the recoveries of a topic's partitions. Returns whether that is a change.
    pub fn set_recovered(
        &mut self,
        topic: TopicId,
        ends: Vec<(PartitionKey, RecoveredEnd)>,
    ) -> bool {
        let known = self.recovered.keys().filter(|it| it.topic == topic).count();
        let is_change = known != ends.len()
            || ends
                .iter()
                .any(|(key, end)| self.recovered.get(key) != Some(end));
        if is_change {
            let recovered = Arc::make_mut(&mut self.recovered);
            recovered.retain(|key, _| key.topic != topic);
            recovered.extend(ends);
        }
        is_change
    }

    /// Sets the time after which unused offsets expire. With `None`, they stay as long as their
    /// topic, whose next record they name. Returns whether that is a change.
    pub fn set_offsets_retention(&mut self, retention: Option<Duration>) -> bool {
        std::mem::replace(&mut self.offsets_retention, retention) != retention
    }

    /// Returns whether that is a change.
    pub fn set_group_limits(&mut self, limits: GroupLimits) -> bool {
        std::mem::replace(&mut self.group_limits, limits) != limits
    }

    /// Returns the names of the topics that may differ in an earlier view. These are all names if
    /// the journal does not reach back to that view.
    pub(crate) fn touched_since<'a>(&'a self, earlier: &'a Self) -> BTreeSet<&'a str> {
        // A view and its copies share the entries of their common past.
        let common = earlier.journal.last().filter(|(number, name)| {
            let own = self.journal.get(*number);
            own.is_some_and(|own| std::ptr::eq(own, *name))
        });
        match common {
            Some((number, _)) => self.journal.range(number + 1..).map(|it| &**it.1).collect(),
            None => self.iter().chain(earlier.iter()).map(|it| it.0).collect(),
        }
    }

    /// Returns whether an ACL names an address.
    pub(crate) fn has_acls_for(&self, address: IpAddr) -> bool {
        self.acls
            .as_ref()
            .is_some_and(|it| it.names_address(address))
    }

    pub(crate) fn has_acls_of(&self, other: &Self) -> bool {
        let address = |it: &Self| it.acls.as_ref().map(|it| Arc::as_ptr(it).cast::<()>());
        address(self) == address(other)
    }

    /// Limits the topics that the patterns of members find.
    #[must_use]
    pub fn with_acls(self, acls: Arc<dyn TopicAcls>) -> Self {
        Self {
            acls: Some(acls),
            ..self
        }
    }

    /// Returns a test for the topics that a member may describe.
    pub(crate) fn visible_to(
        &self,
        subscriber: Option<&Subscriber>,
    ) -> impl Fn(TopicId) -> bool + use<'_> {
        let test = self
            .acls
            .as_ref()
            .zip(subscriber)
            .map(|(acls, it)| acls.visible_to(it));
        move |id| {
            test.as_ref()
                .is_none_or(|test| self.names.get(&id).is_some_and(|name| test(name)))
        }
    }

    /// Creates the topics `t1`, `t2`, … with the given numbers of partitions.
    #[cfg(test)]
    pub(crate) fn numbered(partitions: &[usize]) -> Arc<Self> {
        let topics = (1..).zip(partitions).map(|(number, count)| {
            let view = TopicView {
                id: TopicId::from_bytes([number; 16]),
                racks: vec![[].into(); *count],
            };
            (format!("t{number}").into(), view)
        });
        Arc::new(Self::new(topics))
    }

    pub(crate) fn get(&self, name: &str) -> Option<&TopicView> {
        self.by_name.get(name)
    }

    pub(crate) fn by_id(&self, id: TopicId) -> Option<&TopicView> {
        self.by_name.get(self.names.get(&id)?)
    }

    pub(crate) fn exists(&self, id: TopicId) -> bool {
        self.names.contains_key(&id)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &TopicView)> {
        self.by_name.iter().map(|(name, topic)| (&**name, topic))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_journal_names_the_changes_as_far_as_it_reaches() {
        let earlier = TopicsView::numbered(&[1, 1, 1]);
        let mut view = TopicsView::clone(&earlier);
        assert_eq!(view.touched_since(&earlier), [].into());
        view.remove(TopicId::from_bytes([2; 16]));
        assert_eq!(view.touched_since(&earlier), ["t2"].into());
        let all = BTreeSet::from(["t1", "t2", "t3"]);
        assert_eq!(view.touched_since(&TopicsView::numbered(&[2, 2, 2])), all);
        for count in 0..TopicsView::MAX_JOURNAL_LEN as usize {
            let (id, racks) = (TopicId::from_bytes([1; 16]), vec![[].into(); 2 + count % 2]);
            view.put("t1", TopicView { id, racks });
        }
        assert_eq!(view.touched_since(&earlier), all);
    }
}
