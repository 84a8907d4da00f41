//! Changes the number of replicas of whole topics, a few partitions at a time.

use std::sync::Arc;

use quipu_model::{NodeId, TopicName};
use quipu_proto::{
    internal::v1::{ReassignmentBegun, ReplicaChoice, ReplicasChosen, metadata_record::Record},
    v1::SetReplicationFactorRequest as Request,
};

use super::{Decided, check_factor, find_mutable_topic, id_of, numbers, refused};
use crate::{
    Assignment, MetadataImage, Topic,
    error::{BrokerError, Reason},
    features::REPLICA_CHOICE_LEVEL,
    placement::Placement,
    settings::check_min_insync_replicas,
};

/// Each moving partition wakes and copies its log, so thousands at once would starve the clients.
const MAX_MOVING: usize = 32;

/// A partition that moves, or has another number of replicas.
type Unfinished<'a> = (&'a Arc<Topic>, u32, &'a Assignment);

fn unfinished<'a>(
    image: &'a MetadataImage,
    request: &Request,
) -> Result<Vec<Unfinished<'a>>, BrokerError> {
    let factor = request.replication_factor as usize;
    let mut topics: Vec<_> = match &request.topic {
        None => image.topics().filter(|it| !it.name.is_internal()).collect(),
        Some(name) => {
            let id = find_mutable_topic(image, name)?.id;
            let schedules = TopicName::new(&format!("{}{id}", TopicName::SCHEDULE_PREFIX))?;
            image
                .topic_by_id(id)
                .into_iter()
                .chain(image.topic(&schedules))
                .collect()
        }
    };
    topics.sort_unstable_by_key(|it| it.id);
    let partitions = topics.into_iter().flat_map(|topic| {
        (0..)
            .zip(&*topic.assignments)
            .map(move |(number, it)| (topic, number, it))
    });
    let is_unfinished = |(_, _, it): &Unfinished<'_>| {
        let count = it.replicas.len();
        it.is_moving() || count < factor || count > factor && request.topic.is_some()
    };
    Ok(partitions.filter(is_unfinished).collect())
}

/// Returns the number of partitions that do not have the requested replicas yet.
///
/// # Errors
/// Returns an error if the topic is unknown or internal.
pub fn partitions_to_replicate(
    image: &MetadataImage,
    request: &Request,
) -> Result<usize, BrokerError> {
    Ok(unfinished(image, request)?.len())
}

pub(super) fn set_replication_factor(
    image: &MetadataImage,
    request: &Request,
    down: &[NodeId],
) -> Decided {
    if request.replication_factor == 0 {
        let message = "replication factor 0 is out of range: use at least 1";
        return Err(refused(Reason::InvalidRequest, message.to_owned()));
    }
    let mut placement = Placement::new(image, down);
    let factor = check_factor(request.replication_factor as usize, placement.node_count())?;
    let is_unfit = |node: NodeId| down.contains(&node) || !image.takes_work(node);
    let all = unfinished(image, request)?;
    let room = MAX_MOVING.saturating_sub(all.iter().filter(|it| it.2.is_moving()).count());
    let ready = all
        .iter()
        .filter(|it| !it.2.is_moving() && it.0.restore.is_none());
    let mut records = choices(image, request)?;
    for &(topic, partition, assignment) in ready.take(room) {
        let mut replicas = placement.complete(assignment.replicas.to_vec(), factor);
        while replicas.len() > factor {
            check_min_insync_replicas(&topic.settings, factor)?;
            replicas.remove(least_needed(image, &replicas, is_unfit));
        }
        if let Some(node) = replicas.iter().find(|it| is_unfit(**it)) {
            return Err(refused(
                Reason::InvalidRequest,
                format!(
                    "partition {partition} of topic {} would need node {node}, which is down, in maintenance or leaving: repeat the request when `quipu cluster nodes` shows it as up or gone",
                    topic.name
                ),
            ));
        }
        records.push(Record::ReassignmentBegun(ReassignmentBegun {
            topic_id: id_of(topic),
            partition,
            replicas: numbers(&replicas),
            pinned: None,
        }));
    }
    Ok(records)
}

/// Stores that the number is an owner's. A request for all topics sets only a minimum, so it
/// leaves those alone that follow the cluster or have more replicas.
fn choices(image: &MetadataImage, request: &Request) -> Decided {
    let is_covered = |it: &&Arc<Topic>| {
        it.replica_choice == ReplicaChoice::Unknown
            && !it.name.is_internal()
            && it.replication_factor() <= request.replication_factor as usize
    };
    let mut topics: Vec<_> = match &request.topic {
        Some(name) => vec![find_mutable_topic(image, name)?],
        None => image.topics().filter(is_covered).cloned().collect(),
    };
    topics.retain(|it| {
        it.replica_choice != ReplicaChoice::Owner && image.supports(REPLICA_CHOICE_LEVEL)
    });
    topics.sort_unstable_by_key(|it| it.id);
    let ids = topics.iter().map(|it| id_of(it));
    let records = ids.map(|topic_id| Record::ReplicasChosen(ReplicasChosen { topic_id }));
    Ok(records.collect())
}

/// Returns the index of the replica to give up. Among equal ones, the preferred leader stays.
fn least_needed(
    image: &MetadataImage,
    replicas: &[NodeId],
    is_unfit: impl Fn(NodeId) -> bool,
) -> usize {
    let rank = |index: &usize| {
        let (node, rack) = (replicas[*index], image.rack(replicas[*index]));
        let in_rack = replicas
            .iter()
            .filter(|it| rack.is_some() && image.rack(**it) == rack);
        (is_unfit(node), in_rack.count().max(1), *index)
    };
    (0..replicas.len()).max_by_key(rank).unwrap_or(0)
}
