//! Shows what a change would lose, and then makes exactly that change.

use std::{collections::HashMap, fmt, str::FromStr, sync::Arc};

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use prost::Message;
use quipu_model::{Offset, TimestampMs};
pub use quipu_proto::v1::Applied;
use quipu_proto::v1::{self, QueueName, change::Kind, record_deletion::Before};

use crate::{
    Error, GroupOffset, Result,
    cluster::Cluster,
    groups::{call_patiently, topic_offsets},
    operations::ClusterConfigChange,
    rpc::plans::{APPLY, PREPARE},
};

/// The first record that a deletion keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeleteBefore {
    /// This offset. It belongs to one partition.
    Offset(Offset),
    /// The first record with this timestamp or a later one.
    Time(TimestampMs),
    /// The first record that arrives after the plan.
    Latest,
}

/// A change that can lose data or a quorum. [`Plans::prepare`] shows what it loses.
#[derive(Clone, Debug, PartialEq)]
pub struct Change(v1::Change);

impl Change {
    fn new(kind: Kind) -> Self {
        Self(v1::Change {
            kind: Some(kind),
            includes_new_records: false,
        })
    }

    /// Sets settings of a topic, and returns others to their defaults.
    pub fn alter_topic(name: &str, set: HashMap<String, String>, reset: Vec<String>) -> Self {
        let name = name.to_owned();
        Self::new(Kind::AlterTopic(v1::AlterTopicConfigRequest {
            name,
            set,
            reset,
        }))
    }

    /// Changes settings of the cluster.
    pub fn alter_cluster(change: ClusterConfigChange) -> Self {
        Self::new(Kind::AlterCluster(change))
    }

    /// Changes settings of a queue, and so of all queues of its group.
    pub fn alter_queue(queue: QueueName, set: HashMap<String, String>) -> Self {
        let queue = Some(queue);
        Self::new(Kind::AlterQueue(v1::AlterQueue { queue, set }))
    }

    /// Gives a topic this many partitions.
    pub fn add_partitions(name: &str, partitions: u32) -> Self {
        let name = name.to_owned();
        Self::new(Kind::AddPartitions(v1::AddPartitionsRequest {
            name,
            partitions,
        }))
    }

    /// Begins to give each partition of a topic this many replicas.
    pub fn set_replication_factor(topic: &str, replication_factor: u32) -> Self {
        Self::new(Kind::SetReplicationFactor(
            v1::SetReplicationFactorRequest {
                topic: Some(topic.to_owned()),
                replication_factor,
            },
        ))
    }

    /// Deletes a topic, unless records arrive after the plan.
    pub fn delete_topic(name: &str) -> Self {
        Self::new(Kind::DeleteTopic(name.to_owned()))
    }

    /// Deletes the oldest records of one partition, or of all.
    pub fn delete_records(topic: &str, partition: Option<u32>, before: DeleteBefore) -> Self {
        Self::new(Kind::DeleteRecords(v1::RecordDeletion {
            topic: topic.to_owned(),
            partition,
            before: match before {
                DeleteBefore::Offset(offset) => Some(Before::Offset(offset.get())),
                DeleteBefore::Time(time) => Some(Before::TimestampMs(time.get())),
                DeleteBefore::Latest => None,
            },
        }))
    }

    /// Discards the messages that a queue has at the time of the plan.
    pub fn purge_queue(queue: QueueName) -> Self {
        Self::new(Kind::PurgeQueue(queue))
    }

    /// Deletes a queue, unless messages arrive after the plan.
    pub fn delete_queue(queue: QueueName) -> Self {
        Self::new(Kind::DeleteQueue(queue))
    }

    /// Deletes a group without members, unless it commits after the plan.
    pub fn delete_group(group: &str) -> Self {
        Self::new(Kind::DeleteGroup(group.to_owned()))
    }

    /// Moves the offsets of a group without members, unless it commits after the plan.
    pub fn reset_offsets(group: &str, offsets: &[GroupOffset]) -> Self {
        Self::new(Kind::ResetOffsets(v1::OffsetReset {
            group: group.to_owned(),
            topics: topic_offsets(offsets),
        }))
    }

    /// Starts the maintenance of a node.
    pub fn start_maintenance(node: u64) -> Self {
        Self::new(Kind::StartMaintenance(node))
    }

    /// Starts the promotion of some topics of a mirror, or of the whole mirror if there are none.
    pub fn promote_mirror(name: &str, topics: Vec<String>) -> Self {
        let mirror = name.to_owned();
        Self::new(Kind::PromoteMirror(v1::MirrorPromotion { mirror, topics }))
    }

    /// Lets the deletion of a topic or a queue also take the records that arrive after its plan.
    #[must_use]
    pub fn with_new_records(mut self) -> Self {
        self.0.includes_new_records = true;
        self
    }
}

/// What a [`Change`] loses. `Display` writes it as lines for a person.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan(pub(crate) v1::Plan);

impl Plan {
    /// Returns what the change does, such as `delete topic orders`.
    pub fn effect(&self) -> &str {
        &self.0.effect
    }

    /// Returns each value that changes, with its old and its new value.
    pub fn details(&self) -> &[String] {
        &self.0.details
    }

    /// Returns what goes, in words. Without a loss, the change needs no confirmation.
    pub fn losses(&self) -> &[String] {
        &self.0.losses
    }

    /// Returns the most records that go, or `None` if that is unknown.
    pub fn records(&self) -> Option<u64> {
        self.0.records
    }

    /// Returns about the size of these records on one replica, or `None` if that is unknown.
    pub fn bytes(&self) -> Option<u64> {
        self.0.bytes
    }

    /// Returns a text from which [`str::parse`] makes this plan again, also in another program.
    pub fn token(&self) -> String {
        BASE64_URL_SAFE_NO_PAD.encode(self.0.encode_to_vec())
    }
}

impl FromStr for Plan {
    type Err = Error;

    fn from_str(token: &str) -> Result<Self> {
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(token.trim()).ok();
        let plan = bytes.and_then(|it| v1::Plan::decode(&*it).ok());
        let plan = plan.filter(|it| !it.effect.is_empty()).map(Self);
        plan.ok_or_else(|| Error::invalid("this is no plan: use the unchanged token of a plan"))
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.effect())?;
        let mut lines = self.details().iter().chain(self.losses());
        lines.try_for_each(|line| write!(f, "\n  {line}"))
    }
}

/// Prepares and applies plans. Both calls need the rights of their change.
///
/// # Example
///
/// ```
/// use quipu_client::{Change, DeleteBefore};
///
/// # #[tokio::main]
/// # async fn main() -> anyhow::Result<()> {
/// # let cluster = quipu_testing::TestCluster::start(1).await?;
/// # cluster.create_topic("orders", 1).await?;
/// # let client = cluster.client();
/// let change = Change::delete_records("orders", None, DeleteBefore::Latest);
/// let plan = client.plans().prepare(&change).await?;
/// println!("{plan}");
/// if plan.records().is_some_and(|count| count < 1000) {
///     client.plans().apply(&plan).await?;
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Plans {
    pub(crate) cluster: Arc<Cluster>,
}

impl Plans {
    /// Returns what a change would lose, and changes nothing.
    ///
    /// # Errors
    /// Returns an error if the change is invalid, or if no broker responds.
    pub async fn prepare(&self, change: &Change) -> Result<Plan> {
        let call = PREPARE.with(&change.0);
        let plan = match change.0.kind.as_ref().and_then(group) {
            Some(group) => call_patiently(&self.cluster, group, &call).await,
            None => self.cluster.call_long_running(&call).await,
        };
        plan.map(Plan)
    }

    /// Makes the change of a plan, and loses no more than the plan has shown. A repetition changes
    /// nothing more.
    ///
    /// # Errors
    /// Returns [`ConfirmationRequired`](crate::ErrorReason::ConfirmationRequired) if the change
    /// would now lose more, and [`UnknownTopic`](crate::ErrorReason::UnknownTopic) if another topic
    /// has the name.
    pub async fn apply(&self, Plan(plan): &Plan) -> Result<Applied> {
        let kind = plan.change.as_ref().and_then(|it| it.kind.as_ref());
        if let Some(group) = kind.and_then(group) {
            return call_patiently(&self.cluster, group, &APPLY.with(plan)).await;
        }
        if let Some(Kind::DeleteRecords(_)) = kind {
            return self.apply_at_leaders(plan).await;
        }
        let applied = self.cluster.call_non_idempotent(&APPLY.with(plan)).await?;
        (plan.topic_ids.keys()).for_each(|topic| self.cluster.invalidate_topic(topic));
        Ok(applied)
    }

    async fn apply_at_leaders(&self, plan: &v1::Plan) -> Result<Applied> {
        let (mut sum, mut part) = (Applied::default(), plan.clone());
        for (done, bound) in plan.partitions.iter().enumerate() {
            part.partitions = vec![*bound];
            let applied = match self.cluster.call_long_running(&APPLY.with(&part)).await {
                Err(error) if done > 0 => return Err(error.into_indefinite()),
                applied => applied?,
            };
            sum.records += applied.records;
            sum.earlier += applied.earlier;
        }
        Ok(sum)
    }
}

/// Returns the group whose coordinator handles a change.
fn group(kind: &Kind) -> Option<&str> {
    match kind {
        Kind::DeleteGroup(group) | Kind::ResetOffsets(v1::OffsetReset { group, .. }) => Some(group),
        _ => None,
    }
}
