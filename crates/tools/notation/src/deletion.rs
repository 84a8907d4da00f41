//! The position before which the records of a topic are deleted, and what it means in each
//! partition.

use std::{collections::BTreeMap, str::FromStr};

use quipu_client::{Admin, Offset, OffsetSpec, Result, StartOffset, TimestampMs};

/// The end of the records to delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Before {
    Offset(Offset),
    /// The first record with this timestamp or a later one.
    Time(TimestampMs),
    Latest,
}

impl FromStr for Before {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Ok(offset) = text.parse() {
            return Ok(Self::Offset(Offset::new(offset)));
        }
        let now = || {
            TimestampMs::new(
                std::time::UNIX_EPOCH
                    .elapsed()
                    .unwrap_or_default()
                    .as_millis() as i64,
            )
        };
        match text.parse() {
            Ok(StartOffset::Latest) => Ok(Self::Latest),
            // A mistyped year, or @1h for @-1h, would empty the topic.
            Ok(StartOffset::Timestamp(time)) if time > now() => {
                Err("the time is in the future: write an age as @-7d, and the end as latest".into())
            }
            Ok(StartOffset::Timestamp(time)) => Ok(Self::Time(time)),
            Err(error) if text.starts_with('@') => Err(error.to_string()),
            _ => Err("use an offset or latest, or a time such as @-7d or @2026-11-24".into()),
        }
    }
}

/// The first offset that each partition keeps. With `None`, it keeps no record.
#[derive(Debug)]
pub struct Deletion(pub BTreeMap<u32, Option<Offset>>);

impl Deletion {
    /// Looks up the position in one partition, or in all. Returns `None` for an offset in several
    /// partitions, in which it would mean unrelated records.
    ///
    /// # Errors
    /// Returns an error if the topic does not exist, or if a leader does not respond.
    pub async fn plan(
        admin: &Admin,
        topic: &str,
        partition: Option<u32>,
        before: Before,
    ) -> Result<Option<Self>> {
        let partitions: Vec<u32> = match partition {
            Some(partition) => vec![partition],
            None => (0..)
                .take(admin.describe_topic(topic).await?.partitions.len())
                .collect(),
        };
        let mut kept = BTreeMap::new();
        for &partition in &partitions {
            let first = match before {
                Before::Offset(_) if partitions.len() > 1 => return Ok(None),
                Before::Offset(offset) => Some(offset),
                Before::Time(time) => Some(
                    admin
                        .list_offset(topic, partition, OffsetSpec::Timestamp(time))
                        .await?
                        .offset,
                ),
                Before::Latest => None,
            };
            kept.insert(partition, first);
        }
        Ok(Some(Self(kept)))
    }

    /// Returns the numbers of the offsets that go and that stay.
    ///
    /// # Errors
    /// Returns an error if a leader does not respond.
    pub async fn count(&self, admin: &Admin, topic: &str) -> Result<(u64, u64)> {
        let (mut deleted, mut kept) = (0, 0);
        for (&partition, first) in &self.0 {
            let start = admin
                .list_offset(topic, partition, OffsetSpec::Earliest)
                .await?
                .offset;
            let end = admin.partition_end(topic, partition).await?;
            let first = first.map_or(end.offset, |it| it.min(end.offset)).max(start);
            deleted += end.gaps.count(start, first);
            kept += end.lag(first);
        }
        Ok((deleted, kept))
    }
}
