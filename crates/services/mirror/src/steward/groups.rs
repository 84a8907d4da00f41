//! Copies the offsets of the source's groups.

use std::collections::{BTreeMap, HashMap};

use futures::future::join_all;
use quipu_coordinator::group::GroupId;
use quipu_metadata::{BrokerError, Topic};
use quipu_model::{Offset, PartitionKey};
use quipu_node::Coordinated;
use quipu_proto::{
    peer::v1::{CopiedGroup, CopiedGroups, CopiedOffset, mirror_call::Call},
    v1::MirrorState,
};
use quipu_queues::QueueAction;

use super::round::{Round, is_running};
use crate::{
    host::{Host, id_bytes, key_of},
    peer::on_leader,
    source::GroupOffset,
};

/// The result of one copy.
#[derive(Default)]
pub(super) struct Copied {
    /// The offsets in the topics that are being promoted, by group.
    pub(super) promoting: BTreeMap<String, BTreeMap<PartitionKey, Offset>>,
    /// A line for each group that the next copy must try again.
    pub(super) missing: Vec<String>,
    /// A line for each group that does not follow.
    skipped: Vec<String>,
}

impl Copied {
    pub(super) fn problems(&self) -> Vec<String> {
        [&self.missing[..], &self.skipped].concat()
    }
}

#[derive(Default)]
pub(super) struct GroupCopier {
    /// The start offsets that share groups have. Each reset would wake their partitions.
    starts: HashMap<String, Vec<CopiedOffset>>,
}

impl GroupCopier {
    pub(super) async fn copy(&mut self, round: &Round<'_>) -> Result<Copied, BrokerError> {
        let (host, mut copied) = (round.visitor.host, Copied::default());
        let (mut by_coordinator, mut names) = (BTreeMap::<_, Vec<_>>::new(), Vec::new());
        let Some(groups) = read(round, &mut copied).await? else {
            return Ok(copied);
        };
        let mut known = std::mem::take(&mut self.starts);
        for (id, group) in groups {
            if group.is_share_group {
                let starts = known.remove(&group.name).unwrap_or_default();
                match reset_starts(host, &id, &group.offsets, &starts).await {
                    Ok(()) => drop(
                        self.starts
                            .insert(group.name.clone(), group.offsets.clone()),
                    ),
                    Err(error) => copied
                        .missing
                        .push(format!("share group {id} is not copied yet: {error}")),
                }
            }
            let key = host
                .node
                .coordinator_partition(Coordinated::Group(&id))
                .await?;
            names.push(group.name.clone());
            by_coordinator.entry(key).or_default().push(group);
        }
        let storing = by_coordinator
            .into_iter()
            .map(|(key, groups)| on_leader(host, key, Call::Store(CopiedGroups { groups })));
        let mut kept = Vec::new();
        for reply in join_all(storing).await {
            // Consumers may move before the producers, so such a group is no problem.
            kept.extend(reply?.kept_groups);
        }
        kept.sort_unstable();
        names.retain(|it| kept.binary_search(it).is_err());
        names.sort_unstable();
        let mut notes = round.visitor.board.notes.lock();
        (notes.groups, notes.groups_copied_ms) = (names, round.began.get());
        notes.kept_groups = kept;
        Ok(copied)
    }
}

/// Returns the groups with offsets in the running topics, or `None` if no offsets follow.
async fn read(
    round: &Round<'_>,
    copied: &mut Copied,
) -> Result<Option<Vec<(GroupId, CopiedGroup)>>, BrokerError> {
    let (listed, mut topics) = (round.catalog.by_name(), HashMap::new());
    for (topic, mirrored) in round.topics(|it| is_running(it.state())) {
        let name = topic.name.as_str();
        if listed.get(name).is_some_and(|it| it.is_original_of(topic)) {
            topics.insert(name, (topic, mirrored.state() == MirrorState::Promoting));
        }
    }
    let has_groups = !round.visitor.mirror.spec.groups.is_empty();
    if !has_groups {
        round.visitor.board.notes.lock().groups.clear();
    }
    if topics.is_empty() || !has_groups {
        return Ok(None);
    }
    let mut groups = round.source.groups().await?;
    groups.retain(|it| round.selection.groups.is_match(&it.name));
    let (mut all, mut promoting) = (Vec::new(), Vec::new());
    let offsets = round.source.group_offsets(&groups, false).await?;
    for (group, offsets) in groups.into_iter().zip(offsets) {
        let name = group.name.clone();
        let mut offsets = offsets.unwrap_or_else(|error| {
            copied
                .missing
                .push(format!("group {name:.249} is not copied yet: {error}"));
            Vec::new()
        });
        offsets.retain(|it| topics.contains_key(&*it.topic));
        let id = match GroupId::new(&name) {
            _ if offsets.is_empty() => continue,
            Ok(id) => id,
            Err(error) => {
                copied
                    .skipped
                    .push(format!("group {name:.249} cannot be copied: {error}"));
                continue;
            }
        };
        let mut own = CopiedGroup {
            name,
            is_share_group: group.is_share_group,
            offsets: Vec::new(),
        };
        for offset in offsets {
            let (topic, is_promoting) = topics[&*offset.topic];
            if is_promoting {
                copied
                    .promoting
                    .entry(own.name.clone())
                    .or_default()
                    .insert(topic.key(offset.partition), offset.offset);
            }
            own.offsets.extend(limited(round, topic, offset));
        }
        promoting.extend(copied.promoting.contains_key(&own.name).then_some(group));
        all.push((id, own));
    }
    // A transaction that writes to other topics can still move these groups.
    if !promoting.is_empty() {
        let stable = round.source.group_offsets(&promoting, true).await?;
        copied
            .missing
            .extend(stable.into_iter().filter_map(|it| Some(it.err()?.message)));
    }
    Ok(Some(all))
}

/// After a failover, new records get the offsets beyond the end. A group must not skip them.
fn limited(round: &Round<'_>, topic: &Topic, offset: GroupOffset) -> Option<CopiedOffset> {
    let (_, status) = round
        .reports
        .get(topic.key(offset.partition))
        .filter(|it| it.0.is_compared)?;
    Some(CopiedOffset {
        topic_id: id_bytes(topic.id),
        partition: offset.partition.get(),
        offset: offset.offset.get().min(status.end_offset),
        metadata: offset.metadata,
    })
}

async fn reset_starts(
    host: &Host,
    group: &GroupId,
    starts: &[CopiedOffset],
    known: &[CopiedOffset],
) -> Result<(), BrokerError> {
    if starts == known {
        return Ok(());
    }
    // After a promotion, the group belongs to its consumers.
    host.catch_up().await?;
    let (image, mut resets) = (host.node.metadata.image(), Vec::new());
    for start in starts.iter().filter(|it| !known.contains(it)) {
        let key = key_of(&start.topic_id, start.partition);
        if image
            .topic_by_id(key.topic)
            .is_some_and(|it| it.follows_source())
        {
            resets.push((key, QueueAction::Reset(Offset::new(start.offset))));
        }
    }
    let results = host.parts.queues.manage_queues(group, &resets).await;
    results.into_iter().try_for_each(|it| it.map(drop))
}
