//! The coordinators' view of the topics.

use std::{
    collections::{HashMap, HashSet},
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
}

/// A snapshot of all topics, except internal ones. A copy shares nearly all of its memory.
#[derive(Clone, Debug, Default)]
pub struct TopicsView {
    by_name: RedBlackTreeMapSync<Box<str>, TopicView>,
    names: HashTrieMapSync<TopicId, Box<str>>,
    /// The copies between which no topic was removed share this.
    era: Arc<()>,
    /// `None` if all members may describe all topics.
    acls: Option<Arc<dyn TopicAcls>>,
    pub(crate) recovered: Arc<HashMap<PartitionKey, RecoveredEnd>>,
    pub(crate) offsets_retention: Option<Duration>,
}

impl TopicsView {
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
        is_change
    }

    /// Returns whether the view has had the topic.
    pub fn remove(&mut self, id: TopicId) -> bool {
        let Some(name) = self.names.get(&id).cloned() else {
            return false;
        };
        self.era = Arc::default();
        self.names.remove_mut(&id);
        self.by_name.remove_mut(&name)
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

    /// Returns the topics of an earlier view that this one lacks.
    pub(crate) fn deleted_since(&self, earlier: &Self) -> HashSet<TopicId> {
        if Arc::ptr_eq(&self.era, &earlier.era) {
            return HashSet::new();
        }
        earlier
            .names
            .keys()
            .copied()
            .filter(|id| !self.exists(*id))
            .collect()
    }

    /// Returns whether a topic is not as in an earlier view.
    pub(crate) fn differs_from(&self, earlier: &Self, name: &str) -> bool {
        match (self.get(name), earlier.get(name)) {
            // The copies share the topics that nobody has replaced.
            (Some(now), Some(before)) => !std::ptr::eq(now, before) && now != before,
            (now, before) => now.is_some() != before.is_some(),
        }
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
