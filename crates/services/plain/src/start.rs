//! Where a polling consumer begins in the partitions that it receives.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    time::Duration,
};

use futures::{StreamExt, TryStreamExt, stream};
use quipu_metadata::{BrokerError, MEMBER_START_LEVEL, Reason, Topic, UPGRADE_ADVICE};
use quipu_model::{Baseline, Cursor, Isolation, Offset, PartitionId, TimestampMs};
use quipu_proto::peer::v1 as wire;
use tokio::time::Instant;

use crate::{
    LEADER_TIMEOUT, Plain,
    member::{PollingMember, decode_place, encode_place},
    read::{PartitionRead, Read, ReadFrom},
};

/// A poll itself can take a second, and a failover a few more.
const SESSION_TIMEOUTS: RangeInclusive<Duration> = Duration::from_secs(5)..=Duration::from_hours(1);
const MAX_CONCURRENT_LOOKUPS: usize = 64;

/// The start that a client asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StartChoice {
    #[default]
    Oldest,
    Latest,
    Time(TimestampMs),
    OwnOffsets,
}

/// The choices of a new consumer.
#[derive(Clone, Copy, Debug, Default)]
pub struct ConsumerOptions {
    pub start: StartChoice,
    pub session_timeout: Option<Duration>,
    /// Whether to continue at the next record that exists if unread ones are lost.
    pub skips_deleted: bool,
}

/// The next offsets that a client gives. `None` is the oldest record.
pub type Positions = BTreeMap<PartitionId, Option<Offset>>;

/// The part of a token that says where its partitions begin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Start {
    /// At the offsets of the group, or else at these places, or else at the oldest record. They are
    /// fixed when the consumer opens, so no record is skipped while a partition has no owner.
    OfGroup(BTreeMap<PartitionId, Cursor>),
    /// Where the client says. These partitions await its word.
    OfClient(BTreeSet<PartitionId>),
}

fn invalid(message: String) -> BrokerError {
    BrokerError::new(Reason::InvalidRequest, message)
}

impl Start {
    /// Checks the options, and finds the places that they select.
    pub(crate) async fn find(
        plain: &Plain,
        topic: &Topic,
        options: ConsumerOptions,
    ) -> Result<Self, BrokerError> {
        if let Some(timeout) = options.session_timeout
            && !SESSION_TIMEOUTS.contains(&timeout)
        {
            return Err(invalid(format!(
                "a session timeout of {timeout:?} is out of range: use 5,000 to 3,600,000 ms"
            )));
        }
        let has_choices = options.start != StartChoice::Oldest || options.session_timeout.is_some();
        if has_choices && !plain.node.metadata.image().supports(MEMBER_START_LEVEL) {
            let message = format!(
                "the start and the timeout of a consumer need feature level {MEMBER_START_LEVEL}: {UPGRADE_ADVICE}"
            );
            return Err(BrokerError::new(Reason::UpgradeRequired, message));
        }
        let from = match options.start {
            StartChoice::Oldest => return Ok(Self::OfGroup(BTreeMap::new())),
            StartChoice::OwnOffsets => return Ok(Self::OfClient(BTreeSet::new())),
            StartChoice::Latest => ReadFrom::Latest,
            StartChoice::Time(time) if options.skips_deleted => ReadFrom::Time(time),
            StartChoice::Time(time) => ReadFrom::WholeTime(time),
        };
        let request = PartitionRead {
            from,
            baseline: Some(Baseline::ANY),
            isolation: Isolation::ReadCommitted,
            max_bytes: 0,
            max_wait: Duration::ZERO,
        };
        let look_up = |number| async move {
            let (partition, read) = (PartitionId::new(number), Read::new(plain, request));
            let deadline = Instant::now() + LEADER_TIMEOUT;
            let read = plain
                .node
                .on_leader(topic.key(partition), read, deadline)
                .await??;
            let place = Cursor::with_baseline(read.offsets.start, read.baseline);
            Ok::<_, BrokerError>((partition, place))
        };
        let lookups = stream::iter(0..topic.assignments.len() as u32).map(look_up);
        let places = lookups.buffer_unordered(MAX_CONCURRENT_LOOKUPS);
        places.try_collect().await.map(Self::OfGroup)
    }

    /// Returns the owned partitions that must not be read yet.
    pub fn awaited(&self) -> impl Iterator<Item = PartitionId> {
        let awaited = match self {
            Self::OfGroup(_) => None,
            Self::OfClient(awaited) => Some(awaited),
        };
        awaited.into_iter().flatten().copied()
    }

    pub(crate) fn awaits(&self, partition: PartitionId) -> bool {
        matches!(self, Self::OfClient(awaited) if awaited.contains(&partition))
    }

    /// Refuses the positions that no response has asked for. One that the client has looked up
    /// before it received the partition can be out of date.
    pub(crate) fn check(&self, positions: &Positions) -> Result<(), BrokerError> {
        match positions.keys().find(|it| !self.awaits(**it)) {
            Some(partition) => Err(invalid(format!(
                "the consumer awaits no position for partition {partition}: open it with own_offsets, and give only those in awaits_positions of the previous response"
            ))),
            None => Ok(()),
        }
    }

    /// Replaces the offsets of the group in `member` where this start says otherwise.
    pub(crate) fn place(
        &mut self,
        before: &PollingMember,
        member: &mut PollingMember,
        positions: &Positions,
    ) {
        match self {
            Self::OfGroup(places) => {
                for (partition, next) in &mut member.owned {
                    match next {
                        Some(_) => drop(places.remove(partition)),
                        None => *next = places.get(partition).copied(),
                    }
                }
            }
            Self::OfClient(awaited) => {
                awaited.retain(|it| member.owned.contains_key(it) && !positions.contains_key(it));
                for (partition, next) in &mut member.owned {
                    let given = positions.get(partition).map(|it| it.map(Cursor::at));
                    let known = given.or_else(|| before.owned.get(partition).copied());
                    awaited.extend(known.is_none().then_some(*partition));
                    *next = known.flatten();
                }
            }
        }
    }

    pub fn encode_into(&self, token: &mut wire::ConsumerToken) {
        match self {
            Self::OfGroup(places) => {
                let places = places
                    .iter()
                    .map(|(partition, it)| encode_place(*partition, Some(*it)));
                token.starts = places.collect();
            }
            Self::OfClient(awaited) => {
                token.has_own_offsets = true;
                token.awaited = awaited.iter().map(|it| it.get()).collect();
            }
        }
    }

    pub fn decode(token: &wire::ConsumerToken) -> Self {
        if token.has_own_offsets {
            return Self::OfClient(
                token
                    .awaited
                    .iter()
                    .copied()
                    .map(PartitionId::new)
                    .collect(),
            );
        }
        let place =
            |it: &wire::OwnedPartition| Some((PartitionId::new(it.partition), decode_place(it)?));
        Self::OfGroup(token.starts.iter().filter_map(place).collect())
    }
}
