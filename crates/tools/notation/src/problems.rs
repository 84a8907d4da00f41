//! The problems of a cluster, with one entry for each cause.

use std::collections::{BTreeMap, BTreeSet};

use quipu_client::{HealthProblem, ProblemKind};
use quipu_model::TopicName;

use crate::Owners;

/// The most topics that one entry names.
const MAX_NAMES: usize = 8;

/// One cause, with what it affects and what to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The node that does not respond, if that is the cause.
    pub silent_node: Option<u64>,
    /// The cause and its remedy, in one line.
    pub summary: String,
    /// Further lines.
    pub effects: Vec<String>,
}

/// Returns an entry for each node that does not respond, and then one for each other message.
pub fn by_cause(problems: &[HealthProblem], owners: &Owners) -> Vec<Problem> {
    let silent = problems.iter().filter(|it| is_silence(it));
    let silent: BTreeSet<u64> = silent.map(|it| it.node).collect();
    let mut entries = Vec::from_iter(silent.iter().map(|it| of_node(*it, problems, owners)));
    let is_explained = |it: &HealthProblem| {
        let is_of_node = is_silence(it) || it.kind() == ProblemKind::ReplicaBehind;
        is_of_node && silent.contains(&it.node) || it.waits_for.iter().any(|it| silent.contains(it))
    };
    let (mut groups, mut places) = (Vec::<Vec<&HealthProblem>>::new(), BTreeMap::new());
    for problem in problems.iter().filter(|it| !is_explained(it)) {
        let cause = (problem.node, problem.topic.is_empty(), &problem.message);
        let place = *places.entry(cause).or_insert(groups.len());
        match groups.get_mut(place) {
            Some(group) => group.push(problem),
            None => groups.push(vec![problem]),
        }
    }
    entries.extend(groups.iter().map(|group| Problem {
        silent_node: None,
        summary: summary(group, owners),
        effects: Vec::new(),
    }));
    entries
}

fn is_silence(problem: &HealthProblem) -> bool {
    let kinds = [ProblemKind::NodeUnreachable, ProblemKind::NodeRejected];
    kinds.contains(&problem.kind()) && problem.topic.is_empty() && problem.node > 0
}

fn of_node(node: u64, problems: &[HealthProblem], owners: &Owners) -> Problem {
    let own = problems
        .iter()
        .filter(|it| is_silence(it) && it.node == node);
    let mut own: Vec<_> = own.collect();
    // To start a rejected node again would not help, so the remedy of the rejection leads.
    own.sort_by_key(|it| it.kind() != ProblemKind::NodeRejected);
    let mut lines = own.iter().map(|it| it.message.clone());
    let summary = lines.next().unwrap_or_default();
    let mut effects: Vec<_> = lines.collect();
    let stopped = problems.iter().filter(|it| it.waits_for.contains(&node));
    let stopped: Vec<_> = stopped.collect();
    if !stopped.is_empty() {
        let names = names(&stopped, owners);
        effects.push(format!(
            "the quorum is lost without it, so these accept no changes: {names}"
        ));
        effects.push("if its data is lost, use `quipu cluster recover`".to_owned());
    } else if problems.iter().all(|it| it.kind() != ProblemKind::NoLeader) {
        effects.push("all partitions go on without it".to_owned());
    }
    Problem {
        silent_node: Some(node),
        summary,
        effects,
    }
}

/// Describes problems with the same node and message.
fn summary(group: &[&HealthProblem], owners: &Owners) -> String {
    let Some(HealthProblem {
        node,
        topic,
        message,
        ..
    }) = group.first()
    else {
        return String::new();
    };
    match format!("node {node}") {
        _ if !topic.is_empty() => format!("{}: {message}", names(group, owners)),
        subject if *node == 0 || message.starts_with(&subject) => message.clone(),
        subject => format!("{subject}: {message}"),
    }
}

/// Lists what is affected, the users' own topics first.
fn names(problems: &[&HealthProblem], owners: &Owners) -> String {
    let is_internal = |topic: &str| TopicName::new(topic).is_ok_and(|it| it.is_internal());
    let mut by_topic = BTreeMap::<&str, HealthProblem>::new();
    for problem in problems {
        let merged = by_topic
            .entry(&problem.topic)
            .or_insert_with(|| (*problem).clone());
        merged.partitions.extend(&problem.partitions);
        merged.partitions.sort_unstable();
        merged.partitions.dedup();
    }
    let names = by_topic
        .values()
        .map(|it| (is_internal(&it.topic), name(it, owners)));
    let names: BTreeSet<_> = names.collect();
    let shown = names.iter().take(MAX_NAMES).map(|it| it.1.as_str());
    let shown = Vec::from_iter(shown).join(", ");
    match names.len().saturating_sub(MAX_NAMES) {
        0 => shown,
        more => format!("{shown} and {more} more, which `quipu cluster status --json` lists"),
    }
}

fn name(problem: &HealthProblem, owners: &Owners) -> String {
    use ProblemKind::{NoLeader, PartitionMoving, ReplicaBehind};
    let topic = problem.topic.as_str();
    // The remedies of the other kinds take the topic's own name.
    let is_effect = [NoLeader, ReplicaBehind, PartitionMoving].contains(&problem.kind());
    let known = owners.get(topic).map(|it| it.description.clone());
    let known = known.or_else(|| purpose(topic)).filter(|_| is_effect);
    known.unwrap_or_else(|| format!("{topic}/{}", ranges(&problem.partitions)))
}

/// Says what users lose with a topic that the cluster keeps for itself.
fn purpose(topic: &str) -> Option<String> {
    if let Some(target) = topic.strip_prefix(TopicName::SCHEDULE_PREFIX) {
        return Some(format!("the schedules of {target}"));
    }
    let purpose = match topic {
        "__cluster_metadata" => "the metadata",
        "__consumer_offsets" => "consumer groups",
        "__transaction_state" => "transactions",
        "__amqp_topology" => "the exchanges and bindings of AMQP",
        "__redis_keys" => "the keys of Redis clients",
        "__schemas" => "the schema registry",
        _ if topic.starts_with(TopicName::QUEUE_STATE_PREFIX) => {
            "the queues and webhooks of the affected topics"
        }
        _ if topic.starts_with(TopicName::STREAM_STATE_PREFIX) => {
            "the groups of the affected Redis streams"
        }
        _ => return None,
    };
    Some(purpose.to_owned())
}

/// Formats ascending numbers as ranges, such as `0-3,7`.
fn ranges(numbers: &[u32]) -> String {
    let runs = numbers.chunk_by(|a, b| a + 1 == *b);
    let runs = runs.map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        run => run.iter().map(u32::to_string).collect(),
    });
    runs.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(kind: ProblemKind, node: u64, topic: &str, message: &str) -> HealthProblem {
        HealthProblem {
            kind: kind.into(),
            node,
            topic: topic.to_owned(),
            partitions: vec![0, 1, 2, 5],
            message: message.to_owned(),
            waits_for: Vec::new(),
        }
    }

    #[test]
    fn a_silent_node_is_one_entry_with_all_its_effects() {
        let stopped = |topic| HealthProblem {
            waits_for: vec![3],
            ..problem(ProblemKind::NoLeader, 0, topic, "no leader")
        };
        let problems = [
            problem(ProblemKind::NodeUnreachable, 3, "", "node 3 is unreachable"),
            problem(ProblemKind::ReplicaBehind, 3, "orders", "behind"),
            stopped("__queue_state-7b11"),
            stopped("__queue_state-9c22"),
            stopped("logs"),
            stopped("logs"),
        ];
        let [entry] = &by_cause(&problems, &Owners::default())[..] else {
            panic!("{problems:?} are not one entry");
        };
        assert_eq!(entry.summary, "node 3 is unreachable");
        assert!(
            entry.effects[0]
                .ends_with(": logs/0-2,5, the queues and webhooks of the affected topics")
        );
    }

    #[test]
    fn topics_with_one_message_share_an_entry() {
        let behind = |it| problem(ProblemKind::ReplicaBehind, 2, &format!("t{it}"), "behind");
        let mut problems = Vec::from_iter((0..10).map(behind));
        problems.push(problem(
            ProblemKind::ReplicaCorrupt,
            2,
            "__schemas",
            "damaged",
        ));
        let entries = by_cause(&problems, &Owners::default());
        assert_eq!(entries.len(), 2);
        assert!(entries[0].summary.contains("t7/0-2,5 and 2 more"));
        assert_eq!(entries[1].summary, "__schemas/0-2,5: damaged");
    }
}
