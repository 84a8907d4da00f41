//! Changes the committed offsets of a group.

use std::collections::HashMap;

use quipu_client::{GroupOffset, StartOffset};
use quipu_notation::time_of_reset;
use serde::Serialize;

use crate::{
    error::{Error, Result},
    records::Bookmark,
    visit::Visit,
};

/// The effect of a change on one partition.
#[derive(Debug, Serialize)]
pub(crate) struct OffsetChange {
    pub(crate) partition: u32,
    /// `None` if the group has not committed an offset.
    pub(crate) from: Option<u64>,
    pub(crate) to: u64,
}

/// Looks up a position in one partition of a topic, or in all. It accepts all losses so far.
pub(crate) async fn resolve(
    visit: &Visit,
    topic: &str,
    partition: Option<u32>,
    to: StartOffset,
) -> Result<Bookmark> {
    if let StartOffset::Timestamp(time) = to {
        time_of_reset(time).map_err(Error::invalid)?;
    }
    let admin = visit.admin();
    let count = admin.describe_topic(topic).await?.partitions.len();
    let partitions: Vec<u32> = partition.map_or_else(|| (0..).take(count).collect(), |it| vec![it]);
    let targets = Bookmark::nearest(&admin, topic, &partitions, to).await?;
    // Moving to the end instead would skip all unread records.
    if let Some(wanted) = to.cursor().map(|it| it.offset)
        && let Some((partition, end)) = targets.offsets().0.iter().find(|(_, it)| **it < wanted)
    {
        return Err(Error::invalid(format_args!(
            "offset {wanted} is beyond the end of partition {partition}, which is {end}: write a time as @TIME, and the end as latest"
        )));
    }
    Ok(targets)
}

pub(crate) async fn compare(
    visit: &Visit,
    group: &str,
    topic: &str,
    targets: &Bookmark,
) -> Result<Vec<OffsetChange>> {
    let committed = visit.admin().list_group_offsets(group).await?.into_iter();
    let committed = committed.filter(|offset| offset.topic == topic);
    let committed: HashMap<_, _> = committed
        .map(|it| (it.partition, it.offset.get()))
        .collect();
    let changes = targets.places.iter().map(|(partition, to)| OffsetChange {
        partition: *partition,
        from: committed.get(partition).copied(),
        to: to.offset.get(),
    });
    Ok(changes.collect())
}

/// Returns the offsets that a group commits for these places.
pub(crate) fn of(topic: &str, targets: &Bookmark) -> Vec<GroupOffset> {
    let offsets = targets.places.iter();
    offsets
        .map(|(number, it)| GroupOffset::new(topic, *number, it.offset).at_cursor(*it))
        .collect()
}
