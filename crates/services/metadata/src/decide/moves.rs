//! Decides the moves of single partitions.

use std::sync::Arc;

use quipu_model::TopicName;
use quipu_proto::{
    internal::v1::{ReassignmentBegun, ReassignmentDone, metadata_record::Record},
    peer::v1::{FinishReassignment, Reassign},
    v1::ReleasePlacementRequest,
};

use super::{Decided, check_replicas, find_mutable_topic, id_of, numbers, refused};
use crate::{
    Assignment, MetadataImage, Topic,
    assignment::node_ids,
    error::{BrokerError, Reason},
};

/// Returns a topic whose partitions may be reassigned.
fn find_movable_topic(image: &MetadataImage, name: &str) -> Result<Arc<Topic>, BrokerError> {
    match image.topic(&TopicName::new(name)?) {
        Some(topic) if topic.name.is_internal() && !topic.is_hidden() => Ok(Arc::clone(topic)),
        _ => find_mutable_topic(image, name),
    }
}

fn find_assignment(topic: &Topic, number: u32) -> Result<&Assignment, BrokerError> {
    topic.assignments.get(number as usize).ok_or_else(|| {
        refused(
            Reason::UnknownPartition,
            format!(
                "topic {} has partitions 0 to {}, not {number}",
                topic.name,
                topic.assignments.len() - 1
            ),
        )
    })
}

pub(super) fn begin_reassignment(image: &MetadataImage, reassign: &Reassign) -> Decided {
    let (topic, number) = (
        find_movable_topic(image, &reassign.name)?,
        reassign.partition,
    );
    let assignment = find_assignment(&topic, number)?;
    let wanted = node_ids(&reassign.replicas);
    check_replicas(image, &wanted)?;
    if assignment.replicas == wanted && assignment.is_pinned {
        return Ok(Vec::new());
    }
    Ok(vec![Record::ReassignmentBegun(ReassignmentBegun {
        pinned: Some(true),
        topic_id: id_of(&topic),
        partition: number,
        replicas: reassign.replicas.clone(),
    })])
}

pub(super) fn release_placement(
    image: &MetadataImage,
    release: &ReleasePlacementRequest,
) -> Decided {
    let topic = find_movable_topic(image, &release.topic)?;
    if let Some(number) = release.partition {
        find_assignment(&topic, number)?;
    }
    let pinned = (0..)
        .zip(&*topic.assignments)
        .filter(|(number, assignment)| {
            assignment.is_pinned && release.partition.is_none_or(|it| it == *number)
        });
    let records = pinned.map(|(partition, assignment)| {
        Record::ReassignmentBegun(ReassignmentBegun {
            topic_id: id_of(&topic),
            partition,
            replicas: numbers(&assignment.replicas),
            pinned: Some(false),
        })
    });
    Ok(records.collect())
}

pub(super) fn finish_reassignment(finish: FinishReassignment) -> Record {
    Record::ReassignmentDone(ReassignmentDone {
        topic_id: finish.topic_id,
        partition: finish.partition,
        replicas: finish.replicas,
        leader: finish.leader,
        term: finish.term,
        index: finish.index,
    })
}
