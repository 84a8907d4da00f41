//! The guard of the changes that can lose data or a quorum.
//!
//! A plan says what a change loses. It also has the topic ids and the offsets that it has seen, so
//! any node can apply it, and a repetition finds nothing left to do. No node remembers a plan.

mod contents;
mod deletions;
mod groups;
mod mirrors;
mod settings;

use std::sync::Arc;

use futures::future::BoxFuture;
use quipu_metadata::{BrokerError, Reason, Topic};
use quipu_model::acl::Operation;
use quipu_proto::v1::{Applied, Change, Plan, change::Kind};

use super::session::{Resource, Session};

/// The requests about plans of a [`Session`].
#[derive(Clone, Copy, Debug)]
pub struct PlanCalls<'a> {
    session: &'a Session,
}

impl Session {
    /// Returns the requests about plans.
    pub fn plans(&self) -> PlanCalls<'_> {
        PlanCalls { session: self }
    }
}

impl<'a> PlanCalls<'a> {
    /// Returns what a change would lose.
    ///
    /// # Errors
    /// Returns an error if the change is invalid, or if the client may not make it.
    pub fn prepare(self, change: Change) -> BoxFuture<'a, Result<Plan, BrokerError>> {
        Box::pin(async move {
            let is_open = change.includes_new_records;
            let plan = match kind(Some(&change))? {
                Kind::AlterTopic(alter) => self.plan_topic_settings(alter).await?,
                Kind::AlterCluster(alter) => self.plan_cluster_settings(alter).await?,
                Kind::AlterQueue(alter) => self.plan_queue_settings(alter).await?,
                Kind::AddPartitions(add) => self.plan_partitions(add).await?,
                Kind::SetReplicationFactor(set) => self.plan_replicas(set)?,
                Kind::StartMaintenance(node) => self.plan_maintenance(*node).await?,
                Kind::PromoteMirror(promotion) => self.plan_promotion(promotion).await?,
                Kind::DeleteTopic(name) => self.plan_topic_deletion(name, is_open).await?,
                Kind::DeleteRecords(deletion) => self.plan_record_deletion(deletion).await?,
                Kind::PurgeQueue(queue) => self.plan_purge(queue).await?,
                Kind::DeleteQueue(queue) => self.plan_queue_deletion(queue, is_open).await?,
                Kind::DeleteGroup(group) => self.plan_group_deletion(group).await?,
                Kind::ResetOffsets(reset) => self.plan_reset(reset).await?,
            };
            let change = Some(change);
            Ok(Plan { change, ..plan })
        })
    }

    /// Guards a request whose name does not say that it loses something.
    ///
    /// # Errors
    /// Returns the errors of [`Self::prepare`], and an error if the plan has a loss.
    pub fn require_harmless(self, kind: Kind) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            let change = Change {
                kind: Some(kind),
                ..Change::default()
            };
            let plan = self.prepare(change).await?;
            match plan.losses.is_empty() {
                true => Ok(()),
                false => Err(unconfirmed_error("the change needs a confirmation", &plan)),
            }
        })
    }

    /// Makes the change of a plan.
    ///
    /// # Errors
    /// Returns the errors of the change, and an error if it would lose more than the plan has.
    pub fn apply(self, plan: Plan) -> BoxFuture<'a, Result<Applied, BrokerError>> {
        Box::pin(async move {
            match kind(plan.change.as_ref())? {
                Kind::DeleteTopic(name) => self.delete_topic(name, &plan).await,
                Kind::DeleteRecords(deletion) => self.delete_records(&deletion.topic, &plan).await,
                Kind::PurgeQueue(queue) => self.purge(queue, &plan).await,
                Kind::DeleteQueue(queue) => self.delete_queue(queue, &plan).await,
                Kind::DeleteGroup(group) => self.delete_group(group, &plan).await,
                Kind::ResetOffsets(reset) => self.reset(reset, &plan).await,
                Kind::AlterTopic(alter) => self.alter_topic(alter, &plan).await,
                Kind::AlterCluster(alter) => self.alter_cluster(alter, &plan).await,
                Kind::AlterQueue(alter) => self.alter_queue(alter, &plan).await,
                Kind::AddPartitions(add) => self.add_partitions(add, &plan).await,
                Kind::SetReplicationFactor(set) => self.set_replicas(set, &plan).await,
                Kind::StartMaintenance(node) => self.start_maintenance(*node, &plan).await,
                Kind::PromoteMirror(promotion) => self.promote(promotion, &plan).await,
            }
        })
    }

    /// Returns the topic, if the client may do this to it.
    async fn topic(self, operation: Operation, name: &str) -> Result<Arc<Topic>, BrokerError> {
        let services = self.session.authorize(operation, Resource::Topic(name))?;
        // Another node can have changed the topic a moment ago.
        services.node.controller()?.catch_up().await?;
        self.session.topics().topic_for(operation, name)
    }

    /// Like [`Self::topic`], but fails for the successor of the plan's topic.
    async fn planned_topic(
        self,
        operation: Operation,
        name: &str,
        plan: &Plan,
    ) -> Result<Arc<Topic>, BrokerError> {
        let topic = self.topic(operation, name).await?;
        match plan.topic_ids.get(name) == Some(&topic.id.to_string()) {
            true => Ok(topic),
            false => Err(replaced_error(name)),
        }
    }

    /// Returns the plan that the change has now. Fails if it concerns other topics.
    async fn prepare_again(self, plan: &Plan) -> Result<Plan, BrokerError> {
        let present = self
            .prepare(plan.change.clone().unwrap_or_default())
            .await?;
        let mut ids = plan.topic_ids.iter();
        match ids.find(|(name, id)| present.topic_ids.get(*name).is_some_and(|it| it != *id)) {
            Some((name, _)) => Err(replaced_error(name)),
            None => Ok(present),
        }
    }
}

fn kind(change: Option<&Change>) -> Result<&Kind, BrokerError> {
    change.and_then(|it| it.kind.as_ref()).ok_or_else(|| {
        let message =
            "the request has no change that this node knows: set one, or upgrade the node";
        BrokerError::new(Reason::InvalidRequest, message)
    })
}

/// Returns a plan that concerns one topic, and has no loss yet.
fn plan_for(topic: &Topic, effect: String) -> Plan {
    Plan {
        effect,
        topic_ids: [(topic.name.to_string(), topic.id.to_string())].into(),
        ..Plan::default()
    }
}

/// Returns the result of a call that has taken this many of the planned records.
fn applied(records: u64, planned: u64) -> Applied {
    Applied {
        records,
        earlier: planned.saturating_sub(records),
    }
}

fn unconfirmed_error(cause: &str, plan: &Plan) -> BrokerError {
    let message = format!(
        "nothing was changed, because {cause}: {}. Review its plan, and confirm that",
        plan.losses.join("; ")
    );
    BrokerError::new(Reason::ConfirmationRequired, message)
}

fn outdated_error(present: &Plan) -> BrokerError {
    unconfirmed_error("the change now loses more than its plan has shown", present)
}

fn replaced_error(name: &str) -> BrokerError {
    let message = format!(
        "topic {name} was deleted and created again after the plan was made, and is left as it is: make a new plan"
    );
    BrokerError::new(Reason::UnknownTopic, message)
}
