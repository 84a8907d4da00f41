//! The cursors that the API hands out. Each has what a later request needs to notice a loss.

use std::{collections::BTreeMap, fmt, str::FromStr};

use futures::{StreamExt, TryStreamExt, stream};
use quipu_client::{Admin, ConsumerConfig, Offset, OffsetReset, StartOffset, TopicId};

use super::cursor::{Cursor, MAX_CONCURRENT_LOOKUPS, MAX_PARTITIONS};
use crate::{
    error::{Error, Result},
    params::Params,
};

/// The parameters with which a read gives up a part of its range.
pub(crate) const RANGE_PARAMETERS: [&str; 3] =
    ["skip_deleted", "skip_open_transactions", "allow_stale"];

/// Reads the [`RANGE_PARAMETERS`].
pub(crate) fn consumer_config(params: &Params) -> Result<ConsumerConfig> {
    Ok(ConsumerConfig {
        offset_reset: match params.flag("skip_deleted")? {
            true => OffsetReset::Earliest,
            false => OffsetReset::Fail,
        },
        awaits_transactions: !params.flag("skip_open_transactions")?,
        allow_stale: params.flag("allow_stale")?,
        ..ConsumerConfig::default()
    })
}

/// The place of a reader in each partition of a topic. Its text is `0:17.c20,1:4@TOPIC_ID`, or only
/// `0:17,1:4` if a person has written it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Bookmark {
    pub(crate) topic_id: Option<TopicId>,
    pub(crate) places: BTreeMap<u32, quipu_client::Cursor>,
}

impl Bookmark {
    /// Looks up where a read with this configuration starts in each of the partitions.
    pub(super) async fn start(
        admin: &Admin,
        topic: &str,
        partitions: &[u32],
        position: StartOffset,
        config: &ConsumerConfig,
    ) -> Result<Self> {
        let look_up = |partition| async move {
            let start = admin.start_cursor(topic, partition, position, config);
            Ok::<_, Error>((partition, start.await?))
        };
        let places = stream::iter(partitions.to_vec()).map(look_up);
        let places = places.buffer_unordered(MAX_CONCURRENT_LOOKUPS);
        Ok(Self {
            topic_id: position.cursor().and_then(|it| it.topic_id),
            places: places.try_collect().await?,
        })
    }

    /// Looks up the nearest existing place in each of the partitions, for a reader that accepts all
    /// losses so far.
    pub(crate) async fn nearest(
        admin: &Admin,
        topic: &str,
        partitions: &[u32],
        position: StartOffset,
    ) -> Result<Self> {
        let look_up = |partition| async move {
            let place = admin.resolve_cursor(topic, partition, position).await?;
            Ok::<_, Error>((partition, place))
        };
        let places = stream::iter(partitions.to_vec()).map(look_up);
        let places = places.buffer_unordered(MAX_CONCURRENT_LOOKUPS);
        Ok(Self {
            topic_id: None,
            places: places.try_collect().await?,
        })
    }

    /// Notes the id of the topic. Fails if the bookmark belongs to another one.
    pub(crate) async fn identify(&mut self, admin: &Admin, topic: &str) -> Result<()> {
        let known = self.topic_id.map(|it| it.to_string());
        let id = Cursor::topic_id(admin, topic, known.as_deref()).await?;
        self.topic_id = TopicId::parse(&id);
        Ok(())
    }

    /// Returns the start of a read at an offset of a partition.
    pub(super) fn at(&self, partition: u32, offset: Offset) -> quipu_client::Cursor {
        quipu_client::Cursor {
            offset,
            topic_id: self.topic_id,
            ..self.places.get(&partition).copied().unwrap_or_default()
        }
    }

    /// Returns the bookmark of the same reader at other offsets.
    pub(crate) fn moved_to(&self, offsets: &Cursor) -> Self {
        let place =
            |(partition, offset): (&u32, &Offset)| (*partition, self.at(*partition, *offset));
        Self {
            topic_id: self.topic_id,
            places: offsets.0.iter().map(place).collect(),
        }
    }

    pub(crate) fn offsets(&self) -> Cursor {
        Cursor(
            self.places
                .iter()
                .map(|(number, it)| (*number, it.offset))
                .collect(),
        )
    }
}

impl fmt::Display for Bookmark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        for (partition, place) in &self.places {
            let place = quipu_client::Cursor {
                topic_id: None,
                ..*place
            };
            write!(f, "{separator}{partition}:{place}")?;
            separator = ",";
        }
        self.topic_id.map_or(Ok(()), |id| write!(f, "@{id}"))
    }
}

impl FromStr for Bookmark {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        parse(text).ok_or("use the cursor of an earlier response, or offsets such as 0:17,1:4")
    }
}

fn parse(text: &str) -> Option<Bookmark> {
    let (text, topic_id) = match text.split_once('@') {
        Some((text, id)) => (text, Some(TopicId::parse(id)?)),
        None => (text, None),
    };
    let entry = |entry: &str| {
        let (partition, place) = entry.split_once(':')?;
        Some((partition.parse().ok()?, place.parse().ok()?))
    };
    let places: BTreeMap<_, _> = text.split(',').map(entry).collect::<Option<_>>()?;
    (places.len() <= MAX_PARTITIONS).then_some(Bookmark { topic_id, places })
}
