//! The settings of groups in the metadata.

mod config;
mod deletion;
mod filter;
mod losses;
mod push;
mod readers;
mod version;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use quipu_auth::{ExposeSecret, SecretString};
use quipu_coordinator::{group::GroupId, queue::QueueSettings};
use quipu_model::{TopicId, TopicName};
use quipu_proto::{
    internal::v1::{GroupConfigChanged, metadata_record::Record},
    peer::v1::AlterGroup,
};
use rpds::{HashTrieMapSync, RedBlackTreeMapSync};

pub(crate) use self::config::AMQP_TOPIC_LABEL;
pub use self::config::default_dead_letter_topic;
pub use self::config::{
    AMQP_BYTES_LABEL, AMQP_DELAYS_LABEL, AMQP_EARLIER_TTL_LABEL, AMQP_EXCHANGE_LABEL,
    AMQP_LENGTH_LABEL, AMQP_QUEUE_LABEL, AMQP_QUORUM_LABEL, AMQP_SINGLE_LABEL, AMQP_TTL_LABEL,
    ByteLimit, GroupConfig, LABEL_PREFIX, OffsetReset, SQS_TOPIC_LABEL,
};
pub use self::config::{BACKOFF, DeadLetterTarget, DeliveryOrder, SCHEDULER_GROUP};
use self::config::{SQS_QUEUE_LABEL, TOPIC_PREFIX, invalid};
pub use self::deletion::{Deletion, DeletionScope};
pub use self::push::{PushTarget, is_push_setting};
pub(crate) use self::push::{is_secret_setting, shown_setting};
pub(crate) use self::readers::read_topic;
pub use self::version::SettingsVersion;
use crate::{
    error::{BrokerError, Reason},
    role::{Ownership, Role},
};

/// The label with the name that a user gave an AMQP queue, if its group has another one.
pub const AMQP_NAME_LABEL: &str = "quipu.label.amqp.name";
/// The maximum number of groups with their own settings.
const MAX_GROUPS: usize = 100_000;
/// The maximum number of push subscriptions. It bounds their connections and memory.
const MAX_SUBSCRIPTIONS: usize = 256;

/// A setting of a group, for descriptions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupSetting {
    pub name: &'static str,
    pub value: String,
    /// Whether the value was set for the group.
    pub is_own: bool,
}

#[derive(Clone, Debug)]
struct OwnConfig {
    /// The settings as the client gave them.
    given: Arc<HashMap<String, String>>,
    /// The settings that store push subscriptions. Only metadata records may contain them.
    push: Arc<HashMap<String, SecretString>>,
    config: Arc<GroupConfig>,
}

/// The settings of all groups.
#[derive(Clone, Debug)]
pub struct GroupConfigs {
    /// The groups that were created as queues of each topic.
    by_topic: HashTrieMapSync<TopicId, BTreeSet<GroupId>>,
    by_group: RedBlackTreeMapSync<GroupId, OwnConfig>,
    queues: Arc<QueueSettings>,
    subscriptions: HashMap<(TopicId, GroupId), Arc<PushTarget>>,
    deletions: BTreeMap<(TopicId, GroupId), Deletion>,
}

/// Returns the name of the setting that makes a group a queue of a topic.
pub fn queue_setting(topic: TopicId) -> String {
    format!("{TOPIC_PREFIX}{topic}")
}

/// Returns the topics of the queues that a group's settings name.
pub fn queue_topics(given: &HashMap<String, String>) -> impl Iterator<Item = TopicId> {
    given
        .keys()
        .filter_map(|name| TopicId::parse(name.strip_prefix(TOPIC_PREFIX)?))
}

/// Returns whether a label describes an SQS or an AMQP queue, and ends with it.
pub(crate) fn is_owner_label(name: &str) -> bool {
    name.starts_with("quipu.label.sqs.") || name.starts_with("quipu.label.amqp.")
}

/// Returns the SQS or AMQP queue that owns a group with these settings. The rules of its protocol
/// apply to the whole group.
pub(crate) fn group_owner(group: &GroupId, given: &HashMap<String, String>) -> Option<Ownership> {
    let roles = [
        (AMQP_QUEUE_LABEL, Role::AmqpQueue),
        (SQS_QUEUE_LABEL, Role::SqsQueue),
    ];
    let (_, role) = roles.into_iter().find(|it| given.contains_key(it.0))?;
    let name = given.get(AMQP_NAME_LABEL).map(String::as_str);
    Some(Ownership::new(role, name.unwrap_or(group.as_str())))
}

/// Returns whether a queue with these settings lets its topic delete unfinished messages.
pub(crate) fn accepts_compaction(given: &HashMap<String, String>) -> bool {
    let retains = given.get(config::RETAIN);
    // SQS gives the setting this value by itself, for the retention period of its queues.
    retains.is_none_or(|it| it.trim().eq_ignore_ascii_case("false"))
        && !given.contains_key(SQS_QUEUE_LABEL)
}

/// Returns whether only the creation and the deletion of a queue may change a label.
pub fn is_reserved_label(name: &str) -> bool {
    name.starts_with("quipu.label.amqp.") || name == SQS_TOPIC_LABEL || Deletion::is_label(name)
}

impl Default for GroupConfigs {
    fn default() -> Self {
        let mut configs = Self {
            by_topic: HashTrieMapSync::default(),
            by_group: RedBlackTreeMapSync::default(),
            queues: Arc::new(QueueSettings {
                default: GroupConfig::default().queue,
                ..QueueSettings::default()
            }),
            subscriptions: HashMap::new(),
            deletions: BTreeMap::new(),
        };
        let config = GroupConfig::QUEUE_DEFAULTS
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into();
        configs.apply(GroupConfigChanged {
            group: SCHEDULER_GROUP.to_owned(),
            config,
        });
        configs
    }
}

impl GroupConfigs {
    /// Returns the groups that were created as queues of a topic.
    pub fn queues_of(&self, topic: TopicId) -> impl Iterator<Item = &GroupId> {
        self.by_topic.get(&topic).into_iter().flatten()
    }

    pub fn is_queue(&self, topic: TopicId, group: &GroupId) -> bool {
        self.by_topic
            .get(&topic)
            .is_some_and(|groups| groups.contains(group))
    }

    /// Returns the SQS or AMQP queue that owns a group.
    pub(crate) fn owner(&self, group: &GroupId) -> Option<Ownership> {
        group_owner(group, &self.by_group.get(group)?.given)
    }

    /// Returns whether a topic has a queue that must lose no message to compaction.
    pub(crate) fn forbids_compaction(&self, topic: TopicId) -> bool {
        let mut queues = self.queues_of(topic).filter_map(|it| self.by_group.get(it));
        queues.any(|own| !accepts_compaction(&own.given))
    }

    /// Returns the deletion of a queue that is in progress.
    pub fn deletion(&self, topic: TopicId, group: &GroupId) -> Option<Deletion> {
        self.deletions.get(&(topic, group.clone())).copied()
    }

    /// Returns all deletions that are in progress.
    pub fn deletions(&self) -> impl Iterator<Item = (TopicId, &GroupId, Deletion)> {
        let all = self.deletions.iter();
        all.map(|((topic, group), deletion)| (*topic, group, *deletion))
    }

    /// Returns the topics of a group's queues, including those that are being deleted.
    pub fn topics_of(&self, group: &GroupId) -> impl Iterator<Item = TopicId> {
        let own = self.by_group.get(group).into_iter();
        let deleted = self.deletions().filter(move |it| it.1 == group);
        own.flat_map(|own| queue_topics(&own.given))
            .chain(deleted.map(|it| it.0))
    }

    /// Returns the value that a client gave a setting of a group.
    pub fn setting(&self, group: &GroupId, name: &str) -> Option<&str> {
        self.by_group
            .get(group)?
            .given
            .get(name)
            .map(String::as_str)
    }

    /// Returns the settings of a group whose names start with a prefix, without that prefix.
    pub fn labels(&self, group: &GroupId, prefix: &str) -> BTreeMap<&str, &str> {
        let given = self
            .by_group
            .get(group)
            .into_iter()
            .flat_map(|own| &*own.given);
        given
            .filter_map(|(name, value)| Some((name.strip_prefix(prefix)?, value.as_str())))
            .collect()
    }

    /// Checks that a request is meant for the present queue of a group, not for an earlier one.
    pub(crate) fn check_expected(
        &self,
        group: &GroupId,
        expected: &HashMap<String, String>,
    ) -> Result<(), BrokerError> {
        let mut all = expected.iter();
        match all.all(|(name, value)| self.setting(group, name).unwrap_or_default() == value) {
            true => Ok(()),
            false => Err(BrokerError::new(
                Reason::UnknownGroup,
                format!("another request has created or deleted the queue of group {group}"),
            )),
        }
    }

    /// Returns whether a group is a queue of this topic, or may be a share group that reads it.
    pub fn may_read(&self, topic: TopicId, group: &GroupId) -> bool {
        let is_share_group = |own: &OwnConfig| queue_topics(&own.given).next().is_none();
        self.is_queue(topic, group) || self.by_group.get(group).is_some_and(is_share_group)
    }

    /// Returns the names of the dead-letter topics. For share groups, it returns only the names
    /// that do not depend on the topic.
    pub fn dead_letter_topics<'a>(
        &self,
        name_of: impl Fn(TopicId) -> Option<&'a TopicName>,
    ) -> BTreeSet<TopicName> {
        let any_topic = TopicName::new("_").ok();
        let mut names = BTreeSet::new();
        for (group, own) in &self.by_group {
            let mut topics = queue_topics(&own.given).filter_map(&name_of).peekable();
            let any_topic = any_topic.as_ref().filter(|_| topics.peek().is_none());
            let target = |topic: &TopicName| own.config.dead_letter_topic(topic, group).ok()?;
            names.extend(topics.filter_map(target));
            names.extend(any_topic.and_then(target));
        }
        names
    }

    /// Forgets the push subscriptions of a deleted topic, so that they do not count for the limit.
    pub(crate) fn forget_subscriptions(&mut self, topic: TopicId) {
        for ((_, group), _) in self.subscriptions.extract_if(|(it, _), _| *it == topic) {
            if let Some(own) = self.by_group.get_mut(&group) {
                let id = topic.to_string();
                Arc::make_mut(&mut own.push).retain(|name, _| !name.ends_with(&id));
            }
        }
    }

    pub(crate) fn subscriptions(&self) -> &HashMap<(TopicId, GroupId), Arc<PushTarget>> {
        &self.subscriptions
    }

    /// Returns the effective settings of a group.
    pub fn config(&self, group: &GroupId) -> Arc<GroupConfig> {
        let own = self.by_group.get(group);
        own.map_or_else(Arc::default, |own| Arc::clone(&own.config))
    }

    /// Returns whether a group has settings of its own.
    pub fn contains(&self, group: &GroupId) -> bool {
        self.by_group.contains_key(group)
    }

    /// Returns the groups that have settings, sorted by name.
    pub fn groups(&self) -> impl Iterator<Item = &GroupId> {
        self.by_group.keys()
    }

    /// Returns the settings of a group as clients gave them.
    pub fn given(&self, group: &GroupId) -> HashMap<String, String> {
        self.by_group
            .get(group)
            .map(|own| (*own.given).clone())
            .unwrap_or_default()
    }

    /// Returns whether a group had queues, and all of them have gone with their topics. `exists`
    /// says whether there is a topic with an id.
    pub fn is_abandoned(&self, group: &GroupId, exists: impl Fn(TopicId) -> bool) -> bool {
        self.topics_of(group).next().is_some() && !self.topics_of(group).any(exists)
    }

    /// Makes the first change of an abandoned group reset its old settings. Otherwise, the next
    /// queue would take the new settings for old ones too.
    pub(crate) fn without_leftovers(
        &self,
        mut alter: AlterGroup,
        exists: impl Fn(TopicId) -> bool,
    ) -> AlterGroup {
        // A share group keeps the settings with which it has started, but not those of an owner.
        let is_of_reader =
            (alter.set.keys().chain(&alter.reset)).any(|it| read_topic(it).is_some());
        if let Ok(group) = GroupId::new(&alter.group)
            && (!is_of_reader || self.owner(&group).is_some())
            && self.is_abandoned(&group, &exists)
        {
            alter.reset.extend(self.leftovers(&group, exists));
        }
        alter
    }

    /// Returns the settings that are left of a group's queues on deleted topics.
    fn leftovers(&self, group: &GroupId, exists: impl Fn(TopicId) -> bool) -> Vec<String> {
        let gone = self.topics_of(group).filter(|it| !exists(*it));
        let mut names: Vec<_> = gone
            .flat_map(|it| [queue_setting(it), Deletion::label(it)])
            .collect();
        // A filter or a limit of a deleted queue would make its successor lose messages.
        if self.is_abandoned(group, &exists) {
            let is_stale =
                |it: &String| GroupConfig::default_of(it).is_some() || is_owner_label(it);
            names.extend(self.given(group).into_keys().filter(is_stale));
        }
        names
    }

    /// Returns the change that gives a group the requested settings, and the defaults of a queue
    /// unless it has its own values. `exists` says whether there is a topic with an id.
    ///
    /// # Errors
    /// Returns an error if the resulting settings are invalid for the topic.
    pub fn change_for_queue(
        &self,
        (topic, group): (&TopicName, &GroupId),
        mut set: HashMap<String, String>,
        exists: impl Fn(TopicId) -> bool,
    ) -> Result<AlterGroup, BrokerError> {
        let (mut all, reset) = (self.given(group), self.leftovers(group, exists));
        all.retain(|name, _| !reset.contains(name));
        for (name, value) in GroupConfig::QUEUE_DEFAULTS {
            if !all.contains_key(name) {
                set.entry(name.to_owned())
                    .or_insert_with(|| value.to_owned());
            }
        }
        all.extend(set.clone());
        GroupConfig::checked(&all)?.dead_letter_topic(topic, group)?;
        let group = group.as_str().to_owned();
        Ok(AlterGroup { group, set, reset })
    }

    /// Returns the settings of all queue groups.
    pub fn queues(&self) -> Arc<QueueSettings> {
        Arc::clone(&self.queues)
    }

    /// Returns all settings of a group, sorted by name.
    pub fn list(&self, group: &GroupId) -> Vec<GroupSetting> {
        let own = self.by_group.get(group);
        let settings = GroupConfig::DEFAULTS.into_iter().map(|(name, default)| {
            let given = own.and_then(|own| own.given.get(name));
            GroupSetting {
                name,
                value: given.map_or(default, String::as_str).to_owned(),
                is_own: given.is_some(),
            }
        });
        settings.collect()
    }

    /// Returns the record for a change, or `None` if the change is already in effect.
    ///
    /// # Errors
    /// Returns an error if a setting is unknown or invalid, or if the cluster has too many groups
    /// with settings or too many push subscriptions.
    pub fn decide(&self, alter: AlterGroup) -> Result<Option<Record>, BrokerError> {
        let group = GroupId::new(&alter.group)?;
        let own = self.by_group.get(&group);
        let before = self.with_secrets(&group);
        let mut given = before.clone();
        given.retain(|name, _| !alter.reset.contains(name));
        given.extend(alter.set);
        config::keep_exchange(&before, &mut given);
        let subscriptions = push::prune(&mut given)?;
        if given == before {
            return Ok(None);
        }
        GroupConfig::checked(&given)?;
        if own.is_none() && self.by_group.size() >= MAX_GROUPS {
            return Err(invalid(format!(
                "the limit of {MAX_GROUPS} groups with settings is reached: reset some"
            )));
        }
        let others = self.subscriptions.keys().filter(|(_, it)| *it != group);
        if others.count() + subscriptions > MAX_SUBSCRIPTIONS {
            return Err(invalid(format!(
                "the limit of {MAX_SUBSCRIPTIONS} push subscriptions is reached: delete some"
            )));
        }
        Ok(Some(Record::GroupConfigChanged(GroupConfigChanged {
            group: alter.group,
            config: given,
        })))
    }

    fn with_secrets(&self, group: &GroupId) -> HashMap<String, String> {
        let mut all = self.given(group);
        for (name, value) in self.by_group.get(group).iter().flat_map(|own| &*own.push) {
            all.insert(name.clone(), value.expose_secret().to_owned());
        }
        all
    }

    /// Returns the records that create all settings.
    pub(crate) fn to_records(&self) -> impl Iterator<Item = Record> {
        // The settings of the scheduler come with each version.
        let stored = self.groups().filter(|it| it.as_str() != SCHEDULER_GROUP);
        stored.map(|group| {
            Record::GroupConfigChanged(GroupConfigChanged {
                group: group.as_str().to_owned(),
                config: self.with_secrets(group),
            })
        })
    }

    pub(crate) fn apply(&mut self, mut changed: GroupConfigChanged) {
        let Ok(group) = GroupId::new(&changed.group) else {
            return;
        };
        let config = Arc::new(GroupConfig::stored(&group, &changed.config));
        let before = self.by_group.get(&group).map(|own| Arc::clone(&own.given));
        for topic in before.iter().flat_map(|given| queue_topics(given)) {
            let groups = self.by_topic.get_mut(&topic);
            if groups.is_some_and(|it| it.remove(&group) && it.is_empty()) {
                self.by_topic.remove_mut(&topic);
            }
        }
        self.subscriptions.retain(|(_, it), _| *it != group);
        self.deletions.retain(|(_, it), _| *it != group);
        for (name, value) in &changed.config {
            // A node without roles creates a queue without a look at the mark of an earlier one.
            if let Some((topic, deletion)) = Deletion::parse(name, value)
                && !changed.config.contains_key(&queue_setting(topic))
            {
                self.deletions.insert((topic, group.clone()), deletion);
            }
        }
        for topic in queue_topics(&changed.config) {
            if let Some(target) = PushTarget::stored(topic, &changed.config) {
                self.subscriptions
                    .insert((topic, group.clone()), Arc::new(target));
            }
            let mut groups = self.by_topic.get(&topic).cloned().unwrap_or_default();
            groups.insert(group.clone());
            self.by_topic.insert_mut(topic, groups);
        }
        let queues = Arc::make_mut(&mut self.queues);
        if changed.config.is_empty() {
            queues.groups.remove_mut(&group);
            self.by_group.remove_mut(&group);
        } else {
            queues
                .groups
                .insert_mut(group.clone(), config.queue.clone());
            let push = changed.config.extract_if(|name, _| is_push_setting(name));
            let push = Arc::new(push.map(|(name, value)| (name, value.into())).collect());
            let given = Arc::new(changed.config);
            self.by_group.insert_mut(
                group,
                OwnConfig {
                    given,
                    push,
                    config,
                },
            );
        }
    }
}

#[cfg(test)]
mod tests;
