//! The tables `[[topic]]`.

use std::collections::{BTreeSet, HashMap};

use anyhow::{Context, Result, bail, ensure};
use quipu_broker::api::{MIN_INSYNC_REPLICAS, Role, majority};
use quipu_client::{Client, NewTopic, Topic};
use quipu_model::{IgnoredSetting, REDIS_STREAM, RemoteConfig, TopicConfig, TopicName};

use super::{
    catalog::Catalog,
    entry::{Entry, Field, Settings, changes},
    plan::{Action, Effect, Plan, describe_settings, with_details},
    scope::Patterns,
};

/// The limits that `CreateTopicRequest` documents.
pub(super) const MAX_PARTITIONS: u32 = 10_000;
const MAX_REPLICATION_FACTOR: u32 = 9;

#[derive(Debug)]
pub(super) struct WantedTopic {
    pub(super) line: usize,
    pub(super) name: String,
    pub(super) partitions: Option<u32>,
    replication_factor: Option<u32>,
    /// The values in the form in which a broker reports them.
    settings: Settings,
}

pub(super) fn parse_name(text: &str) -> Result<TopicName> {
    let name = TopicName::new(text)?;
    ensure!(
        !name.is_internal() && !name.is_schedule_topic(),
        "topic {name} belongs to the cluster: use another name"
    );
    Ok(name)
}

/// Checks a setting, and returns its value as a broker would report it.
fn normalize(name: &str, value: &str) -> Result<String> {
    ensure!(
        name != REDIS_STREAM,
        "{name} changes the owner of a topic: set it with `quipu topic alter`"
    );
    match IgnoredSetting::find(name) {
        Some(setting) => setting.check(value)?,
        None if name == MIN_INSYNC_REPLICAS => ensure!(
            value.parse().is_ok_and(|it: u8| it > 0),
            "{name} is invalid: use 1 to the majority of the replicas"
        ),
        None => {
            let config = TopicConfig::from_settings([(name, value)])?;
            return Ok(config.settings()[name].clone());
        }
    }
    Ok(value.to_owned())
}

impl WantedTopic {
    pub(super) fn read(table: &Field) -> Result<Self> {
        let keys = ["name", "partitions", "replication-factor", "config"];
        let entry = Entry::new(table, &keys)?;
        let mut settings = entry.settings()?;
        for (name, setting) in &mut settings {
            let value = normalize(name, &setting.value);
            setting.value = value.with_context(|| format!("line {}", setting.line))?;
        }
        Ok(Self {
            line: entry.line,
            name: entry.require("name", parse_name)?.to_string(),
            partitions: entry.count("partitions", MAX_PARTITIONS)?,
            replication_factor: entry.count("replication-factor", MAX_REPLICATION_FACTOR)?,
            settings,
        })
    }

    pub(super) fn plan(&self, catalog: &Catalog, plan: &mut Plan) -> Result<()> {
        let planned = match catalog.topics.get(&self.name) {
            Some(topic) => self.plan_changes(topic, catalog, plan),
            None => self.plan_creation(catalog.nodes, plan),
        };
        planned.with_context(|| format!("line {}: topic {}", self.line, self.name))
    }

    /// Plans a topic that its queue creates if it is missing.
    pub(super) fn plan_after_queue(&self, catalog: &Catalog, plan: &mut Plan) -> Result<()> {
        if catalog.topics.contains_key(&self.name) {
            return self.plan(catalog, plan);
        }
        let place = || format!("line {}: topic {}", self.line, self.name);
        ensure!(
            self.replication_factor.is_none(),
            "{}: its queue creates it with the cluster's default.replication.factor: remove replication-factor",
            place()
        );
        let none = HashMap::new();
        let set = changes(&self.settings, &none);
        check_together(&set, usual_replicas(catalog.nodes)).with_context(place)?;
        if !set.is_empty() {
            let details = describe_settings(&none, &set);
            let text = with_details(format!("topic {}", self.name), &details);
            let action = Action::AlterTopic(self.name.clone(), set);
            plan.add(Effect::Change, text, action);
        }
        Ok(())
    }

    fn plan_creation(&self, nodes: u32, plan: &mut Plan) -> Result<()> {
        let replicas = self.replication_factor.unwrap_or(usual_replicas(nodes));
        ensure!(
            replicas <= nodes,
            "it needs {replicas} nodes, but the cluster has {nodes}: lower replication-factor"
        );
        let none = HashMap::new();
        let config = changes(&self.settings, &none);
        check_together(&config, replicas)?;
        let mut details = Vec::from_iter(self.partitions.map(|it| format!("partitions {it}")));
        details.extend(self.replication_factor.map(|it| format!("replicas {it}")));
        details.extend(describe_settings(&none, &config));
        let text = with_details(format!("topic {}", self.name), &details);
        let topic = NewTopic {
            name: self.name.clone(),
            partitions: self.partitions,
            replication_factor: self.replication_factor,
            config,
        };
        plan.add(Effect::Create, text, Action::CreateTopic(topic));
        Ok(())
    }

    fn plan_changes(&self, topic: &Topic, catalog: &Catalog, plan: &mut Plan) -> Result<()> {
        check_owner(&self.name, catalog)?;
        let replicas = topic.replication_factor;
        ensure!(
            self.replication_factor.is_none_or(|it| it == replicas),
            "it has {replicas} replica(s): correct the file, or use `quipu topic alter --replication-factor`"
        );
        let mut set = changes(&self.settings, &topic.config);
        set.retain(|name, value| {
            let stored = IgnoredSetting::find(name).zip(topic.config.get(name));
            !stored.is_some_and(|(setting, stored)| setting.is_same(stored, value))
        });
        let all = changes(&self.settings, &HashMap::new());
        let action = Action::AlterTopic(self.name.clone(), all);
        if !set.is_empty() {
            ensure!(
                !topic.config.is_empty(),
                "its settings are hidden: an administrator can allow DescribeConfigs on it"
            );
            let mut after = topic.config.clone();
            after.extend(set.clone());
            check_together(&after, replicas)?;
            let details = describe_settings(&topic.config, &set);
            let text = with_details(format!("topic {}", self.name), &details);
            plan.add(Effect::Change, text, action);
        } else if !self.settings.is_empty() {
            plan.add(Effect::Pin, format!("topic {}", self.name), action);
        }
        plan_partitions(topic, self.partitions, plan)
    }
}

fn usual_replicas(nodes: u32) -> u32 {
    if nodes < 3 { 1 } else { 3 }
}

pub(super) fn check_owner(topic: &str, catalog: &Catalog) -> Result<()> {
    match catalog.foreign_owner(topic) {
        Some(owner) => bail!("{topic} has another owner ({owner}): remove it from the file"),
        None => Ok(()),
    }
}

pub(super) fn plan_partitions(topic: &Topic, wanted: Option<u32>, plan: &mut Plan) -> Result<()> {
    let (name, present) = (&topic.name, topic.partitions);
    let wanted = wanted.unwrap_or(present);
    ensure!(
        wanted >= present,
        "it has {present} partitions, and their number can only grow: correct the file"
    );
    if wanted > present {
        let text = format!(
            "topic {name}: partitions from {present} to {wanted}, which moves keys to other partitions"
        );
        let action = Action::AddPartitions(name.clone(), wanted);
        plan.add(Effect::Change, text, action);
    }
    Ok(())
}

fn effective(settings: &HashMap<String, String>) -> Result<TopicConfig> {
    let known = TopicConfig::NAMES.into_iter();
    let known = known.filter_map(|name| Some((name, settings.get(name)?.as_str())));
    Ok(TopicConfig::from_settings(known)?)
}

/// Checks the settings that depend on others.
fn check_together(settings: &HashMap<String, String>, replicas: u32) -> Result<()> {
    let max = majority(replicas as usize);
    let in_sync = settings.get(MIN_INSYNC_REPLICAS);
    ensure!(
        in_sync.and_then(|it| it.trim().parse::<usize>().ok()) <= Some(max),
        "{MIN_INSYNC_REPLICAS} exceeds the majority of {replicas} replica(s): use 1 to {max}"
    );
    ensure!(
        !RemoteConfig::is_enabled(settings) || !effective(settings)?.cleanup.compact,
        "it cannot be both compacted and tiered: set {} to false",
        RemoteConfig::ENABLE
    );
    Ok(())
}

/// Returns the logs and the topics of queues that `scope` names, and that the file lacks.
pub(super) fn undeclared<'a>(
    declared: &BTreeSet<&str>,
    scope: &Patterns,
    catalog: &'a Catalog,
) -> Vec<&'a Topic> {
    let undeclared = catalog.topics.values().filter(|topic| {
        let (name, roles) = (
            topic.name.as_str(),
            [Role::Log, Role::Unclaimed, Role::Queue],
        );
        let is_own = roles.into_iter().any(|role| catalog.has_role(name, role));
        is_own && !topic.internal && scope.matches(name) && !declared.contains(name)
    });
    undeclared.collect()
}

/// Refuses a plan that takes the last queue from a dead-letter topic that a user has created. Only
/// that queue shows what the topic is, so the next `--prune` would delete it as an unused log.
/// `earlier` has a queue for each dead-letter topic from before the plan.
pub(super) fn check_dead_letters(
    undeclared: &[&Topic],
    earlier: &HashMap<String, String>,
    in_use: &HashMap<String, String>,
) -> Result<()> {
    for Topic { name, .. } in undeclared {
        if let Some(queue) = earlier.get(name).filter(|_| !in_use.contains_key(name)) {
            bail!(
                "topic {name} can have dead letters of {queue}, which would no longer protect it from --prune, so nothing was changed: give it a [[topic]], leave it out of [prune], or run `quipu topic delete {name}`"
            );
        }
    }
    Ok(())
}

/// `in_use` has the reason to keep each topic that a queue needs.
pub(super) fn prune(
    undeclared: &[&Topic],
    in_use: &HashMap<String, String>,
    catalog: &Catalog,
    plan: &mut Plan,
) {
    for topic in undeclared {
        let name = &topic.name;
        let schedules = format!("{}{}", TopicName::SCHEDULE_PREFIX, topic.id);
        match in_use.get(name) {
            Some(reason) => plan.keep(format!("topic {name}: {reason}")),
            None if catalog.topics.contains_key(&schedules) => {
                plan.keep(format!("topic {name}: it has or had schedules"));
            }
            None => {
                let text = format!(
                    "topic {name} ({}) with all its records and the positions of its groups",
                    topic.id
                );
                let action = Action::DeleteTopic(name.clone());
                plan.add(Effect::Delete, text, action);
            }
        }
    }
}

/// If the user may not read the settings of the cluster, the broker refuses the deletion later.
pub(super) async fn check_deletion_is_enabled(client: &Client) -> Result<()> {
    let settings = client.operations().config().await.unwrap_or_default();
    let switch = settings.iter().find(|it| it.name == "delete.topic.enable");
    ensure!(
        !switch.is_some_and(|it| it.value.trim().eq_ignore_ascii_case("false")),
        "the cluster forbids deleting topics, so nothing was changed: remove topics from [prune], or run `quipu cluster config --reset delete.topic.enable`"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use quipu_client::NewTopic;
    use quipu_testing::TestCluster;

    use super::{Catalog, Plan, prune, undeclared};
    use crate::apply::file::Wanted;

    #[tokio::test]
    async fn a_plan_leaves_the_successor_of_its_topic_as_it_is() {
        let cluster = TestCluster::start(1).await.unwrap();
        let client = cluster.client();
        let admin = client.admin();
        let create = async || {
            let topic = NewTopic {
                name: "old".to_owned(),
                partitions: None,
                replication_factor: None,
                config: Default::default(),
            };
            admin.create_topic(topic).await.unwrap()
        };
        let file = "[[topic]]\nname='old'\nconfig.retention.ms=1\n[prune]\ntopics='*'";
        let wanted = Wanted::parse(file, true).unwrap();
        create().await;
        let producer = client.producer(Default::default()).await.unwrap();
        let record = quipu_client::Record::new("old").value("a");
        producer.send(record).await.unwrap();
        let catalog = Catalog::read(&client).await.unwrap();
        let (mut deletion, mut change) = (Plan::default(), Plan::default());
        let undeclared = undeclared(&Default::default(), &wanted.scope.topics, &catalog);
        prune(&undeclared, &Default::default(), &catalog, &mut deletion);
        wanted.topics[0].plan(&catalog, &mut change).unwrap();
        for plan in [&mut deletion, &mut change] {
            plan.review(&client, false).await.unwrap();
        }

        admin.delete_topic("old").await.unwrap();
        let successor = create().await;
        for plan in [deletion, change] {
            let error = format!("{:#}", plan.execute(&client).await.unwrap_err());
            assert!(
                error.contains("old was deleted and created again"),
                "{error}"
            );
        }
        assert_eq!(admin.list_topics(false).await.unwrap(), [successor]);
    }
}
