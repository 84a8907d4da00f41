//! Decides the restore of a topic or of a whole cluster, a salvage, and the claims on the bucket.

use std::collections::HashMap;

use quipu_model::{NodeId, PartitionId, PartitionKey, TopicId, TopicName};
use quipu_proto::{
    internal::v1::{
        BucketClaimed, PartitionSalvaged, TopicCreated, TopicRestore, TopicRestoreChanged,
        TopicRoleChanged, metadata_record::Record, topic_role::Kind,
    },
    peer::v1::{RestoreTopics, RestoredTopic},
};

use super::{
    Decided, check_formed, check_partitions, create_coordinator_topic, parse_id, place, refused,
};
use crate::{
    BrokerError, MetadataImage, Reason, placement::Placement, settings::StoredSettings,
    state_data_key,
};

pub(super) fn restore_topics(
    image: &MetadataImage,
    restore: RestoreTopics,
    down: &[NodeId],
) -> Decided {
    check_formed(image, "a restored topic", Reason::NotLeader)?;
    let mut records = Vec::new();
    if let Some(settings) = restore.settings {
        check_empty(image)?;
        records.extend(empty_registry(image, &restore.topics, down)?);
        records.extend(settings.records.into_iter().filter_map(|it| it.record));
    }
    let mut roles = take_roles(&mut records, &restore.topics);
    let (mut placement, mut placed) = (Placement::new(image, down), HashMap::new());
    for mut topic in restore.topics {
        let name = TopicName::new(&topic.name)?;
        if image.topic(&name).is_some() {
            let message =
                format!("topic {name} already exists: restore it under another name with --as");
            return Err(refused(Reason::TopicAlreadyExists, message));
        }
        let id = TopicId::from_bytes(topic.topic_id[..].try_into().unwrap_or_default());
        let count = check_partitions(topic.restore.as_ref().map_or(0, |it| it.ends.len() as u32))?;
        let factor = (topic.replication_factor as usize)
            .min(placement.node_count())
            .max(1);
        // Healing adds the other replicas when the cluster grows.
        let is_short = factor < topic.replication_factor as usize;
        if let Some(restore) = topic.restore.as_mut().filter(|_| is_short) {
            restore.replication_factor = topic.replication_factor;
        }
        // The state of a queue is on the nodes of its partition.
        let data = state_data_key(PartitionKey {
            topic: id,
            partition: PartitionId::new(0),
        });
        let of_data = data.and_then(|it| placed.get(&it.topic)).cloned();
        let partitions = of_data.unwrap_or_else(|| place(&mut placement, count, factor));
        placed.insert(id, partitions.clone());
        let replica_choice = image.storable_choice(topic.replica_choice());
        let StoredSettings { config, as_given } = StoredSettings::new(topic.settings)?;
        let topic_id = topic.topic_id;
        if topic.role.is_some() {
            roles.push(Record::TopicRoleChanged(TopicRoleChanged {
                topic_id: topic_id.clone(),
                role: topic.role,
            }));
        }
        records.push(Record::TopicCreated(TopicCreated {
            name: topic.name,
            topic_id: topic_id.clone(),
            partitions,
            config,
            as_given,
            is_automatic: false,
            replica_choice,
            earlier_partition_counts: topic.earlier_partition_counts,
        }));
        records.push(Record::TopicRestoreChanged(TopicRestoreChanged {
            topic_id,
            restore: topic.restore,
        }));
    }
    records.extend(roles);
    // The records come from a bucket. One that no node can apply would stop them all.
    let mut after = image.clone();
    for record in &records {
        let applied = after.apply(quipu_proto::internal::v1::MetadataRecord {
            record: Some(record.clone()),
        });
        applied.map_err(|error| {
            refused(
                Reason::InvalidRequest,
                format!("the restore point does not fit this cluster: {error}"),
            )
        })?;
    }
    Ok(records)
}

/// The old cluster can have given schema ids after a point without a registry. The new registry
/// therefore counts as restored, which makes it skip them.
fn empty_registry(image: &MetadataImage, topics: &[RestoredTopic], down: &[NodeId]) -> Decided {
    let id = MetadataImage::SCHEMAS_TOPIC_ID;
    if topics.iter().any(|it| it.topic_id[..] == id.as_bytes()[..]) {
        return Ok(Vec::new());
    }
    let mut records = create_coordinator_topic(image, MetadataImage::SCHEMAS_TOPIC, id, 1, down)?;
    let empty = TopicRestore {
        ends: vec![0],
        ..TopicRestore::default()
    };
    records.extend([Some(empty), None].map(|restore| {
        let topic_id = id.as_bytes().to_vec().into();
        Record::TopicRestoreChanged(TopicRestoreChanged { topic_id, restore })
    }));
    Ok(records)
}

/// Removes the roles from the settings of a point, because they must follow their topics.
fn take_roles(settings: &mut Vec<Record>, topics: &[RestoredTopic]) -> Vec<Record> {
    let ends: HashMap<_, _> = topics
        .iter()
        .filter_map(|it| Some((&it.topic_id, &it.restore.as_ref()?.ends)))
        .collect();
    let mut roles: Vec<_> = settings
        .extract_if(.., |it| matches!(it, Record::TopicRoleChanged(_)))
        .collect();
    roles.retain_mut(|record| {
        let Record::TopicRoleChanged(changed) = record else {
            return false;
        };
        let (Some(ends), Some(role)) = (ends.get(&changed.topic_id), &mut changed.role) else {
            return false;
        };
        // New records reuse the offsets after the point.
        for (start, end) in role.starts.iter_mut().zip(*ends) {
            *start = (*start).min(*end);
        }
        // A claim does not outlive its cluster.
        role.kind() != Kind::Unclaimed
    });
    roles
}

/// The repetition of an interrupted salvage needs no record.
pub(super) fn salvage_partition(image: &MetadataImage, salvaged: PartitionSalvaged) -> Decided {
    let key = PartitionKey {
        topic: parse_id(&salvaged.topic_id),
        partition: PartitionId::new(salvaged.partition),
    };
    let assignment = image.assignment(key).ok_or_else(|| {
        let message = format!("partition {key} was deleted during its salvage");
        refused(Reason::UnknownTopic, message)
    })?;
    let is_new = assignment.gaps_after(&salvaged) != assignment.gaps;
    Ok(Vec::from_iter(
        is_new.then_some(Record::PartitionSalvaged(salvaged)),
    ))
}

/// Of concurrent claims, only the first takes effect. Its object can be in the bucket already.
pub(super) fn claim_bucket(image: &MetadataImage, claim: BucketClaimed) -> Vec<Record> {
    let is_next = claim.number == image.bucket_claim.number + 1;
    Vec::from_iter(is_next.then_some(Record::BucketClaimed(claim)))
}

fn check_empty(image: &MetadataImage) -> Result<(), BrokerError> {
    let topics = image
        .topics()
        .filter(|it| !it.is_hidden() && it.id != MetadataImage::TRANSACTIONS_TOPIC_ID);
    let Some(name) = topics.map(|it| &it.name).min() else {
        return Ok(());
    };
    let message = format!(
        "only a new cluster can be restored, but this one has the topic {name}: restore into other, new nodes, and keep clients away until the restore is complete"
    );
    Err(refused(Reason::InvalidRequest, message))
}
