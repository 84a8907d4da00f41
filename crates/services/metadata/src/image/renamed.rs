//! Topics that users created before their names were reserved.
//!
//! All services recognize an internal topic by its name. The image therefore gives such a topic
//! another name, under which it is an ordinary topic. The log keeps the old name.

use quipu_model::{InvalidTopicName, TopicId, TopicName};

use super::{MetadataImage, Topic};
use crate::features::is_client_topic;

/// The leading underscores keep the topic away from the ACLs for the prefixes of other topics.
const PREFIX: &str = "__renamed-";
const MAX_LISTED: usize = 20;

/// Returns whether a release let users create a topic with this name, and later releases do not.
fn was_reserved_later(name: &str) -> bool {
    [
        MetadataImage::AMQP_TOPIC,
        MetadataImage::KEYS_TOPIC,
        MetadataImage::SCHEMAS_TOPIC,
    ]
    .contains(&name)
        || name.starts_with(TopicName::STREAM_STATE_PREFIX)
}

fn suffix(id: TopicId) -> String {
    format!("-{}", &id.to_string()[..8])
}

/// `name` must be a valid name, so that it has only ASCII.
fn new_name(name: &str, id: TopicId) -> String {
    let (name, suffix) = (name.trim_start_matches('_'), suffix(id));
    let room = TopicName::MAX_LEN - PREFIX.len() - suffix.len();
    format!("{PREFIX}{}{suffix}", &name[..name.len().min(room)])
}

fn is_renamed(topic: &Topic) -> bool {
    let name = topic.name.as_str();
    name.starts_with(PREFIX) && name.ends_with(&suffix(topic.id))
}

/// Returns the name that the ACLs of a renamed topic can have.
pub(super) fn former_name(topic: &Topic) -> Option<String> {
    let rest = topic.name.as_str().strip_prefix(PREFIX)?;
    Some(format!("__{}", rest.strip_suffix(&suffix(topic.id))?))
}

/// Returns the name under which the image has the topic that a record creates.
pub(super) fn name_in_image(
    image: &MetadataImage,
    stored: &str,
    id: TopicId,
) -> Result<TopicName, InvalidTopicName> {
    let name = TopicName::new(stored)?;
    // The controller that wrote the record may not have known that a new name is in use.
    let is_taken = || image.topic(&name).is_some_and(|it| is_renamed(it));
    match is_client_topic(id.as_bytes()) && (was_reserved_later(stored) || is_taken()) {
        true => TopicName::new(&new_name(stored, id)),
        false => Ok(name),
    }
}

/// Returns a line for the status of the cluster if topics were renamed.
pub fn renaming_note(image: &MetadataImage) -> Option<String> {
    let renamed = image.topics().filter(|it| is_renamed(it));
    let mut names: Vec<_> = renamed.map(|it| it.name.as_str()).collect();
    names.sort_unstable();
    let count = names.len();
    names.truncate(MAX_LISTED);
    (count > 0).then(|| {
        format!(
            "{count} topic(s) have new names, because this release reserves their old ones ({}): use the new names in programs and ACLs",
            names.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use quipu_model::{NodeId, TopicId, TopicName, acl::ResourceType};
    use quipu_proto::{
        internal::v1::{
            MetadataRecord, NodeRegistered, PartitionAssignment, TopicCreated,
            metadata_record::Record,
        },
        peer::v1::{DeleteTopic, change_request::Change},
    };

    use super::renaming_note;
    use crate::{FEATURE_LEVEL, MetadataImage, Role, decide::decide};

    fn apply(image: &mut MetadataImage, records: impl IntoIterator<Item = Record>) {
        for record in records.into_iter().map(Some) {
            image.apply(MetadataRecord { record }).unwrap();
        }
    }

    fn node() -> Record {
        Record::Node(NodeRegistered {
            node_id: 1,
            directory_id: vec![1; 16].into(),
            feature_level: FEATURE_LEVEL,
            ..NodeRegistered::default()
        })
    }

    fn id(number: u8) -> TopicId {
        TopicId::new(uuid::Builder::from_random_bytes([number; 16]).into_uuid())
    }

    /// Returns the image of a cluster in which bbb5521 has created these topics.
    fn upgraded(names: &[&str]) -> MetadataImage {
        let created = (1..).zip(names).map(|(number, name)| {
            Record::TopicCreated(TopicCreated {
                name: (*name).to_owned(),
                topic_id: id(number).as_bytes().to_vec().into(),
                partitions: vec![PartitionAssignment {
                    replicas: vec![1],
                    ..PartitionAssignment::default()
                }],
                ..TopicCreated::default()
            })
        });
        let mut image = MetadataImage::empty(&[NodeId::new(1)]);
        apply(&mut image, created.chain([node()]));
        image
    }

    #[test]
    fn a_users_topic_with_a_reserved_name_is_an_ordinary_topic() {
        let longest = format!("{:x<249}", TopicName::STREAM_STATE_PREFIX);
        let cut = format!("{:x<240}-04040404", "__renamed-stream_state-");
        let (stored, expected): (Vec<_>, Vec<_>) = [
            ("__redis_keys", "__renamed-redis_keys-01010101"),
            ("__amqp_topology", "__renamed-amqp_topology-02020202"),
            ("__stream_state-a", "__renamed-stream_state-a-03030303"),
            (longest.as_str(), cut.as_str()),
            ("__other", "__other"),
            (
                "__renamed-redis_keys-01010101",
                "__renamed-renamed-redis_keys-01010101-06060606",
            ),
        ]
        .into_iter()
        .unzip();
        let replayed = upgraded(&stored);
        let empty = MetadataImage::empty(&[NodeId::new(1)]);
        let loaded = empty.with_snapshot(replayed.to_snapshot()).unwrap();
        for image in [replayed, loaded] {
            assert_eq!(image.used_feature_level, 0);
            for (number, name) in (1..).zip(&expected) {
                let topic = image.topic_by_id(id(number)).unwrap();
                assert_eq!(topic.name.as_str(), *name);
                assert_eq!(image.owner_of(topic).role, Role::Log);
                assert!(!topic.is_hidden());
                let name = (*name).to_owned();
                decide(&image, Change::DeleteTopic(DeleteTopic { name })).unwrap();
            }
            for (new, old) in expected.iter().zip(&stored).take(4) {
                let names = image.acl_names(ResourceType::Topic, new);
                assert!(old.starts_with(&names.aliases[0]));
                assert_eq!(names.is_shortened, names.aliases != [*old]);
            }
            let note = renaming_note(&image).unwrap();
            assert!(note.starts_with("5 topic(s)"), "{note}");
        }
    }

    #[test]
    fn the_cluster_takes_the_name_of_a_renamed_topic() {
        for (name, create) in [
            ("__redis_keys", Change::CreateKeysTopic(Default::default())),
            ("__schemas", Change::CreateSchemasTopic(Default::default())),
            (
                "__amqp_topology",
                Change::CreateAmqpTopic(Default::default()),
            ),
        ] {
            let mut image = upgraded(&[name]);
            let records = decide(&image, create).unwrap();
            apply(&mut image, records);
            let internal = image.topic(&TopicName::new(name).unwrap()).unwrap();
            assert_ne!(internal.id, id(1));
            assert!(image.topic_by_id(id(1)).is_some());
        }
    }
}
