//! The changes that make a cluster match a file.

use std::{collections::HashMap, fmt};

use anyhow::{Context, Result};
use quipu_client::{
    Change, Client, NewTopic, Queue, QueueConfig, QueueName, QuotaChange, Schema,
    acl::Acl,
    operations::{ConnectionQuota, RequestQuota},
};

use crate::{acl, table::escape, topic::print_warnings};

/// So many ACLs fit into one request.
const MAX_BATCH_ACLS: usize = 1000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Create,
    Change,
    Delete,
    /// Sets values that are in effect. A client cannot see whether a topic only inherits them, and
    /// a broker ignores those that are its own. The plan does not show such a step.
    Pin,
}

#[derive(Debug, PartialEq)]
pub(super) enum Action {
    CreateAcl(Acl),
    /// With the subject.
    SetCompatibility(String, &'static str),
    RegisterSchema(String, Schema),
    CreateTopic(NewTopic),
    AlterTopic(String, HashMap<String, String>),
    AddPartitions(String, u32),
    /// With the topic and the group.
    SetQueue(String, String, QueueConfig),
    SetByteQuota(QuotaChange),
    SetRequestQuota(RequestQuota),
    SetConnectionQuota(ConnectionQuota),
    DeleteQueue(String, String),
    DeleteTopic(String),
    DeleteAcl(Acl),
}

impl Action {
    /// Returns the part that can lose data.
    fn change(&self) -> Option<Change> {
        let queue = |topic: &String, group: &String| QueueName {
            topic: topic.clone(),
            group: group.clone(),
        };
        Some(match self {
            Self::AlterTopic(topic, set) => Change::alter_topic(topic, set.clone(), Vec::new()),
            Self::AddPartitions(topic, count) => Change::add_partitions(topic, *count),
            Self::SetQueue(topic, group, config) => {
                Change::alter_queue(queue(topic, group), config.settings.clone())
            }
            Self::DeleteQueue(topic, group) => Change::delete_queue(queue(topic, group)),
            Self::DeleteTopic(topic) => Change::delete_topic(topic),
            _ => return None,
        })
    }
}

#[derive(Debug, PartialEq)]
pub(super) struct Step {
    effect: Effect,
    text: String,
    /// What the broker has found that the step loses.
    guard: Option<quipu_client::Plan>,
    action: Action,
}

#[derive(Debug, Default, PartialEq)]
pub(super) struct Plan {
    steps: Vec<Step>,
    /// Why the cluster keeps something that the file lacks.
    kept: Vec<String>,
}

impl Plan {
    pub(super) fn add(&mut self, effect: Effect, text: String, action: Action) {
        self.steps.push(Step {
            effect,
            text,
            guard: None,
            action,
        });
    }

    pub(super) fn keep(&mut self, reason: String) {
        self.kept.push(reason);
    }

    /// Returns whether the plan shows no step.
    pub(super) fn is_empty(&self) -> bool {
        count_shown(&self.steps) == 0
    }

    pub(super) fn deletes_topics(&self) -> bool {
        let deletes = |step: &Step| matches!(step.action, Action::DeleteTopic(_));
        self.steps.iter().any(deletes)
    }

    pub(super) fn is_destructive(&self) -> bool {
        let destroys = |step: &Step| step.effect == Effect::Delete || step.guard.is_some();
        self.steps.iter().any(destroys)
    }

    /// Asks the broker what each step loses. `has_answer` says that nobody will read the figures.
    pub(super) async fn review(&mut self, client: &Client, has_answer: bool) -> Result<()> {
        for step in self.steps.iter_mut().filter(|it| it.effect != Effect::Pin) {
            let Some(change) = step.action.change() else {
                continue;
            };
            let change = if has_answer {
                change.with_new_records()
            } else {
                change
            };
            step.guard = match client.plans().prepare(&change).await {
                // An earlier step creates the topic, or grants the right. The broker checks again.
                Err(error) if error.is_unknown_resource() || error.is_forbidden() => None,
                plan => Some(plan.with_context(|| step.text.clone())?)
                    .filter(|it| !it.losses().is_empty()),
            };
        }
        Ok(())
    }

    /// Returns whether both plans make the same changes.
    pub(super) fn has_steps_of(&self, other: &Self) -> bool {
        let same = |(a, b): (&Step, &Step)| a.text == b.text && a.action == b.action;
        self.steps.len() == other.steps.len() && self.steps.iter().zip(&other.steps).all(same)
    }

    /// Gives the warnings of the steps without taking them.
    pub(super) async fn warn(&self, client: &Client) {
        let mut acls = Vec::new();
        for step in &self.steps {
            let (topic, config) = match &step.action {
                Action::CreateTopic(topic) => (&topic.name, &topic.config),
                Action::AlterTopic(topic, set) => (topic, set),
                Action::CreateAcl(acl) => {
                    acls.push(acl.clone());
                    continue;
                }
                _ => continue,
            };
            print_warnings(client, topic, config.clone()).await;
        }
        acl::print_warnings(&client.access(), &acls).await;
    }

    /// Takes the steps in their order, and stops at the first failure.
    pub(super) async fn execute(&self, client: &Client) -> Result<()> {
        let is_same_request = |a: &Step, b: &Step| {
            matches!(
                (&a.action, &b.action),
                (Action::CreateAcl(_), Action::CreateAcl(_))
                    | (Action::DeleteAcl(_), Action::DeleteAcl(_))
            )
        };
        let runs = self.steps.chunk_by(is_same_request);
        let (mut done, all) = (0, count_shown(&self.steps));
        for batch in runs.flat_map(|run| run.chunks(MAX_BATCH_ACLS)) {
            send(client, batch).await.with_context(|| {
                let step = &batch[0].text;
                format!("{done} of {all} changes are made, and a second run continues at `{step}`")
            })?;
            done += count_shown(batch);
        }
        self.warn(client).await;
        Ok(())
    }
}

fn count_shown(steps: &[Step]) -> usize {
    steps.iter().filter(|it| it.effect != Effect::Pin).count()
}

/// Takes one step, or several that create or delete ACLs.
async fn send(client: &Client, batch: &[Step]) -> Result<()> {
    if let Some(plan) = &batch[0].guard {
        client.plans().apply(plan).await?;
        // The plan of a queue has only its settings.
        if !matches!(batch[0].action, Action::SetQueue(..)) {
            return Ok(());
        }
    }
    let acls = batch.iter().filter_map(|step| match &step.action {
        Action::CreateAcl(acl) | Action::DeleteAcl(acl) => Some(acl.clone()),
        _ => None,
    });
    let acls: Vec<_> = acls.collect();
    let (admin, operations, schemas) = (client.admin(), client.operations(), client.schemas());
    let sent = match &batch[0].action {
        Action::CreateAcl(_) => client.access().create_acls(&acls).await,
        Action::SetCompatibility(subject, level) => schemas
            .set_compatibility(Some(subject), level)
            .await
            .map(drop),
        Action::RegisterSchema(subject, schema) => {
            schemas.register(subject, schema).await.map(drop)
        }
        Action::CreateTopic(topic) => admin.create_topic(topic.clone()).await.map(drop),
        Action::AlterTopic(topic, set) => {
            let altering = admin.alter_topic_config(topic, set.clone(), Vec::new());
            altering.await.map(drop)
        }
        Action::AddPartitions(topic, count) => admin.add_partitions(topic, *count).await.map(drop),
        Action::SetQueue(topic, group, config) => {
            let queue = Queue::with_group(client, topic, group);
            queue.create(config.clone()).await
        }
        Action::SetByteQuota(change) => admin.alter_quota(change.clone()).await.map(drop),
        Action::SetRequestQuota(quota) => operations.alter_request_quota(quota).await,
        Action::SetConnectionQuota(quota) => operations.alter_connection_quota(quota).await,
        Action::DeleteQueue(topic, group) => Queue::with_group(client, topic, group).delete().await,
        Action::DeleteTopic(topic) => admin.delete_topic(topic).await,
        Action::DeleteAcl(_) => client.access().delete_acls(&acls).await.map(drop),
    };
    Ok(sent?)
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for step in &self.steps {
            let verb = match step.effect {
                Effect::Create => "create",
                Effect::Change => "change",
                Effect::Delete => "delete",
                Effect::Pin => continue,
            };
            writeln!(f, "{verb} {}", escape(&step.text))?;
            for loss in step.guard.iter().flat_map(quipu_client::Plan::losses) {
                writeln!(f, "  warning: {}", escape(loss))?;
            }
        }
        for reason in &self.kept {
            writeln!(f, "keep {}", escape(reason))?;
        }
        if self.is_empty() {
            return write!(f, "nothing to change");
        }
        let [create, change, delete] = [Effect::Create, Effect::Change, Effect::Delete]
            .map(|effect| self.steps.iter().filter(|it| it.effect == effect).count());
        write!(
            f,
            "plan: {create} to create, {change} to change, {delete} to delete"
        )
    }
}

/// Describes the settings that get a value, with their earlier values if there are any.
pub(super) fn describe_settings(
    before: &HashMap<String, String>,
    set: &HashMap<String, String>,
) -> Vec<String> {
    let described = set.iter().map(|(name, value)| match before.get(name) {
        Some(old) => format!("{name} from {old:?} to {value:?}"),
        None => format!("{name}={value}"),
    });
    let mut described: Vec<_> = described.collect();
    described.sort();
    described
}

pub(super) fn with_details(subject: String, details: &[String]) -> String {
    match details {
        [] => subject,
        _ => format!("{subject}: {}", details.join(", ")),
    }
}
