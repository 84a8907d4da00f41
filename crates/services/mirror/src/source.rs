//! What a mirror needs from the cluster that it copies.
//!
//! The Kafka front implements it with its codec, and the simulator with a model. Each call has a
//! time limit, and can be cancelled by dropping it. The mirror repeats calls that fail.

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use quipu_metadata::{BrokerError, Reason, Topic};
use quipu_model::{
    Isolation, LeaderEpoch, Offset, PartitionId, ProducerId, TimestampMs, TopicConfig, TopicId,
    acl::Acl,
};
use quipu_proto::v1::{MirrorAccess, MirrorSource};

/// The size of the largest batch that a mirror copies, in bytes.
pub const MAX_BATCH_BYTES: usize = TopicConfig::MAX_MESSAGE_BYTES_LIMIT as usize;

/// Quotas and logs of the source know the mirror by this name.
pub const CLIENT_ID: &str = "quipu-mirror";

/// A setting that only the topics of Quipu have.
pub const QUIPU_SETTING: &str = "retention.records";
/// Whether the retention of a topic can spare the messages of queues: `true`, `false` or
/// [`AMQP_OWNER`]. Quipu describes this setting only to a client that names it.
pub const HAS_QUEUES_SETTING: &str = "quipu.has.queues";
/// The value of [`HAS_QUEUES_SETTING`] for the topic of an AMQP queue.
pub const AMQP_OWNER: &str = "amqp";

/// The result of a call to the source.
pub type Answer<'a, T> = BoxFuture<'a, Result<T, SourceError>>;

/// One result for each item of a request, in the same order.
pub type Each<T> = Vec<Result<T, SourceError>>;

/// Creates the clients of sources.
pub trait SourceOpener: fmt::Debug + Send + Sync + 'static {
    /// Creates a client that connects at its first call. `rack` is that of this node, or empty.
    ///
    /// # Errors
    /// Returns an error if an address, a certificate or the mechanism is invalid.
    fn open(
        &self,
        source: &MirrorSource,
        access: &MirrorAccess,
        rack: &str,
    ) -> Result<Arc<dyn Source>, SourceError>;
}

/// The client of a source. Calls can run at the same time.
pub trait Source: fmt::Debug + Send + Sync + 'static {
    /// Lists all topics that the user may see. The other calls use the brokers of the last list.
    fn catalog(&self) -> Answer<'_, Catalog>;

    /// Returns the effective settings of topics, with [`HAS_QUEUES_SETTING`] if the source has it.
    fn settings<'a>(&'a self, topics: &'a [Arc<str>]) -> Answer<'a, Each<Vec<Setting>>>;

    /// Returns the bytes of the largest replica of each partition, if the source tells.
    fn sizes<'a>(&'a self, partitions: &'a [SourcePartition]) -> Answer<'a, Vec<Option<u64>>>;

    /// Asks the leaders for offsets. A leader whose end may be stale must answer with an error.
    fn offsets<'a>(
        &'a self,
        partitions: &'a [SourcePartition],
        bound: Bound,
    ) -> Answer<'a, Each<Offset>>;

    /// Creates a fetch session with a connection of its own.
    fn fetcher(&self, broker: BrokerId) -> Box<dyn Fetcher>;

    /// Lists the consumer groups and share groups. It fails unless every broker answers.
    fn groups(&self) -> Answer<'_, Vec<SourceGroup>>;

    /// Returns the committed offsets of consumer groups, and the start offsets of share groups. A
    /// group whose offsets wait for the end of a transaction has an error if `stable` is set.
    fn group_offsets<'a>(
        &'a self,
        groups: &'a [SourceGroup],
        stable: bool,
    ) -> Answer<'a, Each<Vec<GroupOffset>>>;

    /// Lists all ACLs. One that Quipu cannot express is an error that describes it.
    fn acls(&self) -> Answer<'_, Each<Acl>>;

    /// Returns whether each group of the last list has members.
    fn have_members<'a>(&'a self, groups: &'a [SourceGroup]) -> Answer<'a, Each<bool>>;

    /// Lists the users that have a password for SCRAM. The protocol shows no others.
    fn users(&self) -> Answer<'_, Vec<String>>;

    /// Lists who has a quota.
    fn quotas(&self) -> Answer<'_, Vec<QuotaEntity>>;
}

/// The holder of a quota, by `user`, `client-id` or `ip`. `None` stands for the default.
pub type QuotaEntity = BTreeMap<String, Option<String>>;

/// A fetch session with one broker.
pub trait Fetcher: Send + 'static {
    /// Fetches from all partitions of the request. The answer can omit those without news.
    /// The partitions take turns if it cannot hold the records of all.
    ///
    /// A lost connection must fail the call, because the broker may have lost records. The next
    /// call connects again, also after a cancelled call.
    ///
    /// A broker answers without partitions while it throttles the mirror. The call then waits and
    /// asks again, so an empty answer always means that there is no news.
    fn fetch<'a>(&'a mut self, request: &'a Fetch) -> Answer<'a, Vec<Fetched>>;
}

/// The id of a broker of the source.
pub type BrokerId = i32;

/// The topics of a source.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    pub cluster_id: String,
    pub topics: Vec<SourceTopic>,
}

impl Catalog {
    pub(crate) fn by_name(&self) -> HashMap<&str, &SourceTopic> {
        self.topics.iter().map(|it| (&*it.name, it)).collect()
    }
}

#[derive(Clone, Debug)]
pub struct SourceTopic {
    pub name: Arc<str>,
    /// `None` if the source has no topic ids.
    pub id: Option<TopicId>,
    pub is_internal: bool,
    /// By partition. `None` stands for a partition without a leader.
    pub leaders: Vec<Option<SourceLeader>>,
}

impl SourceTopic {
    pub(crate) fn partitions(&self) -> impl Iterator<Item = SourcePartition> {
        (0..self.leaders.len() as u32).map(|number| SourcePartition {
            topic: Arc::clone(&self.name),
            topic_id: self.id,
            partition: PartitionId::new(number),
        })
    }

    pub(crate) fn leader(&self, partition: PartitionId) -> Option<SourceLeader> {
        *self.leaders.get(partition.get() as usize)?
    }

    /// Returns `false` if the ids prove that a topic is the copy of another one with this name.
    pub(crate) fn is_original_of(&self, copy: &Topic) -> bool {
        self.id.zip(original_id(copy)).is_none_or(|it| it.0 == it.1)
    }
}

fn original_id(copy: &Topic) -> Option<TopicId> {
    let bytes = copy.mirrored()?.source_topic_id[..].try_into();
    bytes.ok().map(TopicId::from_bytes)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SourceLeader {
    pub broker: BrokerId,
    /// -1 if the source does not tell.
    pub epoch: LeaderEpoch,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SourcePartition {
    pub topic: Arc<str>,
    pub topic_id: Option<TopicId>,
    pub partition: PartitionId,
}

impl SourcePartition {
    pub(crate) fn of(copy: &Topic, partition: PartitionId) -> Self {
        Self {
            topic: copy.name.as_str().into(),
            topic_id: original_id(copy),
            partition,
        }
    }
}

/// A setting of a topic.
#[derive(Clone, Debug)]
pub struct Setting {
    pub name: String,
    pub value: String,
    /// Whether it is set on the topic, and not inherited from the broker.
    pub is_own: bool,
}

/// An offset that limits a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bound {
    Start,
    /// The high watermark.
    End,
    /// The first offset of an open transaction, or else the high watermark.
    Stable,
    /// The first record that is not older, or the greatest number if there is none.
    Time(TimestampMs),
}

#[derive(Clone, Debug)]
pub struct Fetch {
    pub partitions: Vec<FetchFrom>,
    /// The limits of the answer and of each partition. The first batch can exceed both.
    pub max_bytes: usize,
    pub max_partition_bytes: usize,
    pub max_wait: Duration,
    pub isolation: Isolation,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FetchFrom {
    pub partition: SourcePartition,
    pub offset: Offset,
    /// The broker refuses the partition if its current epoch is another one.
    pub leader_epoch: LeaderEpoch,
}

/// The answer for one partition.
#[derive(Clone, Debug)]
pub struct Fetched {
    /// The position in [`Fetch::partitions`].
    pub index: usize,
    pub result: Result<SourceRecords, SourceError>,
}

#[derive(Clone, Debug)]
pub struct SourceRecords {
    /// Unchecked batches. The last one can be incomplete.
    pub batches: Bytes,
    pub start: Offset,
    pub high_watermark: Offset,
    /// The replica in this node's rack, which the next fetch should ask.
    pub preferred_replica: Option<BrokerId>,
    /// For a committed read: the producer and the first offset of each aborted transaction.
    pub aborted: Vec<(ProducerId, Offset)>,
}

#[derive(Clone, Debug)]
pub struct SourceGroup {
    pub name: String,
    pub is_share_group: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupOffset {
    pub topic: String,
    pub partition: PartitionId,
    pub offset: Offset,
    pub metadata: String,
}

/// The failure of a call. The message names the broker and the cause, and contains no secret.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct SourceError {
    pub kind: SourceErrorKind,
    pub message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceErrorKind {
    /// The broker does not answer, does not lead, or does not know the topic.
    Unavailable,
    /// A certificate, a password, a right or a version is wrong.
    Refused,
    /// The source does not use the feature.
    Absent,
    /// The partition does not have the offset.
    OutOfRange,
    /// The answer violates the protocol, or is too large.
    Malformed,
}

impl SourceError {
    pub fn new(kind: SourceErrorKind, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { kind, message }
    }
}

impl From<SourceError> for BrokerError {
    /// The error is final, because a client would otherwise repeat it instead of showing its cause.
    fn from(error: SourceError) -> Self {
        Self::new(Reason::InvalidRequest, error.message)
    }
}

/// Returns the start and the end of each partition.
pub(crate) async fn bounds(
    source: &dyn Source,
    partitions: &[SourcePartition],
) -> Result<Each<(Offset, Offset)>, SourceError> {
    if partitions.is_empty() {
        return Ok(Vec::new());
    }
    let starts = source.offsets(partitions, Bound::Start).await?;
    let ends = source.offsets(partitions, Bound::End).await?;
    let both = starts.into_iter().zip(ends);
    Ok(both.map(|(start, end)| Ok((start?, end?))).collect())
}

/// Returns the offsets of each partition from its first record of a time on, up to its end.
pub(crate) async fn since(
    source: &dyn Source,
    partitions: &[SourcePartition],
    time: TimestampMs,
) -> Result<Each<(Offset, Offset)>, SourceError> {
    // A record that arrives between the two answers is beyond the end.
    let ends = source.offsets(partitions, Bound::End).await?;
    let firsts = source.offsets(partitions, Bound::Time(time)).await?;
    let both = firsts.into_iter().zip(ends);
    Ok(both
        .map(|(first, end)| end.and_then(|end| Ok((first?.min(end), end))))
        .collect())
}
