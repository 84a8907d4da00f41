//! The topics that store the state of queue groups and of Redis streams.
//!
//! A topic that a queue group reads has a *state topic*, and a stream has another one. A state
//! topic has the same partitions on the same replicas as its topic. When the partitions of a topic
//! change, the controller writes the same change for its state topics in the same batch. The ids
//! differ only in their UUID version, so each id can be derived from the others.

use std::collections::HashMap;

use quipu_model::{PartitionKey, TopicId, TopicName};
use quipu_proto::internal::v1::{
    PartitionAssignment, PartitionsAdded, ReassignmentBegun, TopicCreated, TopicDeleted,
    metadata_record::Record,
};

use crate::{
    MetadataImage, Topic,
    error::{BrokerError, Reason},
};

/// The byte of a UUID whose upper half is the version.
const VERSION_BYTE: usize = 6;
/// The version of a random UUID, which every topic of a client has.
const RANDOM: u8 = 0x40;
/// The version of a UUID whose contents the application defines.
const CUSTOM: u8 = 0x80;
/// The next version, which no standard has assigned.
const STREAM: u8 = 0x90;

/// The contents of a state topic.
#[derive(Clone, Copy, Debug)]
pub(crate) enum StateKind {
    Queues,
    Stream,
}

impl StateKind {
    fn id_of(self, topic: TopicId) -> TopicId {
        match self {
            Self::Queues => with_version(topic, CUSTOM),
            Self::Stream => with_version(topic, STREAM),
        }
    }

    fn created(self, topic: TopicId, partitions: Vec<PartitionAssignment>) -> Record {
        let prefix = match self {
            Self::Queues => TopicName::QUEUE_STATE_PREFIX,
            Self::Stream => TopicName::STREAM_STATE_PREFIX,
        };
        let config = SELF_TRIMMED.map(|(name, value)| (name.to_owned(), value.to_owned()));
        Record::TopicCreated(TopicCreated {
            name: format!("{prefix}{topic}"),
            topic_id: self.id_of(topic).as_bytes().to_vec().into(),
            partitions,
            config: HashMap::from(config),
            ..TopicCreated::default()
        })
    }
}

/// Creates a state topic together with its topic.
pub(crate) fn state_of_new(kind: StateKind, id: TopicId, created: &TopicCreated) -> Record {
    kind.created(id, created.partitions.clone())
}

/// The settings of a topic whose coordinator deletes the records that it no longer needs. Small
/// segments free the space early.
pub(crate) const SELF_TRIMMED: [(&str, &str); 2] =
    [("cleanup.policy", ""), ("segment.bytes", "8388608")];

fn with_version(id: TopicId, version: u8) -> TopicId {
    let mut bytes = *id.as_bytes();
    bytes[VERSION_BYTE] = bytes[VERSION_BYTE] & 0x0f | version;
    TopicId::from_bytes(bytes)
}

/// Returns the partition that stores the state of the queue groups of a partition.
pub fn queue_state_key(key: PartitionKey) -> PartitionKey {
    PartitionKey {
        topic: with_version(key.topic, CUSTOM),
        ..key
    }
}

/// Returns the partition whose queue groups have their state in `key`, if there is one.
pub fn queue_data_key(key: PartitionKey) -> Option<PartitionKey> {
    data_key(key, CUSTOM)
}

/// Returns the partition that stores the state of a stream.
pub fn stream_state_key(key: PartitionKey) -> PartitionKey {
    PartitionKey {
        topic: with_version(key.topic, STREAM),
        ..key
    }
}

/// Returns the partition of the stream whose state is in `key`, if there is one.
pub fn stream_data_key(key: PartitionKey) -> Option<PartitionKey> {
    data_key(key, STREAM)
}

/// Returns the data partition of a state partition of any kind.
pub fn state_data_key(key: PartitionKey) -> Option<PartitionKey> {
    queue_data_key(key).or_else(|| stream_data_key(key))
}

fn data_key(key: PartitionKey, version: u8) -> Option<PartitionKey> {
    let is_state = key.topic.as_bytes()[VERSION_BYTE] & 0xf0 == version;
    is_state.then(|| PartitionKey {
        topic: with_version(key.topic, RANDOM),
        ..key
    })
}

impl Topic {
    /// Returns whether this topic stores state that belongs to another topic.
    pub fn is_state_topic(&self) -> bool {
        self.name.is_state_topic()
    }

    /// Returns whether clients cannot see the topic.
    pub fn is_hidden(&self) -> bool {
        self.is_cluster_metadata() || self.is_state_topic()
    }
}

/// Creates the state topic of a topic, unless it exists.
///
/// # Errors
/// Returns an error if there is no such topic, or if it is internal.
pub(crate) fn create_state(
    image: &MetadataImage,
    kind: StateKind,
    topic_id: &[u8],
) -> Result<Vec<Record>, BrokerError> {
    let id = <[u8; 16]>::try_from(topic_id).map(TopicId::from_bytes);
    let topic = id.ok().and_then(|id| image.topic_by_id(id));
    let topic = topic.filter(|topic| !topic.name.is_internal());
    let topic = topic.ok_or_else(|| {
        BrokerError::new(
            Reason::UnknownTopic,
            "queue groups can read only existing topics",
        )
    })?;
    let state = kind.id_of(topic.id);
    if image.topic_by_id(state).is_some() {
        return Ok(Vec::new());
    }
    let topic_id = || state.as_bytes().to_vec().into();
    // While a partition moves, a leaving replica can lead it. That node needs the state until the
    // move is finished.
    let partitions = topic.assignments.iter().map(|assignment| {
        let replicas = assignment.replicas.iter().chain(&assignment.leaving);
        PartitionAssignment {
            pinned: false,
            replication_factor: 0,
            replicas: replicas.map(|node| node.get()).collect(),
        }
    });
    let mut records = vec![kind.created(topic.id, partitions.collect())];
    for (partition, assignment) in (0..).zip(topic.assignments.iter()) {
        if !assignment.leaving.is_empty() {
            records.push(Record::ReassignmentBegun(ReassignmentBegun {
                pinned: None,
                topic_id: topic_id(),
                partition,
                replicas: assignment.replicas.iter().map(|node| node.get()).collect(),
            }));
        }
    }
    Ok(records)
}

/// Repeats the changes of topics for their state topics.
pub(crate) fn with_state_topics(image: &MetadataImage, records: Vec<Record>) -> Vec<Record> {
    let mut all = Vec::with_capacity(records.len());
    for record in records {
        let repeated = [CUSTOM, STREAM].map(|version| for_state_topic(image, &record, version));
        all.push(record);
        all.extend(repeated.into_iter().flatten());
    }
    all
}

fn for_state_topic(image: &MetadataImage, record: &Record, version: u8) -> Option<Record> {
    let state = |topic: &[u8]| {
        let id = TopicId::from_bytes(topic.try_into().ok()?);
        let state = image.topic_by_id(with_version(id, version))?;
        Some(state.id.as_bytes().to_vec().into())
    };
    match record {
        Record::TopicDeleted(deleted) => Some(Record::TopicDeleted(TopicDeleted {
            name: String::new(),
            topic_id: state(&deleted.topic_id)?,
        })),
        Record::PartitionsAdded(added) => Some(Record::PartitionsAdded(PartitionsAdded {
            topic_id: state(&added.topic_id)?,
            ..added.clone()
        })),
        Record::ReassignmentBegun(begun) => Some(Record::ReassignmentBegun(ReassignmentBegun {
            topic_id: state(&begun.topic_id)?,
            ..begun.clone()
        })),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quipu_model::{NodeId, TopicName};
    use quipu_proto::{
        internal::v1::MetadataRecord,
        peer::v1::{
            AddPartitions, CreateQueueState, CreateTopic, DeleteTopic, DrainNode, Reassign,
            RegisterNode, change_request::Change,
        },
    };

    use super::{queue_data_key, queue_state_key};
    use crate::{MetadataImage, Topic, decide::decide};

    fn apply(image: &mut MetadataImage, change: Change) {
        for record in decide(image, change).unwrap() {
            let record = Some(record);
            image.apply(MetadataRecord { record }).unwrap();
        }
    }

    fn topic(image: &MetadataImage, name: &str) -> Arc<Topic> {
        let name = TopicName::new(name).unwrap();
        Arc::clone(image.topic(&name).unwrap())
    }

    /// Creates "orders" with three replicas on four nodes, and its state topic.
    fn cluster() -> MetadataImage {
        let mut image = MetadataImage::empty(&[NodeId::new(1)]);
        for node_id in 1..=4 {
            let node = RegisterNode {
                feature_level: crate::FEATURE_LEVEL,
                first_user: None,
                node_id,
                directory_id: vec![node_id as u8; 16].into(),
                ..RegisterNode::default()
            };
            apply(&mut image, Change::RegisterNode(node));
        }
        let orders = CreateTopic {
            name: "orders".to_owned(),
            partitions: 2,
            replication_factor: 3,
            ..CreateTopic::default()
        };
        apply(&mut image, Change::CreateTopic(orders));
        let topic_id = topic(&image, "orders").id.as_bytes().to_vec().into();
        let create = Change::CreateQueueState(CreateQueueState { topic_id });
        apply(&mut image, create.clone());
        assert_eq!(decide(&image, create).unwrap(), []);
        image
    }

    /// Checks that the state topic has the same partitions and replicas as "orders".
    fn check_equal(image: &MetadataImage) {
        let orders = topic(image, "orders");
        let name = format!("{}{}", TopicName::QUEUE_STATE_PREFIX, orders.id);
        let state = topic(image, &name);
        assert!(state.is_state_topic() && state.is_hidden() && !orders.is_hidden());
        let replicas = |topic: &Topic| {
            let assignments = topic.assignments.iter();
            assignments
                .map(|it| it.replicas.clone())
                .collect::<Vec<_>>()
        };
        assert_eq!(replicas(&state), replicas(&orders));
    }

    #[test]
    fn state_topic_follows_its_topic() {
        let mut image = cluster();
        check_equal(&image);
        let name = "orders".to_owned();
        let (add, reassign) = (
            AddPartitions {
                placement: Vec::new(),
                name: name.clone(),
                partitions: 5,
            },
            Reassign {
                name: name.clone(),
                partition: 1,
                replicas: vec![4, 1],
            },
        );
        apply(&mut image, Change::AddPartitions(add));
        check_equal(&image);
        apply(&mut image, Change::Reassign(reassign));
        check_equal(&image);
        apply(&mut image, Change::DrainNode(DrainNode { node_id: 1 }));
        check_equal(&image);
        assert!(topic(&image, "orders").assignments[1].replicas[..] != [4, 1].map(NodeId::new));
        apply(&mut image, Change::DeleteTopic(DeleteTopic { name }));
        assert!(image.topics().all(|topic| topic.is_cluster_metadata()));
    }

    #[test]
    fn state_of_a_moving_partition_has_the_same_replicas() {
        let mut image = cluster();
        let name = "moving".to_owned();
        let create = CreateTopic {
            name: name.clone(),
            replication_factor: 1,
            ..CreateTopic::default()
        };
        apply(&mut image, Change::CreateTopic(create));
        let moving = topic(&image, &name);
        let reassign = Reassign {
            name,
            partition: 0,
            replicas: vec![moving.assignments[0].replicas[0].get() % 4 + 1],
        };
        apply(&mut image, Change::Reassign(reassign));
        let topic_id = moving.id.as_bytes().to_vec().into();
        let create = CreateQueueState { topic_id };
        apply(&mut image, Change::CreateQueueState(create));
        let key = quipu_model::PartitionKey {
            topic: moving.id,
            partition: quipu_model::PartitionId::new(0),
        };
        let holders = |key| {
            let assignment = image.assignment(key).unwrap();
            (&assignment.replicas, &assignment.leaving)
        };
        assert!(!holders(key).1.is_empty());
        assert_eq!(holders(queue_state_key(key)), holders(key));
    }

    #[test]
    fn state_partition_leads_to_its_partition() {
        let image = cluster();
        let key = quipu_model::PartitionKey {
            topic: topic(&image, "orders").id,
            partition: quipu_model::PartitionId::new(1),
        };
        assert_eq!(queue_data_key(key), None);
        assert_eq!(queue_data_key(queue_state_key(key)), Some(key));
    }
}
