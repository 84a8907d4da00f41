//! Decides the changes of mirrors. Each step can be repeated, and a late one has no effect.

mod commands;
mod progress;
mod selection;

use std::{collections::BTreeSet, sync::Arc};

use quipu_model::{NodeId, TopicId, TopicName, acl::Permission};
use quipu_proto::{
    internal::v1::{
        AclsChanged, MetadataRecord, Mirror, MirrorChanged, MirroredPartition, MirroredTopic,
        PartitionsAdded, ProducerIdsReserved, metadata_record::Record,
    },
    peer::v1::{AlterMirror, CreateTopic, FollowTopics, FollowedTopic, alter_mirror::Step},
    v1::{Acl, MirrorState},
};
use uuid::Uuid;

pub(super) use self::selection::{await_again, check_unawaited};
use super::{
    Decided, check_factor, check_partitions, id_of, place, placed_topic, refused, settings_record,
};
use crate::{
    BrokerError, MetadataImage, Ownership, Phase, Reason, Role, Topic, access, decode_acl,
    image::role_record, placement::Placement,
};

/// Each mirror has tasks and connections on every node.
const MAX_MIRRORS: usize = 32;
/// The number of ACLs that a mirror remembers for the review of its promotion.
const MAX_FENCES: usize = 1000;
/// Kafka counts its producer ids from zero, and never gets this far.
const MIN_PRODUCER_ID: i64 = 1 << 40;

pub(super) fn alter_mirror(image: &MetadataImage, alter: AlterMirror, down: &[NodeId]) -> Decided {
    let name = alter.name.as_str();
    let find = || {
        let known = Some(image.mirror(name)?).filter(|it| it.id == alter.id);
        known.ok_or_else(|| invalid(format!("mirror {name:?} was deleted during the request")))
    };
    match alter.step {
        Some(Step::Create(mirror)) => create(image, name, mirror),
        Some(Step::Command(command)) => commands::decide(image, find()?, &command),
        Some(Step::Follow(wanted)) => follow(image, (name, find()?), wanted, down),
        Some(Step::Progress(made)) => Ok(progress::decide(image, (name, find()?), made)),
        Some(Step::Acls(wanted)) => follow_acls(image, (name, find()?), &wanted),
        Some(Step::Reconfigure(wanted)) => selection::reconfigure(image, (name, find()?), wanted),
        Some(Step::Expect(topics)) => Ok(Vec::from_iter(selection::expect(
            (name, find()?),
            topics.names,
        ))),
        Some(Step::Late(made)) => Ok(Vec::from_iter(progress::late(image, name, made))),
        None => Err(invalid("the change of a mirror has no step".to_owned())),
    }
}

fn invalid(message: String) -> BrokerError {
    refused(Reason::InvalidRequest, message)
}

fn mirror_record(name: &str, mirror: Option<Mirror>) -> Record {
    let name = name.to_owned();
    Record::MirrorChanged(MirrorChanged { name, mirror })
}

fn topic_record(topic: &Topic, mirrored: MirroredTopic) -> Record {
    let mut owner = match (mirrored.state(), topic.stored_owner()) {
        (MirrorState::Promoted, Some(owner)) if owner.role != Role::Mirror => owner.clone(),
        // The limits of an AMQP queue would delete its waiting messages from a log. A vacant topic
        // keeps them until the queue is declared again, and then belongs to it.
        (MirrorState::Promoted, _) if mirrored.has_amqp_owner => {
            Ownership::new(Role::AmqpQueue, topic.name.as_str()).in_phase(Phase::Vacant)
        }
        (MirrorState::Promoted, _) => Ownership::LOG,
        _ => return mirrored_record(topic.id, mirrored),
    };
    if mirrored.ages_by_timestamps
        && !mirrored.own_retention
        && topic
            .mirrored()
            .is_some_and(|it| it.state() != MirrorState::Promoted)
    {
        let end = |number| {
            mirrored
                .partitions
                .get(&number)?
                .last
                .as_ref()
                .map(|it| it.end_offset)
        };
        let numbers = 0..topic.assignments.len() as u32;
        owner.copied_ends = numbers.map(|it| end(it).unwrap_or(0)).collect();
    }
    owner.mirrored = Some(Arc::new(mirrored));
    role_record(topic.id, Some(owner))
}

fn mirrored_record(id: TopicId, mirrored: MirroredTopic) -> Record {
    let mut owner = Ownership::new(Role::Mirror, mirrored.mirror.as_str());
    owner.mirrored = Some(Arc::new(mirrored));
    role_record(id, Some(owner))
}

fn create(image: &MetadataImage, name: &str, mirror: Mirror) -> Decided {
    match image.mirrors.get(name) {
        Some(known) if known.id == mirror.id => return Ok(Vec::new()),
        Some(_) => {
            return Err(invalid(format!(
                "mirror {name:?} already exists: use another name, or see `quipu mirror status {name}`"
            )));
        }
        None if image.mirrors.len() >= MAX_MIRRORS => {
            return Err(invalid(format!(
                "the cluster has {MAX_MIRRORS} mirrors: delete one, or let one copy more topics"
            )));
        }
        None => {}
    }
    // The batches of a producer with the id of a mirrored one would count as duplicates. Nodes
    // discard their blocks after such a jump, and transactional ids get new producer ids.
    let jump = (image.next_producer_id < MIN_PRODUCER_ID).then(|| {
        Record::ProducerIdsReserved(ProducerIdsReserved {
            node_id: 0,
            next_id: 2 * MIN_PRODUCER_ID + (mirror.id >> 13) as i64,
        })
    });
    let created = mirror_record(name, Some(mirror));
    Ok(jump.into_iter().chain([created]).collect())
}

fn follow(
    image: &MetadataImage,
    (name, mirror): (&str, &Mirror),
    wanted: FollowTopics,
    down: &[NodeId],
) -> Decided {
    let template = MirroredTopic {
        mirror: name.to_owned(),
        state: mirror.state,
        own_retention: mirror.spec.as_ref().is_some_and(|it| it.own_retention),
        synced_ms: wanted.now_ms,
        ..MirroredTopic::default()
    };
    // The placement of each topic must see the replicas of those before it.
    let (mut draft, mut all) = (image.clone(), Vec::new());
    for topic in wanted.topics {
        let is_same =
            |it: &MirroredTopic| it.mirror == name && it.source_topic_id == topic.source_topic_id;
        let is_new = mirror.state() < MirrorState::Stopping
            && !topic.starts.is_empty()
            && !mirror.released.contains(&topic.name);
        let records = match draft.topic(&TopicName::new(&topic.name)?) {
            Some(known) if known.follows_source() && known.mirrored().is_some_and(is_same) => {
                adapt(&draft, known, &topic, down)?
            }
            None if is_new => add(&draft, topic, template.clone(), down)?,
            _ => continue,
        };
        for record in records.iter().cloned().map(Some) {
            let applied = draft.apply(MetadataRecord { record });
            applied.map_err(|it| invalid(it.to_string()))?;
        }
        all.extend(records);
    }
    Ok(all)
}

fn add(
    image: &MetadataImage,
    topic: FollowedTopic,
    mut mirrored: MirroredTopic,
    down: &[NodeId],
) -> Decided {
    mirrored.source_topic_id = topic.source_topic_id;
    mirrored.has_amqp_owner = topic.has_amqp_owner;
    mirrored.ages_by_timestamps = topic.ages_by_timestamps;
    for (number, floor) in (0..).zip(topic.starts) {
        let partition = MirroredPartition {
            floor,
            first_end: topic.ends.get(number as usize).copied().unwrap_or_default(),
            ..MirroredPartition::default()
        };
        if partition != MirroredPartition::default() {
            mirrored.partitions.insert(number, partition);
        }
    }
    let new = CreateTopic {
        name: topic.name,
        partitions: topic.partitions,
        config: topic.settings,
        ..CreateTopic::default()
    };
    let id = TopicId::new(Uuid::new_v4());
    let created = Record::TopicCreated(placed_topic(image, new, id, down)?);
    Ok(vec![created, mirrored_record(id, mirrored)])
}

fn adapt(image: &MetadataImage, topic: &Topic, wanted: &FollowedTopic, down: &[NodeId]) -> Decided {
    let settings = topic.settings_after(&wanted.settings);
    let mut records = Vec::from_iter(settings_record(image, topic, settings)?);
    if let Some(before) = topic.mirrored().filter(|_| !topic.has_traits_of(wanted)) {
        let after = MirroredTopic {
            has_amqp_owner: wanted.has_amqp_owner,
            ages_by_timestamps: wanted.ages_by_timestamps,
            ..before.clone()
        };
        records.push(topic_record(topic, after));
    }
    let more = check_partitions(wanted.partitions)?.saturating_sub(topic.assignments.len() as u32);
    if more > 0 {
        let mut placement = Placement::new(image, down);
        let factor = check_factor(topic.replication_factor(), placement.node_count())?;
        records.push(Record::PartitionsAdded(PartitionsAdded {
            topic_id: id_of(topic),
            partitions: place(&mut placement, more, factor),
        }));
    }
    Ok(records)
}

fn follow_acls(
    image: &MetadataImage,
    (name, mirror): (&str, &Mirror),
    wanted: &AclsChanged,
) -> Decided {
    // An operator switches the ACLs off before locking clients out, so a late step must not count.
    let copies_acls = mirror.spec.as_ref().is_some_and(|it| it.copies_acls);
    if mirror.state() >= MirrorState::Stopping || !copies_acls {
        return Ok(Vec::new());
    }
    let mut records = access::alter_acls(&image.policy, wanted)?;
    let created = match records.first() {
        Some(Record::AclsChanged(changed)) => changed.created.clone(),
        _ => Vec::new(),
    };
    let changed = wanted.deleted.iter().chain(&created);
    let changed: BTreeSet<_> = changed.flat_map(decode_acl).collect();
    let mut after = mirror.clone();
    after
        .acls
        .retain(|it| decode_acl(it).is_ok_and(|it| !changed.contains(&it)));
    let has = |it: &&Acl, permission| decode_acl(it).is_ok_and(|it| it.permission == permission);
    let revoked = wanted
        .deleted
        .iter()
        .filter(|it| has(it, Permission::Allow));
    // The denials of the first copy are the source's normal state.
    let denied = created
        .iter()
        .filter(|it| has(it, Permission::Deny) && !mirror.acls.is_empty());
    after
        .fences
        .retain(|it| decode_acl(it).is_ok_and(|it| !changed.contains(&it)));
    after.fences.extend(revoked.chain(denied).cloned());
    after
        .fences
        .drain(..after.fences.len().saturating_sub(MAX_FENCES));
    after.acls.extend(created);
    records.extend((after != *mirror).then(|| mirror_record(name, Some(after))));
    Ok(records)
}
