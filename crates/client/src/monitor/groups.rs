//! The figures of groups, by their kind.

use std::collections::BTreeMap;

use quipu_proto::v1::{self, NodeStatistics};

use super::{GroupDetails, GroupStatistics};

/// Groups of different kinds can have the same name and topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum GroupKind {
    /// A consumer group, which commits offsets.
    #[default]
    Consumers,
    /// A queue of any protocol, or a share group of Kafka.
    Queue,
    /// The group of a Redis stream.
    Stream,
}

/// The figures of a group in one topic.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct GroupReport {
    /// The kind of the group.
    pub kind: GroupKind,
    /// Its names and its progress.
    pub figures: GroupStatistics,
    /// Its losses, and whether the figures are complete.
    pub details: GroupDetails,
}

fn kind_of(figures: &GroupStatistics) -> GroupKind {
    match figures.kind() {
        v1::ProgressKind::Queue => GroupKind::Queue,
        v1::ProgressKind::Stream => GroupKind::Stream,
        v1::ProgressKind::Consumers | v1::ProgressKind::Unspecified => GroupKind::Consumers,
    }
}

/// Gives each group its kind, which a node of 0.6 sends only in a list of its own.
pub(super) fn take_kinds(node: &mut NodeStatistics) {
    for (group, kind) in node.groups.iter_mut().zip(node.group_kinds.drain(..)) {
        group.kind = kind;
    }
}

/// Adds empty figures for each incomplete lag. A wholly unknown one has no others.
pub(super) fn add_unmeasured(node: &mut NodeStatistics) {
    let details = node.group_details.iter();
    for it in details.filter(|it| it.unmeasured_partitions > 0) {
        node.groups.push(GroupStatistics {
            group: it.group.clone(),
            topic: it.topic.clone(),
            queue: it.kind() == v1::ProgressKind::Queue,
            kind: it.kind,
            ..GroupStatistics::default()
        });
    }
}

/// Combines the responses of the nodes, after [`add_unmeasured`].
pub(super) fn merge(nodes: &[NodeStatistics]) -> Vec<GroupReport> {
    let mut all = BTreeMap::new();
    for node in nodes {
        let details = node.group_details.iter();
        let details = details.map(|it| ((&it.group, &it.topic, it.kind), it));
        let mut details: BTreeMap<_, _> = details.collect();
        for part in &node.groups {
            let kind = kind_of(part);
            let sum = all
                .entry((&part.group, &part.topic, kind))
                .and_modify(|sum: &mut GroupReport| add(&mut sum.figures, &mut part.clone()))
                .or_insert_with(|| GroupReport {
                    kind,
                    figures: part.clone(),
                    details: GroupDetails::default(),
                });
            if let Some(part) = details.remove(&(&part.group, &part.topic, part.kind)) {
                let part = GroupDetails {
                    lost: part.lost,
                    unsent_dead_letters: part.unsent_dead_letters,
                    is_volatile: part.volatile,
                    unmeasured_partitions: part.unmeasured_partitions,
                };
                add_details(&mut sum.details, part);
            }
        }
    }
    all.into_values().collect()
}

pub(super) fn add(sum: &mut GroupStatistics, part: &mut GroupStatistics) {
    sum.lag += part.lag;
    sum.lag_seconds = sum.lag_seconds.max(part.lag_seconds);
    sum.retention_ratio = sum.retention_ratio.max(part.retention_ratio);
    sum.consumed_per_second += part.consumed_per_second;
    sum.in_flight += part.in_flight;
    sum.delayed += part.delayed;
    sum.dead_letters += part.dead_letters;
    sum.partitions.append(&mut part.partitions);
}

pub(super) fn add_details(sum: &mut GroupDetails, part: GroupDetails) {
    sum.lost += part.lost;
    sum.unmeasured_partitions += part.unmeasured_partitions;
    sum.unsent_dead_letters += part.unsent_dead_letters;
    sum.is_volatile |= part.is_volatile;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_with_one_name_keep_their_own_figures() {
        let node = |kind: v1::ProgressKind, lag, lost| NodeStatistics {
            groups: vec![GroupStatistics {
                queue: kind == v1::ProgressKind::Queue,
                kind: kind.into(),
                lag,
                ..GroupStatistics::default()
            }],
            group_details: vec![v1::GroupDetails {
                kind: kind.into(),
                lost,
                ..v1::GroupDetails::default()
            }],
            ..NodeStatistics::default()
        };
        let merged = merge(&[
            node(v1::ProgressKind::Queue, 10, 1),
            node(v1::ProgressKind::Stream, 5, 2),
            node(v1::ProgressKind::Consumers, 7, 0),
            node(v1::ProgressKind::Queue, 20, 3),
        ]);
        let rows = merged
            .iter()
            .map(|it| (it.kind, it.figures.lag, it.details.lost));
        let expected = [
            (GroupKind::Consumers, 7, 0),
            (GroupKind::Queue, 30, 4),
            (GroupKind::Stream, 5, 2),
        ];
        assert_eq!(rows.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn the_kind_comes_from_the_node_and_never_from_the_name() {
        let named_like_a_stream = GroupStatistics {
            group: "orders.billing".to_owned(),
            topic: "orders".to_owned(),
            ..GroupStatistics::default()
        };
        let kinds = [v1::ProgressKind::Stream, v1::ProgressKind::Consumers];
        let mut of_release_0_6 = NodeStatistics {
            groups: vec![named_like_a_stream; 3],
            group_kinds: kinds.map(i32::from).into(),
            ..NodeStatistics::default()
        };
        take_kinds(&mut of_release_0_6);
        let found: Vec<_> = of_release_0_6.groups.iter().map(kind_of).collect();
        let expected = [
            GroupKind::Stream,
            GroupKind::Consumers,
            GroupKind::Consumers,
        ];
        assert_eq!(found, expected);
    }
}
