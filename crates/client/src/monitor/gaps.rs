//! What a report lacks, because partitions have no leader or a leader has not answered.

use std::collections::BTreeMap;

use quipu_proto::v1::{self, GapKind, NodeStatistics};

use super::{Coverage, GroupKind, GroupReport, Report, StatisticsQuery};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    kind: GapKind,
    topic: String,
    group: String,
}

/// The gaps that any of the nodes has reported.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Gaps {
    partitions: BTreeMap<Place, u32>,
    /// Whether a node has not answered although others still take it for a leader. Nobody can then
    /// say what is missing.
    has_silent_leader: bool,
}

impl Gaps {
    pub(super) fn merge(nodes: &[NodeStatistics], missing: &[u64]) -> Self {
        let mut leaders = nodes.iter().flat_map(|it| &it.leaders);
        let mut gaps = Self {
            partitions: BTreeMap::new(),
            has_silent_leader: leaders.any(|it| missing.contains(it)),
        };
        for gap in nodes.iter().flat_map(|it| &it.gaps) {
            let (kind, topic, group) = (gap.kind(), gap.topic.clone(), gap.group.clone());
            let known = gaps.partitions.entry(Place { kind, topic, group });
            let known = known.or_default();
            *known = gap.partitions.max(*known);
        }
        gaps
    }

    /// Returns the response that the missing leaders would give, so that their queues are listed.
    pub(super) fn as_response(&self, query: &StatisticsQuery) -> NodeStatistics {
        let selects = |only: &str, name: &str| only.is_empty() || only == name;
        let queues = self.partitions.iter().filter(|(it, _)| {
            it.kind == GapKind::Queue
                && selects(&query.topic, &it.topic)
                && selects(&query.group, &it.group)
        });
        let details = queues.map(|(it, partitions)| v1::GroupDetails {
            group: it.group.clone(),
            topic: it.topic.clone(),
            unmeasured_partitions: *partitions,
            kind: v1::ProgressKind::Queue.into(),
            ..v1::GroupDetails::default()
        });
        NodeStatistics {
            group_details: details.collect(),
            ..NodeStatistics::default()
        }
    }

    fn coverage(&self, kind: GapKind, topic: &str, group: &str) -> Coverage {
        let (topic, group) = (topic.to_owned(), group.to_owned());
        let is_listed = self.partitions.contains_key(&Place { kind, topic, group });
        Coverage::Whole.partial_if(is_listed || self.has_silent_leader)
    }

    fn any(&self, kind: GapKind) -> bool {
        self.has_silent_leader || self.partitions.keys().any(|it| it.kind == kind)
    }
}

impl Report {
    /// Returns the coverage of what each node knows only about itself: its usage, its clients and
    /// its events.
    pub fn coverage_of_nodes(&self) -> Coverage {
        match self.statistics.nodes.is_empty() {
            true => Coverage::Hidden,
            false => Coverage::Whole.partial_if(!self.statistics.missing_nodes.is_empty()),
        }
    }

    /// Returns the coverage of a sum over [`Statistics::topics`](super::Statistics::topics).
    pub fn coverage_of_topics(&self) -> Coverage {
        Coverage::Whole.partial_if(self.gaps.any(GapKind::Topic))
    }

    /// Returns the coverage of a topic's records, size and throughput.
    pub fn coverage_of_topic(&self, topic: &str) -> Coverage {
        self.gaps.coverage(GapKind::Topic, topic, "")
    }

    /// Returns whether [`Report::groups`] has all groups and queues of a topic.
    pub fn coverage_of_readers(&self, topic: &str) -> Coverage {
        let of_coordinators = self.gaps.coverage(GapKind::ConsumerGroups, "", "");
        let reported = of_coordinators.max(self.coverage_of_topic(topic));
        reported.hidden_if(self.partial_topics.contains(topic))
    }

    /// Returns the coverage of a group's progress in one topic.
    pub fn coverage_of_group(&self, group: &GroupReport) -> Coverage {
        let reported = match group.kind {
            // The coordinator asks the leaders itself, and counts those that do not answer.
            GroupKind::Consumers => Coverage::Whole,
            _ => self.coverage_of_topic(&group.figures.topic),
        };
        reported.partial_if(group.details.unmeasured_partitions > 0)
    }

    /// Returns the coverage of a queue's count of dead letters.
    pub fn coverage_of_dead_letters(&self, queue: &GroupReport) -> Coverage {
        let (topic, group) = (&queue.figures.topic, &queue.figures.group);
        let reported = self.gaps.coverage(GapKind::DeadLetters, topic, group);
        reported.partial_if(queue.details.unmeasured_partitions > 0)
    }

    /// Returns whether [`Report::groups`] has all groups of a kind.
    pub fn coverage_of_groups(&self, kind: GroupKind) -> Coverage {
        let is_missing = match kind {
            GroupKind::Consumers => self.gaps.any(GapKind::ConsumerGroups),
            GroupKind::Stream => self.gaps.any(GapKind::Topic),
            // Only its own node knows a volatile queue.
            GroupKind::Queue => !self.statistics.missing_nodes.is_empty(),
        };
        let is_hidden = !self.partial_topics.is_empty() || !self.partial_groups.is_empty();
        Coverage::Whole.hidden_if(is_hidden).partial_if(is_missing)
    }

    /// Returns the coverage of [`Report::keyspace`].
    pub fn coverage_of_keyspace(&self) -> Coverage {
        self.gaps.coverage(GapKind::Keyspace, "", "")
    }
}

#[cfg(test)]
mod tests {
    use quipu_proto::v1::{GroupStatistics, StatisticsGap};

    use super::{super::Figure, *};

    fn gap(kind: GapKind, topic: &str, group: &str) -> StatisticsGap {
        StatisticsGap {
            kind: kind.into(),
            topic: topic.to_owned(),
            group: group.to_owned(),
            partitions: 1,
        }
    }

    /// Node 3 is missing. It has the only partition of `far`, and one of `split`.
    fn report(leaders: &[u64]) -> Report {
        let queue = |name: &str, lag| GroupStatistics {
            topic: name.to_owned(),
            group: name.to_owned(),
            queue: true,
            kind: v1::ProgressKind::Queue.into(),
            lag,
            ..GroupStatistics::default()
        };
        let node = |groups| NodeStatistics {
            groups,
            leaders: leaders.to_vec(),
            gaps: ["far", "split"]
                .iter()
                .flat_map(|it| [gap(GapKind::Topic, it, ""), gap(GapKind::Queue, it, it)])
                .chain([gap(GapKind::DeadLetters, "near", "near")])
                .collect(),
            ..NodeStatistics::default()
        };
        let nodes = vec![node(vec![queue("near", 0)]), node(vec![queue("split", 20)])];
        Report::merge(nodes, vec![3], &StatisticsQuery::default())
    }

    fn lags(report: &Report) -> Vec<(&str, Figure<u64>)> {
        let lag = |it| report.coverage_of_group(it).of(it.figures.lag);
        let groups = report.groups.iter();
        groups.map(|it| (&*it.figures.group, lag(it))).collect()
    }

    #[test]
    fn a_queue_without_a_leader_is_listed_as_unknown() {
        let report = report(&[1, 2]);
        let expected = [
            ("far", Figure::Unknown),
            ("near", Figure::Known(0)),
            ("split", Figure::Partial(20)),
        ];
        assert_eq!(lags(&report), expected);
        assert_eq!(report.groups[0].details.unmeasured_partitions, 1);
        let letters = report.coverage_of_dead_letters(&report.groups[1]);
        assert_eq!(letters.of(0), Figure::Unknown);
    }

    #[test]
    fn a_silent_leader_leaves_no_figure_whole() {
        assert_eq!(lags(&report(&[1, 2, 3]))[1], ("near", Figure::Unknown));
    }
}
