//! The subscriptions of a group's members, and the topics that they find.
//!
//! Members with equal subscriptions share one, so a pattern is matched and its topics are kept
//! once. A change of the topics updates them without another look at the unchanged topics.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::IpAddr,
    sync::Arc,
};

use quipu_model::{TopicId, acl::Principal};

use super::{
    event::EventContext,
    names::{GroupError, MemberId},
    pattern::Pattern,
    spec::MemberSpec,
    topics_change::TopicsChange,
};
use crate::{
    counts::resized,
    topics::{Subscriber, TopicsView},
};

/// All that decides which topics a member finds.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Filter {
    names: Arc<BTreeSet<Box<str>>>,
    pattern: Option<Box<str>>,
    /// `None` unless ACLs apply to the pattern.
    principal: Option<Principal>,
    /// `None` unless an ACL names it, because most members have an address of their own.
    address: Option<IpAddr>,
}

/// A filter and the existing topics that it finds.
#[derive(Clone, Debug)]
pub(super) struct Subscription {
    filter: Filter,
    /// One of the clients that have the filter's rights.
    subscriber: Option<Subscriber>,
    topics: Arc<BTreeSet<TopicId>>,
}

impl Subscription {
    /// The approximate memory of a found topic.
    const TOPIC_BYTES: usize = 32;

    pub(super) fn topics(&self) -> &BTreeSet<TopicId> {
        &self.topics
    }

    /// Returns the approximate memory, in bytes.
    fn bytes(&self) -> usize {
        let names = self.filter.names.iter().map(|name| 64 + name.len());
        names.sum::<usize>() + Self::TOPIC_BYTES * self.topics.len()
    }

    /// Returns whether the change adds, removes or alters one of the topics.
    fn apply(&mut self, change: &mut TopicsChange, view: &TopicsView) -> bool {
        let mut is_changed = change.altered.iter().any(|id| self.topics.contains(id));
        for id in &change.deleted {
            is_changed |= self.topics.contains(id) && Arc::make_mut(&mut self.topics).remove(id);
        }
        let mut found: Vec<_> = change.created_among(&self.filter.names).collect();
        if let Some(pattern) = &self.filter.pattern {
            let is_visible = view.visible_to(self.subscriber.as_ref());
            let matching = change.created_matching(pattern).iter();
            found.extend(matching.filter(|id| is_visible(**id)));
        }
        for id in found {
            is_changed |= Arc::make_mut(&mut self.topics).insert(id);
        }
        is_changed
    }
}

/// A subscription and the members that have it.
#[derive(Debug)]
pub(super) struct SharedSubscription {
    pub(super) subscription: Subscription,
    /// In ascending order.
    pub(super) members: Vec<MemberId>,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    /// The key of the member's subscription in [`Subscriptions::shared`].
    number: u64,
    bytes: usize,
    stored_bytes: usize,
}

/// The subscriptions of a group's members, and the size of these members.
#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    numbers: BTreeMap<Filter, u64>,
    shared: BTreeMap<u64, SharedSubscription>,
    next_number: u64,
    members: HashMap<MemberId, Entry>,
    bytes: usize,
    stored_bytes: usize,
}

impl Subscriptions {
    /// Resolves the subscriptions of members that were admitted before.
    pub(super) fn of<'a>(
        members: impl Iterator<Item = (&'a MemberId, &'a mut MemberSpec)>,
        view: &TopicsView,
    ) -> Self {
        let mut subscriptions = Self::default();
        for (id, spec) in members {
            // The pattern is valid, because it was checked when the member joined.
            if let Ok(subscription) = subscriptions.resolve(spec, view) {
                subscriptions.insert(id, spec, subscription);
            }
        }
        subscriptions
    }

    /// Returns the approximate memory of the members, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &SharedSubscription> {
        self.shared.values()
    }

    pub(super) fn topics_of(&self, member: &MemberId) -> &BTreeSet<TopicId> {
        static NONE: BTreeSet<TopicId> = BTreeSet::new();
        let entry = self.members.get(member);
        let shared = entry.and_then(|it| self.shared.get(&it.number));
        shared.map_or(&NONE, |it| it.subscription.topics())
    }

    /// Returns whether other ACLs can let a member find other topics.
    pub(super) fn depend_on_acls(&self) -> bool {
        self.iter().any(|it| it.subscription.subscriber.is_some())
    }

    /// Checks a member that joins or changes its specification, and returns its subscription.
    /// `replaced` is the member whose place it takes, which may be itself.
    ///
    /// # Errors
    /// Returns an error if the specification is invalid, or if the group or the node has no room.
    pub(super) fn admit(
        &self,
        context: &EventContext<'_>,
        replaced: Option<&MemberId>,
        spec: &MemberSpec,
    ) -> Result<Subscription, GroupError> {
        spec.check()?;
        if replaced.is_none() {
            context.check_further_member(self.members.len())?;
        }
        let before = replaced.and_then(|id| self.members.get(id));
        let stored = before.map_or(0, |it| it.stored_bytes);
        let growth = spec.stored_bytes().saturating_sub(stored);
        context.check_stored_bytes(self.stored_bytes, growth)?;
        let subscription = self.resolve(spec, context.topics)?;
        let mut needed = spec.bytes();
        let mut freed = before.map_or(0, |it| it.bytes);
        if !self.numbers.contains_key(&subscription.filter) {
            needed += subscription.bytes();
            let left = before.and_then(|it| self.shared.get(&it.number));
            let left = left.filter(|it| it.members.len() == 1);
            freed += left.map_or(0, |it| it.subscription.bytes());
        }
        context.member_memory.check(needed.saturating_sub(freed))?;
        Ok(subscription)
    }

    /// Returns the subscription of a member. Only a new one looks at the topics.
    ///
    /// # Errors
    /// Returns an error if the pattern is invalid.
    pub(super) fn resolve(
        &self,
        spec: &MemberSpec,
        view: &TopicsView,
    ) -> Result<Subscription, GroupError> {
        let subscriber = spec.subscriber.as_ref().filter(|_| spec.pattern.is_some());
        let address = subscriber.map(|it| it.address);
        let filter = Filter {
            names: Arc::clone(&spec.topics),
            pattern: spec.pattern.clone(),
            principal: subscriber.map(|it| it.principal.clone()),
            address: address.filter(|it| view.has_acls_for(*it)),
        };
        if let Some(known) = self.numbers.get(&filter).and_then(|it| self.shared.get(it)) {
            return Ok(known.subscription.clone());
        }
        let named = spec.topics.iter().filter_map(|name| view.get(name));
        let mut topics: BTreeSet<_> = named.map(|topic| topic.id).collect();
        if let Some(pattern) = &spec.pattern {
            let (pattern, is_visible) = (Pattern::new(pattern)?, view.visible_to(subscriber));
            let matching = view.iter().filter(|(name, _)| pattern.matches(name));
            let matching = matching.map(|(_, topic)| topic.id);
            topics.extend(matching.filter(|id| is_visible(*id)));
        }
        Ok(Subscription {
            filter,
            subscriber: subscriber.cloned(),
            topics: Arc::new(topics),
        })
    }

    /// Sets the subscription of a member. `spec` then shares its names with the equal ones.
    pub(super) fn insert(
        &mut self,
        id: &MemberId,
        spec: &mut MemberSpec,
        subscription: Subscription,
    ) {
        self.remove(id);
        let number = self.numbers.entry(subscription.filter.clone());
        let number = *number.or_insert(self.next_number);
        let shared = self.shared.entry(number).or_insert_with(|| {
            self.next_number += 1;
            self.bytes += subscription.bytes();
            SharedSubscription {
                subscription,
                members: Vec::new(),
            }
        });
        let place = shared.members.partition_point(|it| it < id);
        shared.members.insert(place, id.clone());
        spec.topics = Arc::clone(&shared.subscription.filter.names);
        let entry = Entry {
            number,
            bytes: spec.bytes(),
            stored_bytes: spec.stored_bytes(),
        };
        self.bytes += entry.bytes;
        self.stored_bytes += entry.stored_bytes;
        self.members.insert(id.clone(), entry);
    }

    pub(super) fn remove(&mut self, id: &MemberId) {
        let Some(entry) = self.members.remove(id) else {
            return;
        };
        self.bytes = resized(self.bytes, 0, entry.bytes);
        self.stored_bytes = resized(self.stored_bytes, 0, entry.stored_bytes);
        let Some(shared) = self.shared.get_mut(&entry.number) else {
            return;
        };
        if let Ok(place) = shared.members.binary_search(id) {
            shared.members.remove(place);
        }
        if shared.members.is_empty() {
            self.bytes = resized(self.bytes, 0, shared.subscription.bytes());
            self.numbers.remove(&shared.subscription.filter);
            self.shared.remove(&entry.number);
        }
    }

    /// Applies a change that has led to `view`. Returns whether it concerns a subscribed topic.
    pub(super) fn apply(&mut self, change: &mut TopicsChange, view: &TopicsView) -> bool {
        let mut is_changed = false;
        for SharedSubscription { subscription, .. } in self.shared.values_mut() {
            let before = Subscription::TOPIC_BYTES * subscription.topics.len();
            is_changed |= subscription.apply(change, view);
            let after = Subscription::TOPIC_BYTES * subscription.topics.len();
            self.bytes = resized(self.bytes, after, before);
        }
        is_changed
    }
}
