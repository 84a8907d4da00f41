//! Plans of changes that last: settings, partitions, replicas and maintenance.
//!
//! Such a change also applies to later records. So its plan stays valid while the values that it
//! has shown do, and while its loss has not grown much.

use std::{
    collections::{BTreeSet, HashMap},
    time::Duration,
};

use futures::{StreamExt, TryStreamExt, stream};
use quipu_health::checks::check_resilience;
use quipu_metadata::{AlteredTopic, BrokerError, GroupConfig, Reason, ShorterRetention};
use quipu_model::{
    NodeId, Offset, TimestampMs, TopicConfig,
    acl::Operation,
    units::{format_bytes, format_seconds},
};
use quipu_plain::ReadFrom;
use quipu_proto::v1::{
    AddPartitionsRequest, AlterClusterConfigRequest, AlterQueue, AlterTopicConfigRequest, Applied,
    Plan, SetReplicationFactorRequest,
};
use quipu_queues::{NewQueue, QueueName};

use super::{
    PlanCalls,
    contents::{Amount, Contents, MAX_CONCURRENT_LOOKUPS},
    deletions::unfinished,
    outdated_error, plan_for,
};
use crate::api::session::Resource;

/// A record that retention takes within this time counts as one that the change deletes.
const IMMINENT: Duration = Duration::from_secs(60);
/// The loss of a busy topic grows while a person reads its plan, but not by more than this factor.
const MAX_GROWTH: u64 = 2;
const MAX_LISTED_TOPICS: usize = 20;

/// What new settings take from one topic.
#[derive(Default)]
struct TopicLosses {
    words: Vec<String>,
    amount: Amount,
}

impl PlanCalls<'_> {
    pub(super) async fn plan_topic_settings(
        self,
        alter: &AlterTopicConfigRequest,
    ) -> Result<Plan, BrokerError> {
        let topic = self.topic(Operation::AlterConfigs, &alter.name).await?;
        let (set, reset) = (alter.set.clone(), alter.reset.clone());
        (self.session.topics()).check_settings(&alter.name, set, reset)?;
        let mut plan = plan_for(
            &topic,
            format!("change the settings of topic {}", topic.name),
        );
        let image = self.session.unrestricted().node.metadata.image();
        let altered = AlteredTopic::new(&image, topic, alter)?;
        let losses = self.topic_losses(&altered).await?;
        plan.details = changed_limits(&altered.topic.config, &altered.after);
        plan.losses = losses.words;
        if self.session.may_describe(Resource::Topic(&alter.name)) {
            losses.amount.note_in(&mut plan);
        }
        Ok(plan)
    }

    pub(super) async fn plan_cluster_settings(
        self,
        alter: &AlterClusterConfigRequest,
    ) -> Result<Plan, BrokerError> {
        let services = (self.session).authorize(Operation::AlterConfigs, Resource::Cluster)?;
        let all = AlteredTopic::all(&services.node.metadata.image(), alter)?;
        let mut plan = Plan {
            effect: "change the settings of the cluster".to_owned(),
            ..Plan::default()
        };
        let measuring = Vec::from_iter(all.iter().map(|it| self.topic_losses(it)));
        let losses = stream::iter(measuring).buffered(MAX_CONCURRENT_LOOKUPS);
        let losses: Vec<TopicLosses> = losses.try_collect().await?;
        (losses.iter().map(|it| it.amount).sum::<Amount>()).note_in(&mut plan);
        let mut details = BTreeSet::new();
        for (AlteredTopic { topic, after }, losses) in all.iter().zip(losses) {
            details.extend(changed_limits(&topic.config, after));
            if !losses.words.is_empty() {
                (plan.topic_ids).insert(topic.name.to_string(), topic.id.to_string());
            }
            if plan.topic_ids.len() <= MAX_LISTED_TOPICS {
                plan.losses.extend(losses.words);
            }
        }
        if let Some(more @ 1..) = plan.topic_ids.len().checked_sub(MAX_LISTED_TOPICS) {
            (plan.losses).push(format!("{more} more topic(s) lose records"));
        }
        plan.details = details.into_iter().collect();
        Ok(plan)
    }

    async fn topic_losses(self, altered: &AlteredTopic) -> Result<TopicLosses, BrokerError> {
        let (limits, topic) = (altered.shortened(), &altered.topic);
        let mut losses = TopicLosses::default();
        if limits == ShorterRetention::default() && !altered.compacts_earlier() {
            return Ok(losses);
        }
        let (name, contents) = (&topic.name, self.contents(topic).await?);
        let figures =
            |amount: Amount| match self.session.may_describe(Resource::Topic(name.as_str())) {
                true => amount.to_string(),
                false => "records".to_owned(),
            };
        let counting = Vec::from_iter(contents.iter().map(|it| self.expiring(altered, it)));
        let expiring = stream::iter(counting).buffered(MAX_CONCURRENT_LOOKUPS);
        let expiring: Amount = (expiring.try_collect::<Vec<_>>().await?).into_iter().sum();
        if limits != ShorterRetention::default() && !expiring.is_nothing() {
            let image = self.session.unrestricted().node.metadata.image();
            let mut queues = image.group_configs.queues_of(topic.id);
            let except = match queues.any(|it| image.group_configs.config(it).retains_unfinished) {
                true => ", except those that its queues have not finished",
                false => "",
            };
            let words = format!(
                "retention deletes {} of topic {name}{except}",
                figures(expiring)
            );
            losses.words.push(words);
            losses.amount = expiring;
        }
        let all: Amount = contents.iter().map(Contents::all).sum();
        if altered.compacts_earlier() && !all.is_nothing() {
            let what = match topic.config.cleanup.compact {
                true => "replaced records or tombstones earlier",
                false => "all but the newest record of each key",
            };
            let words = format!(
                "compaction deletes {what}, among {} of topic {name}",
                figures(all)
            );
            losses.words.push(words);
            losses.amount = all;
        }
        Ok(losses)
    }

    /// Returns the records of a partition that the lowered limits do not keep.
    async fn expiring(
        self,
        altered: &AlteredTopic,
        contents: &Contents,
    ) -> Result<Amount, BrokerError> {
        let (limits, all) = (altered.shortened(), contents.all());
        let Some(extent) = contents.extent.filter(|_| all.records > 0) else {
            return Ok(all);
        };
        let fitting =
            |bytes| u128::from(all.records) * u128::from(bytes) / u128::from(all.bytes.max(1));
        let by_size = limits
            .bytes
            .map(|it| u64::try_from(fitting(it)).unwrap_or(u64::MAX));
        let kept = limits.records.into_iter().chain(by_size).min();
        let mut first = kept.map_or(Offset::ZERO, |it| {
            contents.gaps.before(extent.high_watermark, it)
        });
        if let Some(ms) = limits.ms {
            let soon = self.session.unrestricted().node.now().plus(IMMINENT);
            let oldest = ReadFrom::Time(TimestampMs::new(soon.get().saturating_sub_unsigned(ms)));
            first = first.max(
                self.offset(&altered.topic, contents.partition, oldest)
                    .await?,
            );
        }
        Ok(contents.before(first))
    }

    pub(super) async fn plan_queue_settings(self, alter: &AlterQueue) -> Result<Plan, BrokerError> {
        let QueueName { topic, group } = alter.queue.clone().unwrap_or_default().try_into()?;
        let services =
            (self.session).authorize(Operation::Read, Resource::Topic(topic.as_str()))?;
        let image = services.node.metadata.image();
        let before = image.group_configs.list(&group).into_iter();
        let before: HashMap<_, _> = before.map(|it| (it.name.to_owned(), it.value)).collect();
        let mut after = before.clone();
        after.extend(alter.set.clone());
        let ways = before.iter();
        let ways = ways.filter_map(|(name, value)| GroupConfig::loss(name, value, &after));
        let ways = BTreeSet::from_iter(ways);
        let mut plan = Plan {
            effect: format!("change the settings of the queues of group {group}"),
            ..Plan::default()
        };
        if ways.is_empty() {
            return Ok(plan);
        }
        (self.session).check(Operation::AlterConfigs, Resource::Group(&group))?;
        let changed = before.iter().filter(|(name, old)| after[*name] != **old);
        let changed =
            changed.map(|(name, old)| format!("{name} from {old:?} to {:?}", after[name]));
        plan.details = BTreeSet::from_iter(changed).into_iter().collect();
        // The queues of a group share its settings.
        let mut waiting = 0;
        let topics = Vec::from_iter(image.group_configs.topics_of(&group));
        for topic in topics.into_iter().filter_map(|it| image.topic_by_id(it)) {
            let (topic, group) = (topic.name.clone(), group.clone());
            waiting += unfinished(
                &services
                    .queues
                    .queue_length(&QueueName { topic, group })
                    .await?,
            );
        }
        if waiting > 0 {
            let words = |way| format!("{way}, and the group has {waiting} unfinished message(s)");
            plan.losses = ways.into_iter().map(words).collect();
        }
        plan.records = Some(waiting);
        Ok(plan)
    }

    pub(super) async fn plan_partitions(
        self,
        add: &AddPartitionsRequest,
    ) -> Result<Plan, BrokerError> {
        let topic = self.topic(Operation::Alter, &add.name).await?;
        (self.session.topics()).check_partitions(&add.name, add.partitions, &[])?;
        let (name, present) = (&topic.name, topic.assignments.len());
        let mut plan = plan_for(&topic, format!("add partitions to topic {name}"));
        plan.details = vec![format!("partitions from {present} to {}", add.partitions)];
        if topic.config.cleanup.compact {
            let all: Amount = self.contents(&topic).await?.iter().map(Contents::all).sum();
            if !all.is_nothing() {
                plan.losses.push(format!(
                    "keys move to other partitions, so no later record or tombstone replaces their values among the {all} of the compacted topic {name}"
                ));
                all.note_in(&mut plan);
            }
        }
        Ok(plan)
    }

    pub(super) fn plan_replicas(
        self,
        set: &SetReplicationFactorRequest,
    ) -> Result<Plan, BrokerError> {
        let node = &(self.session)
            .authorize(Operation::Alter, Resource::Cluster)?
            .node;
        let (topic, factor) = (node.describe_topic(set.topic())?.0, set.replication_factor);
        let name = &topic.name;
        let mut plan = plan_for(&topic, format!("keep {factor} replica(s) of topic {name}"));
        let most = topic.assignments.iter().map(|it| it.replicas.len()).max();
        if let Some(most) = most.filter(|it| *it > factor as usize) {
            plan.losses.push(format!(
                "each partition of topic {name} keeps only {factor} of its {most} replicas, and then survives {} failure(s)",
                factor.saturating_sub(1) / 2
            ));
        }
        Ok(plan)
    }

    pub(super) async fn plan_maintenance(self, node: u64) -> Result<Plan, BrokerError> {
        let services = (self.session).authorize(Operation::Alter, Resource::Cluster)?;
        services.node.controller()?.catch_up().await?;
        let mut verdicts = check_resilience(&services.health).await.nodes;
        let verdict = verdicts.remove(&NodeId::new(node)).ok_or_else(|| {
            let message =
                format!("node {node} is not in the cluster: `quipu cluster nodes` lists the nodes");
            BrokerError::new(Reason::InvalidRequest, message)
        })?;
        let loss =
            (verdict.must_run).map(|reason| format!("node {node} cannot stop now: {reason}"));
        Ok(Plan {
            effect: format!("start the maintenance of node {node}"),
            losses: loss.into_iter().collect(),
            ..Plan::default()
        })
    }

    /// Fails if the change has a loss that the plan has not shown.
    pub(super) async fn check_shown(self, plan: &Plan) -> Result<Applied, BrokerError> {
        let present = self.prepare_again(plan).await?;
        let is_open = (plan.change.as_ref()).is_some_and(|it| it.includes_new_records);
        let is_shown = !plan.losses.is_empty()
            && present.details == plan.details
            && (is_open
                || plan
                    .records
                    .is_none_or(|it| present.records() / MAX_GROWTH <= it))
            && present
                .topic_ids
                .keys()
                .all(|it| plan.topic_ids.contains_key(it));
        match (present.losses.is_empty(), is_shown) {
            (true, _) => Ok(super::applied(0, plan.records())),
            (false, true) => Ok(super::applied(present.records(), 0)),
            (false, false) => Err(outdated_error(&present)),
        }
    }

    pub(super) async fn alter_topic(
        self,
        alter: &AlterTopicConfigRequest,
        plan: &Plan,
    ) -> Result<Applied, BrokerError> {
        let applied = self.check_shown(plan).await?;
        let (set, reset) = (alter.set.clone(), alter.reset.clone());
        (self.session.topics().alter_topic(&alter.name, set, reset)).await?;
        Ok(applied)
    }

    pub(super) async fn alter_cluster(
        self,
        alter: &AlterClusterConfigRequest,
        plan: &Plan,
    ) -> Result<Applied, BrokerError> {
        let applied = self.check_shown(plan).await?;
        let confirmed = AlterClusterConfigRequest {
            confirm_deletion: true,
            validate_only: false,
            ..alter.clone()
        };
        self.session.operations().alter_config(confirmed).await?;
        Ok(applied)
    }

    pub(super) async fn alter_queue(
        self,
        alter: &AlterQueue,
        plan: &Plan,
    ) -> Result<Applied, BrokerError> {
        self.check_shown(plan).await?;
        let name = alter.queue.clone().unwrap_or_default().try_into()?;
        let new = NewQueue {
            settings: alter.set.clone(),
            ..NewQueue::default()
        };
        self.session.queues().create_queue(&name, new).await?;
        Ok(Applied::default())
    }

    pub(super) async fn add_partitions(
        self,
        add: &AddPartitionsRequest,
        plan: &Plan,
    ) -> Result<Applied, BrokerError> {
        let has_them = async || {
            let topic = self
                .planned_topic(Operation::Alter, &add.name, plan)
                .await?;
            Ok::<_, BrokerError>(topic.assignments.len() == add.partitions as usize)
        };
        let adding = async {
            self.check_shown(plan).await?;
            (self
                .session
                .topics()
                .add_partitions(&add.name, add.partitions, &[]))
            .await
        };
        match adding.await {
            Err(error) if !has_them().await? => Err(error),
            _ => Ok(Applied::default()),
        }
    }

    pub(super) async fn set_replicas(
        self,
        set: &SetReplicationFactorRequest,
        plan: &Plan,
    ) -> Result<Applied, BrokerError> {
        let applied = self.check_shown(plan).await?;
        let operations = self.session.operations();
        (operations.set_replication_factor(set.topic.clone(), set.replication_factor)).await?;
        Ok(applied)
    }

    pub(super) async fn start_maintenance(
        self,
        node: u64,
        plan: &Plan,
    ) -> Result<Applied, BrokerError> {
        let applied = self.check_shown(plan).await?;
        (self
            .session
            .operations()
            .set_maintenance(NodeId::new(node), true))
        .await?;
        Ok(applied)
    }
}

/// Describes the settings of retention and compaction that differ, with their units.
fn changed_limits(before: &TopicConfig, after: &TopicConfig) -> Vec<String> {
    let changed = limits(before).into_iter().zip(limits(after));
    let changed = changed.filter(|(old, new)| old.value != new.value);
    let words =
        changed.map(|(old, new)| format!("{} from {} to {}", old.name, old.value, new.value));
    words.collect()
}

struct Limit {
    name: &'static str,
    value: String,
}

fn limits(config: &TopicConfig) -> [Limit; 6] {
    let time = |ms: u64| format!("{ms} ({})", format_seconds(ms as f64 / 1000.0));
    let size = |bytes: u64| format!("{bytes} ({})", format_bytes(bytes as f64));
    [
        ("cleanup.policy", Some(config.cleanup.to_string())),
        ("retention.ms", config.retention_ms.map(time)),
        ("retention.bytes", config.retention_bytes.map(size)),
        (
            "retention.records",
            config.retention_records.map(|it| it.to_string()),
        ),
        (
            "min.compaction.lag.ms",
            Some(time(config.min_compaction_lag_ms)),
        ),
        (
            "delete.retention.ms",
            Some(time(config.delete_retention_ms)),
        ),
    ]
    .map(|(name, value)| Limit {
        name,
        value: value.unwrap_or_else(|| "unlimited".to_owned()),
    })
}
