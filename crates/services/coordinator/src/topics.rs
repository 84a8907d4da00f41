//! The coordinators' view of the topics.

use std::{
    collections::{BTreeMap, HashMap},
    fmt::Debug,
    net::IpAddr,
    sync::Arc,
};

use quipu_model::{Offset, PartitionId, PartitionKey, TimestampMs, TopicId, acl::Principal};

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

/// The end of a partition at its forced recovery. Later records reuse the offsets of lost ones, so
/// a position that was past the end at that time would skip them.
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

/// A snapshot equals only itself.
impl PartialEq for dyn TopicAcls {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::addr_eq(self, other)
    }
}

impl Eq for dyn TopicAcls {}

/// A snapshot of all topics, except internal ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicsView {
    by_name: BTreeMap<Box<str>, TopicView>,
    names: HashMap<TopicId, Box<str>>,
    /// `None` if all members may describe all topics.
    acls: Option<Arc<dyn TopicAcls>>,
    pub(crate) recovered: HashMap<PartitionKey, RecoveredEnd>,
}

impl TopicsView {
    pub fn new(topics: impl IntoIterator<Item = (Box<str>, TopicView)>) -> Self {
        let by_name: BTreeMap<_, _> = topics.into_iter().collect();
        let names = by_name.iter();
        let names = names.map(|(name, topic)| (topic.id, name.clone()));
        Self {
            names: names.collect(),
            by_name,
            acls: None,
            recovered: HashMap::new(),
        }
    }

    #[must_use]
    pub fn with_recovered(self, recovered: HashMap<PartitionKey, RecoveredEnd>) -> Self {
        Self { recovered, ..self }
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
