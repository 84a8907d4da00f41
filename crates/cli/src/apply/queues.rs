//! The tables `[[queue]]`.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use anyhow::{Context, Result, anyhow, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use quipu_broker::api::{GroupConfig, GroupId, Role};
use quipu_client::{Client, Queue, QueueConfig, QueueLength, Subscriptions};
use quipu_metadata::GroupConfigs;
use quipu_model::{TopicName, escape_group, units::parse_duration};

use super::{
    catalog::Catalog,
    entry::{Entry, Field, Setting, Settings, add_setting, changes},
    plan::{Action, Effect, Plan, describe_settings, with_details},
    scope::Scope,
    topics::{MAX_PARTITIONS, WantedTopic, check_owner, parse_name, plan_partitions},
};
use crate::queue::{
    OPTION_SETTINGS,
    shared::{default_settings, inherited},
};

const MAX_CONCURRENT_DESCRIPTIONS: usize = 16;
const DEAD_LETTER_TOPIC: &str = "errors.deadletterqueue.topic.name";

type Values = HashMap<String, String>;
/// The topic and the group.
type Name = (String, String);

#[derive(Debug)]
pub(super) struct WantedQueue {
    pub(super) line: usize,
    pub(super) topic: TopicName,
    pub(super) group: GroupId,
    pub(super) partitions: Option<u32>,
    pub(super) settings: Settings,
}

fn subject(topic: &str, group: &str) -> String {
    match topic == group {
        true => format!("queue {topic}"),
        false => format!("queue {topic} of group {group}"),
    }
}

/// Converts durations with units, separated by commas.
fn milliseconds(text: &str) -> Result<String, String> {
    let parts = text.split_terminator(',');
    let parts = parts.map(|it| parse_duration(it.trim()).map(|it| it.as_millis().to_string()));
    Ok(parts.collect::<Result<Vec<_>, _>>()?.join(","))
}

impl WantedQueue {
    pub(super) fn read(table: &Field) -> Result<Self> {
        let mut keys = vec!["topic", "group", "partitions", "config"];
        keys.extend(OPTION_SETTINGS.map(|it| it.0));
        let entry = Entry::new(table, &keys)?;
        let mut settings = entry.settings()?;
        for (name, setting) in &settings {
            let names = GroupConfig::DEFAULTS.map(|it| it.0);
            ensure!(
                names.contains(&name.as_str()),
                "line {}: the setting {name:?} is unknown: the settings of a queue are {}",
                setting.line,
                names.join(", ")
            );
        }
        for (key, name) in OPTION_SETTINGS {
            let Some(field) = entry.field(key) else {
                continue;
            };
            let (mut value, line) = (field.joined()?, field.line);
            if name.ends_with(".ms") {
                value = milliseconds(&value).map_err(|it| anyhow!("{}: {it}", field.place()))?;
            }
            add_setting(&mut settings, name, Setting { value, line })?;
        }
        let topic = entry.require("topic", parse_name)?;
        let group = |text: &str| GroupId::new(text).map_err(|cause| anyhow!("{cause}"));
        let queue = Self {
            line: entry.line,
            group: entry
                .get("group", group)?
                .map_or_else(|| group(topic.as_str()), Ok)?,
            topic,
            partitions: entry.count("partitions", MAX_PARTITIONS)?,
            settings,
        };
        queue.check(changes(&queue.settings, &Values::new()))?;
        Ok(queue)
    }

    pub(super) fn name(&self) -> Name {
        (self.topic.to_string(), self.group.as_str().to_owned())
    }

    /// Checks settings with the code of the brokers.
    fn check(&self, values: Values) -> Result<()> {
        let name = (&self.topic, &self.group);
        let checked = GroupConfigs::default().change_for_queue(name, values, |_| true);
        checked.map(drop).map_err(|error| {
            let cause = error.to_string();
            let named = self.settings.iter().find(|it| cause.starts_with(it.0));
            anyhow!("line {}: {cause}", named.map_or(self.line, |it| it.1.line))
        })
    }
}

/// The queues of a cluster. Planning updates them to their state after the plan.
#[derive(Debug, Default)]
pub(super) struct Queues {
    lengths: BTreeMap<Name, QueueLength>,
    /// By group, because its settings apply to all its topics. Empty if they are hidden.
    settings: HashMap<String, Values>,
    subscriptions: BTreeSet<Name>,
    /// The topics that AMQP queues read. Such a queue need not own its topic.
    amqp_topics: BTreeSet<String>,
}

impl Queues {
    pub(super) async fn read(
        client: &Client,
        wanted: &[WantedQueue],
        scope: &Scope,
    ) -> Result<Self> {
        let mut queues = Self::default();
        let prunes = !scope.later_topics.is_empty() || !scope.queues.is_empty();
        if wanted.is_empty() && !prunes {
            return Ok(queues);
        }
        let groups: BTreeSet<_> = wanted.iter().map(|it| it.group.as_str()).collect();
        let mut described = BTreeMap::new();
        for listed in Queue::list(client).await? {
            let name = listed.queue.unwrap_or_default();
            if prunes || groups.contains(name.group.as_str()) {
                let queue = Queue::with_group(client, &name.topic, &name.group);
                described.insert(name.group.clone(), queue);
            }
            let length = listed.length.unwrap_or_default();
            queues.lengths.insert((name.topic, name.group), length);
        }
        let describing = stream::iter(described).map(|(group, queue)| async move {
            queue.describe().await.map(|it| (group, it.settings))
        });
        queues.settings = describing
            .buffer_unordered(MAX_CONCURRENT_DESCRIPTIONS)
            .try_collect()
            .await?;
        if !scope.queues.is_empty() {
            let all = Subscriptions::new(client).list().await?.into_iter();
            let names = all.filter_map(|it| it.queue);
            queues.subscriptions = names.map(|it| (it.topic, it.group)).collect();
            let amqp = client.operations().amqp_topology("", "").await?;
            // The list has every queue, because AMQP clients can use each.
            let all = amqp.queues.into_iter();
            let readers = all.filter(|it| it.arguments.contains("\"x-quipu-topic\""));
            queues.amqp_topics = readers.map(|it| it.topic).collect();
        }
        Ok(queues)
    }

    /// `tables` describe topics that the queues create if they are missing.
    pub(super) fn plan(
        &mut self,
        wanted: &[WantedQueue],
        tables: &[&WantedTopic],
        catalog: &Catalog,
        plan: &mut Plan,
    ) -> Result<()> {
        // Only an existing queue may change the settings that its group shares. The first queue of
        // a missing topic creates it, and owns it if it has its name.
        let mut wanted: Vec<_> = wanted.iter().collect();
        wanted.sort_by_key(|it| {
            let is_new = !self.lengths.contains_key(&it.name());
            (is_new, it.topic.as_str() != it.group.as_str())
        });
        let partitions = wanted.iter();
        let partitions = partitions.filter_map(|it| Some((it.topic.as_str(), it.partitions?)));
        let of_tables = tables.iter();
        let of_tables = of_tables.filter_map(|it| Some((it.name.as_str(), it.partitions?)));
        let partitions: HashMap<_, _> = partitions.chain(of_tables).collect();
        for queue in &wanted {
            let (topic, group) = queue.name();
            let place = || format!("line {}: {}", queue.line, subject(&topic, &group));
            // The settings of a group also apply to the topic with its name.
            check_owner(&group, catalog).with_context(place)?;
            if let Some(found) = catalog
                .topics
                .get(&topic)
                .filter(|_| queue.partitions.is_some())
            {
                check_owner(&topic, catalog).with_context(place)?;
                plan_partitions(found, queue.partitions, plan).with_context(place)?;
            }
            ensure!(
                queue.settings.is_empty()
                    || !self.settings.get(&group).is_some_and(Values::is_empty),
                "{}: its settings are hidden: an administrator can allow DescribeConfigs on its group",
                place()
            );
            let is_new_topic = !catalog.topics.contains_key(&topic);
            let partitions = partitions.get(topic.as_str()).filter(|_| is_new_topic);
            self.plan_settings(queue, partitions.copied(), plan)?;
        }
        Ok(())
    }

    fn plan_settings(
        &mut self,
        queue: &WantedQueue,
        partitions: Option<u32>,
        plan: &mut Plan,
    ) -> Result<()> {
        let (topic, group) = queue.name();
        let before = self.settings.get(&group).cloned().unwrap_or_default();
        let mut after = match self.settings.contains_key(&group) {
            true => before.clone(),
            false => default_settings(),
        };
        let set = changes(&queue.settings, &before);
        after.extend(set.clone());
        queue.check(after.clone())?;
        let mut details = Vec::from_iter(partitions.map(|it| format!("partitions {it}")));
        details.extend(describe_settings(&before, &set));
        let names = self.lengths.keys().filter(|_| !set.is_empty());
        let others = names.filter(|it| it.1 == group && it.0 != topic);
        let others: Vec<_> = others.map(|it| subject(&it.0, &it.1)).collect();
        let effect = match self.lengths.contains_key(&queue.name()) {
            true if set.is_empty() => return Ok(()),
            true => {
                details.extend(others.iter().map(|it| format!("also for {it}")));
                Effect::Change
            }
            false => {
                ensure!(
                    others.is_empty(),
                    "line {}: the new {} would change the settings of {}: use another group or the same settings, or add that queue to the file",
                    queue.line,
                    subject(&topic, &group),
                    others.join(" and ")
                );
                details.extend(inherited(&after, &changes(&queue.settings, &Values::new())));
                self.lengths.insert(queue.name(), QueueLength::default());
                Effect::Create
            }
        };
        let config = QueueConfig {
            partitions,
            // The call gives a queue's defaults to the settings that its group only inherits.
            settings: changes(&queue.settings, &Values::new()),
            ..QueueConfig::default()
        };
        let text = with_details(subject(&topic, &group), &details);
        plan.add(effect, text, Action::SetQueue(topic, group.clone(), config));
        self.settings.insert(group, after);
        Ok(())
    }

    /// Deletes the queues that the file lacks, unless another protocol may own them.
    pub(super) fn prune(
        &mut self,
        wanted: &[WantedQueue],
        scope: &Scope,
        catalog: &Catalog,
        plan: &mut Plan,
    ) {
        let wanted: BTreeSet<_> = wanted.iter().map(WantedQueue::name).collect();
        self.lengths.retain(|name, length| {
            let (topic, group) = name;
            let is_foreign = catalog.foreign_owner(topic).is_some();
            if !scope.queues.matches(topic) || wanted.contains(name) || is_foreign {
                return true;
            }
            let subject = subject(topic, group);
            let doubt = if self.subscriptions.contains(name) {
                "it is a push subscription"
            } else if self.amqp_topics.contains(topic) {
                "it can be the AMQP queue that reads this topic"
            } else if self.settings.get(group).is_none_or(Values::is_empty) {
                "its settings are hidden"
            } else if topic == group && !catalog.has_role(topic, Role::Queue) {
                "it does not own its topic, so it can be a queue of SQS or AMQP"
            } else {
                let unfinished = length.waiting + length.locked + length.delayed;
                let text = match unfinished {
                    0 => subject,
                    _ => format!("{subject} with its unfinished messages"),
                };
                let action = Action::DeleteQueue(topic.clone(), group.clone());
                plan.add(Effect::Delete, text, action);
                return false;
            };
            plan.keep(format!("{subject}: {doubt}"));
            true
        });
    }

    /// Returns the topics that the queues read or send dead letters to, each with the reason.
    pub(super) fn topics_in_use(&self) -> Values {
        let mut in_use = HashMap::new();
        for (target, queue) in self.dead_letter_topics() {
            in_use.insert(target, format!("{queue} sends its dead letters there"));
        }
        for (topic, group) in self.lengths.keys() {
            in_use.insert(topic.clone(), format!("{} reads it", subject(topic, group)));
        }
        in_use
    }

    /// Returns the visible topics that the queues send dead letters to, each with one such queue.
    pub(super) fn dead_letter_topics(&self) -> Values {
        let targets = self.lengths.keys().filter_map(|(topic, group)| {
            let target = self.dead_letter_template(group)?.replace("{topic}", topic);
            let target = target.replace("{group}", &escape_group(group));
            Some((target, subject(topic, group)))
        });
        targets.collect()
    }

    pub(super) fn check_dead_letter_topics_are_visible(&self) -> Result<()> {
        for (topic, group) in self.lengths.keys() {
            ensure!(
                self.dead_letter_template(group).is_some(),
                "no topic can be pruned while the dead-letter topic of {} is hidden: an administrator can allow DescribeConfigs on its group",
                subject(topic, group)
            );
        }
        Ok(())
    }

    fn dead_letter_template(&self, group: &str) -> Option<&String> {
        self.settings.get(group)?.get(DEAD_LETTER_TOPIC)
    }
}
