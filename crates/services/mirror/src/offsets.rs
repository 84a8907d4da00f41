//! Stores the offsets of the source's groups in the coordinators of this node.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use quipu_coordinator::{
    Now,
    group::{
        Commit, CommittedOffset, CommittedPosition, Committer, Effects, GroupCoordinator,
        GroupError, GroupId,
    },
};
use quipu_metadata::{BrokerError, MetadataImage};
use quipu_model::{LeaderEpoch, Offset, PartitionId, PartitionKey};
use quipu_proto::peer::v1::CopiedGroup;

use crate::host::{Host, key_of};

/// A consumer would wait forever for an epoch of the source. Clients read this one as "unknown".
/// Their own commits store no epoch in its place, so it also marks the offsets of a mirror.
const COPIED: Option<LeaderEpoch> = Some(LeaderEpoch::new(-1));

fn follows_source(image: &MetadataImage, key: PartitionKey) -> bool {
    image
        .topic_by_id(key.topic)
        .is_some_and(|it| it.follows_source())
}

/// Stores groups that have the same coordinator. Returns those that keep offsets of their own.
pub(crate) async fn store(
    host: &Host,
    groups: Vec<CopiedGroup>,
) -> Result<Vec<String>, BrokerError> {
    let Some(first) = groups.first() else {
        return Ok(Vec::new());
    };
    let (first, metadata) = (GroupId::new(&first.name)?, Arc::clone(&host.node.metadata));
    // A deposed steward must not move a group after the promotion.
    host.catch_up().await?;
    let storing = host
        .parts
        .groups
        .call_coordinator(first, move |coordinator, _, now, effects| {
            let (image, mut kept) = (metadata.image(), Vec::new());
            for group in groups {
                match store_group(coordinator, &image, &group, now, effects) {
                    Ok(true) => {}
                    Ok(false) | Err(GroupError::NotEmpty(_) | GroupError::KindMismatch(_)) => {
                        kept.push(group.name)
                    }
                    Err(error) => return Err(error),
                }
            }
            Ok(kept)
        });
    Ok(storing.await??)
}

/// Returns `false` if consumers of this cluster have come further. The mirror rewinds only the
/// offsets that it has stored itself.
fn store_group(
    coordinator: &mut GroupCoordinator,
    image: &MetadataImage,
    copied: &CopiedGroup,
    now: Now,
    effects: &mut Effects,
) -> Result<bool, GroupError> {
    let group = GroupId::new(&copied.name)?;
    if copied.is_share_group {
        return coordinator
            .create_share_group(now, &group, effects)
            .map(|()| true);
    }
    let own: BTreeMap<_, _> = coordinator.fetch(&group, None).into_iter().collect();
    let (mut offsets, mut follows) = (Vec::new(), true);
    for offset in &copied.offsets {
        let key = key_of(&offset.topic_id, offset.partition);
        let value = CommittedOffset {
            position: CommittedPosition::At(Offset::new(offset.offset)),
            leader_epoch: COPIED,
            metadata: offset.metadata.as_str().into(),
            committed_at: now.wall,
        };
        match own.get(&key) {
            _ if !follows_source(image, key) => {}
            Some(own) if (own.position, &own.metadata) == (value.position, &value.metadata) => {}
            Some(own)
                if own.leader_epoch != COPIED
                    && own.position.to_kafka() >= value.position.to_kafka() =>
            {
                follows = false
            }
            _ => offsets.push((key, value)),
        }
    }
    commit(coordinator, &group, offsets, now, effects).map(|()| follows)
}

fn commit(
    coordinator: &mut GroupCoordinator,
    group: &GroupId,
    offsets: Vec<(PartitionKey, CommittedOffset)>,
    now: Now,
    effects: &mut Effects,
) -> Result<(), GroupError> {
    if offsets.is_empty() {
        return Ok(());
    }
    let committer = Committer::NonMember;
    let mut refused = coordinator.commit(now, group, Commit { committer, offsets }, effects)?;
    refused.pop().map_or(Ok(()), |it| Err(it.1))
}

/// A third of the shortest `offsets.retention.minutes`.
pub(crate) const RENEWAL_INTERVAL: Duration = Duration::from_secs(20);

/// Commits old copied offsets again, so that they do not expire before a failover needs them.
pub(crate) async fn renew(host: &Host) {
    let image = host.node.metadata.image();
    let Some(max_age) = image.cluster_config.offsets_retention.map(|it| it / 4) else {
        return;
    };
    let topic = image.topic_by_id(MetadataImage::OFFSETS_TOPIC_ID);
    for number in 0..topic.map_or(0, |it| it.assignments.len() as u32) {
        let Some(handle) = host.parts.groups.coordinator(PartitionId::new(number)) else {
            continue;
        };
        let image = Arc::clone(&image);
        let renewing = handle.call(move |coordinator, now, effects| {
            let mut old = BTreeMap::<_, Vec<_>>::new();
            for (group, key, value) in coordinator.offsets() {
                if value.leader_epoch == COPIED
                    && now.wall.since(value.committed_at) > max_age
                    && follows_source(&image, key)
                {
                    old.entry(group.clone())
                        .or_default()
                        .push((key, value.clone()));
                }
            }
            for (group, offsets) in old {
                // A group with members refuses this, and keeps its offsets by itself.
                drop(commit(coordinator, &group, offsets, now, effects));
            }
        });
        // Only the leader of the partition succeeds.
        drop(renewing.await);
    }
}
