//! The position of a reader in the partitions of a topic.

use std::{collections::BTreeMap, fmt, str::FromStr};

use futures::{StreamExt, TryStreamExt, stream};
use quipu_client::{Admin, Offset, StartOffset};

use crate::{
    error::{Error, Result},
    visit::Visit,
};

/// The cursor of more partitions would not fit into a URL.
const MAX_PARTITIONS: usize = 1000;
const MAX_CONCURRENT_LOOKUPS: usize = 32;

/// An offset for each partition. Its text is `0:17,1:4`, which `@` and a topic's id can follow.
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

    /// Looks up a position in each of the partitions.
    pub(crate) async fn resolve(
        admin: &Admin,
        topic: &str,
        partitions: &[u32],
        position: StartOffset,
    ) -> Result<Self> {
        let look_up = |partition| async move {
            let offset = admin.resolve_offset(topic, partition, position).await?;
            Ok::<_, Error>((partition, offset))
        };
        let offsets = stream::iter(partitions.to_vec()).map(look_up);
        let offsets = offsets.buffer_unordered(MAX_CONCURRENT_LOOKUPS);
        offsets.try_collect().await.map(Self)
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
        expected: &[Option<&str>],
    ) -> Result<String> {
        let id = admin
            .describe_topic(topic)
            .await?
            .topic
            .unwrap_or_default()
            .id;
        if expected.iter().flatten().any(|it| *it != id) {
            return Err(Error::not_found(format_args!(
                "the topic of this cursor or topic_id was deleted, and {topic:?} has the id {id}: start without the cursor"
            )));
        }
        Ok(id)
    }

    /// Returns the topic's id in the text of a cursor.
    pub(crate) fn id_in(text: &str) -> Option<&str> {
        Some(text.split_once('@')?.1)
    }

    pub(crate) fn get(&self, partition: u32) -> Option<Offset> {
        self.0.get(&partition).copied()
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        for (partition, offset) in &self.0 {
            write!(f, "{separator}{partition}:{offset}")?;
            separator = ",";
        }
        Ok(())
    }
}

impl FromStr for Cursor {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let entry = |entry: &str| {
            let (partition, offset) = entry.split_once(':')?;
            let offset = u64::try_from(offset.parse::<i64>().ok()?).ok()?;
            Some((partition.parse().ok()?, Offset::new(offset)))
        };
        let text = text.split_once('@').map_or(text, |(offsets, _)| offsets);
        let entries: Option<BTreeMap<_, _>> = text.split(',').map(entry).collect();
        let entries = entries.filter(|entries| entries.len() <= MAX_PARTITIONS);
        let expected = || "use the cursor of an earlier response, such as 0:17,1:4".to_owned();
        entries.map(Self).ok_or_else(expected)
    }
}
