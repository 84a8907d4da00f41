//! The groups that still read from the source, or that will not continue where they were.

use quipu_coordinator::group::GroupId;
use quipu_proto::v1::{MirroredPartitionStatus, PromotionConcern};

use super::{Concerns, Review, concern, unchecked};
use crate::source::{GroupOffset, SourceGroup};

pub(super) async fn concerns(review: &Review<'_>) -> Concerns {
    let (source, mut found) = (review.source, Vec::new());
    let groups = source.groups().await?;
    let offsets = source.group_offsets(&groups, false).await?;
    let members = source.have_members(&groups).await?;
    for ((group, offsets), has_members) in groups.iter().zip(offsets).zip(members) {
        let name = &group.name;
        let (offsets, has_members) = match offsets.and_then(|it| Ok((it, has_members?))) {
            Ok(both) => both,
            Err(error) => {
                found.push(unchecked(&format!("group {name:.249}"), &error.into()));
                continue;
            }
        };
        let read = offsets
            .iter()
            .filter_map(|it| Some((it, partition(review, it)?)));
        let read: Vec<_> = read.collect();
        // A group that has never committed can read any topic.
        if has_members && (!read.is_empty() || offsets.is_empty()) {
            found.push(concern(
                "live_members",
                name,
                format!("group {name:.249} has members at the source"),
                "stop its consumers, and start them with this cluster's addresses. After the promotion, they would get no more records and no error",
            ));
        }
        if !read.is_empty() {
            found.extend(position(review, group, &read));
        }
    }
    Ok(found)
}

fn partition<'a>(
    review: &'a Review<'_>,
    offset: &GroupOffset,
) -> Option<&'a MirroredPartitionStatus> {
    let (topics, name) = (&review.status.topics, offset.topic.as_str());
    review
        .topics
        .binary_search_by(|it| it.name.as_str().cmp(name))
        .ok()?;
    let at = topics
        .binary_search_by(|it| it.name.as_str().cmp(name))
        .ok()?;
    topics[at].partitions.get(offset.partition.get() as usize)
}

fn position(
    review: &Review<'_>,
    group: &SourceGroup,
    read: &[(&GroupOffset, &MirroredPartitionStatus)],
) -> Option<PromotionConcern> {
    let (name, mirror) = (&group.name, &review.mirror.spec.name);
    let is_early = |(offset, status): &&(&GroupOffset, &MirroredPartitionStatus)| {
        let at = review
            .topics
            .binary_search_by(|it| it.name.as_str().cmp(&offset.topic));
        let stored = at.ok().and_then(|at| {
            review.topics[at]
                .mirrored()?
                .partitions
                .get(&status.partition)
        });
        stored.is_some_and(|it| offset.offset.get().max(status.source_start_offset) < it.floor)
    };
    let (cause, remedy) = if let Err(error) = GroupId::new(name) {
        let remedy =
            "give its consumers another group, and place it with `quipu group reset-offsets`";
        (format!("cannot be copied: {error}"), remedy.to_owned())
    } else if !review.selection.groups.is_match(name) {
        let remedy = format!("select it with `quipu mirror resume {mirror} --groups`");
        (
            "is not selected, so it loses its position".to_owned(),
            remedy,
        )
    } else if review.kept_groups.contains(name) {
        let remedy = "if its consumers have not moved on purpose, stop them here and run `quipu group delete`";
        (
            "has members or later offsets here, so the source's offsets do not count".to_owned(),
            remedy.to_owned(),
        )
    } else if let Some((offset, _)) = read.iter().find(is_early) {
        let cause = format!(
            "has not read the records of {} before the start of the copy",
            offset.topic
        );
        (cause, "let it catch up at the source first".to_owned())
    } else {
        return None;
    };
    Some(concern(
        "group_offsets",
        name,
        format!("group {name:.249} {cause}"),
        &remedy,
    ))
}
