//! The position of a reader in the partitions of a topic.

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt, stream};
use quipu_client::{Admin, ConsumerConfig, EndOffset, Offset, StartOffset};

use crate::{
    error::{Error, Result},
    visit::Visit,
};

/// The cursor of more partitions would not fit into a URL.
pub(super) const MAX_PARTITIONS: usize = 1000;
pub(super) const MAX_CONCURRENT_LOOKUPS: usize = 32;

/// An offset for each partition. Clients get a [`Bookmark`](super::Bookmark).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cursor(pub(crate) BTreeMap<u32, Offset>);

impl Cursor {
    /// Returns the partition in the field `partition`, or else all partitions of the topic.
    pub(super) async fn partitions(visit: &Visit, topic: &str) -> Result<Vec<u32>> {
        if let Some(partition) = visit.params.parse("partition")? {
            return Ok(vec![partition]);
        }
        let count = visit.admin().describe_topic(topic).await?.partitions.len();
        if count > MAX_PARTITIONS {
            return Err(Error::invalid(format_args!(
                "topic {topic:?} has more than {MAX_PARTITIONS} partitions: choose one partition"
            )));
        }
        Ok((0..).take(count).collect())
    }

    /// Looks up where a read with this configuration stops in each of the partitions.
    pub(super) async fn end(
        admin: &Admin,
        topic: &str,
        partitions: &[u32],
        position: StartOffset,
        config: &ConsumerConfig,
    ) -> Result<Self> {
        let look_up = |partition| async move {
            let end = match position {
                StartOffset::Timestamp(time) => EndOffset::Timestamp(time),
                _ => EndOffset::Latest,
            };
            let end = admin.end_offset(topic, partition, end, config).await?;
            let limit = match position {
                StartOffset::Earliest | StartOffset::FromEnd(_) => Some(
                    admin
                        .start_cursor(topic, partition, position, config)
                        .await?,
                ),
                _ => position.cursor(),
            };
            let end = end.into_iter().chain(limit.map(|it| it.offset)).min();
            Ok::<_, Error>((partition, end.unwrap_or_default()))
        };
        let offsets = stream::iter(partitions.to_vec()).map(look_up);
        let offsets = offsets.buffer_unordered(MAX_CONCURRENT_LOOKUPS);
        offsets.try_collect().await.map(Self)
    }

    /// Refuses a bound of a search that is beyond all partitions, and is a time without its `@`.
    pub(super) async fn check_bounds(visit: &Visit, topic: &str, partitions: &[u32]) -> Result<()> {
        // The years 2001 to 2100. Forced recoveries can make offsets as large.
        const TIMES_MS: std::ops::Range<u64> = 1_000_000_000_000..4_102_444_800_000;
        for name in ["from", "before"] {
            let number = visit.params.get(name).and_then(|it| it.parse().ok());
            let Some(number) = number.filter(|it| TIMES_MS.contains(it)) else {
                continue;
            };
            let (admin, latest) = (visit.admin(), StartOffset::Latest);
            let ends = Self::end(&admin, topic, partitions, latest, &Default::default()).await?;
            if ends.0.values().all(|end| end.get() < number) {
                return Err(Error::invalid(format_args!(
                    "{name} is the offset {number}, which no partition has: write a time as @{number}"
                )));
            }
        }
        Ok(())
    }

    /// Refuses offsets that do not exist yet. They may belong to an earlier topic with the same
    /// name, and a reader would silently skip records.
    pub(crate) async fn check(&self, admin: &Admin, topic: &str) -> Result<()> {
        for (partition, offset) in &self.0 {
            let end = admin
                .resolve_offset(topic, *partition, StartOffset::Offset(*offset))
                .await?;
            if *offset > end {
                return Err(Error::invalid(format_args!(
                    "the cursor is past the end of partition {partition}, which is {end}: start without it"
                )));
            }
        }
        Ok(())
    }

    /// Returns the id of a topic. Fails if a cursor belongs to a topic with another id.
    pub(crate) async fn topic_id(
        admin: &Admin,
        topic: &str,
        expected: Option<&str>,
    ) -> Result<String> {
        let id = admin
            .describe_topic(topic)
            .await?
            .topic
            .unwrap_or_default()
            .id;
        if expected.is_some_and(|it| it != id) {
            return Err(Error::not_found(format_args!(
                "the topic of this cursor or topic_id was deleted, and {topic:?} has the id {id}: search again, or start without the cursor"
            )));
        }
        Ok(id)
    }

    pub(crate) fn get(&self, partition: u32) -> Option<Offset> {
        self.0.get(&partition).copied()
    }
}
