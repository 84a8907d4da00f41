//! Decides the commands of an operator about a mirror.

use std::sync::Arc;

use quipu_proto::{
    internal::v1::{
        Mirror, MirroredTopic, TopicDeleted, metadata_record::Record, mirror_failure::Cause,
    },
    v1::{ChangeMirrorRequest, MirrorState, change_mirror_request::Action},
};

use super::{Decided, id_of, invalid, mirror_record, role_record, topic_record};
use crate::{BrokerError, MetadataImage, Ownership, Topic};

pub(super) fn decide(
    image: &MetadataImage,
    mirror: &Mirror,
    command: &ChangeMirrorRequest,
) -> Decided {
    let name = &command.name;
    let wanted = match command.action() {
        Action::Unspecified => return Err(invalid("the request has no action".to_owned())),
        Action::Delete => return delete(image, command),
        Action::Failover => MirrorState::Stopping,
        _ if mirror.is_restored => {
            return Err(invalid(format!(
                "mirror {name:?} comes from a restore point, and cannot continue: `quipu mirror failover {name}` makes its topics writable"
            )));
        }
        Action::Pause => MirrorState::Paused,
        Action::Resume => MirrorState::Mirroring,
        Action::Promote => MirrorState::Promoting,
    };
    let (topics, is_whole) = (select(image, command)?, command.topics.is_empty());
    let has_ended = match is_whole {
        true => mirror.state() >= MirrorState::Stopping,
        false => topics.iter().any(|it| !it.0.follows_source()),
    };
    if has_ended && wanted < MirrorState::Promoting {
        return Err(invalid(format!(
            "a promotion or a failover has ended this copy of mirror {name:?}: delete its topics, and create a new mirror"
        )));
    }
    let mut records = Vec::new();
    for (topic, before) in topics.into_iter().filter(|it| it.0.follows_source()) {
        let after = in_state(topic, before, wanted)?;
        records.extend((after != *before).then(|| topic_record(topic, after)));
    }
    let mut after = mirror.clone();
    if is_whole && !has_ended {
        after.set_state(wanted);
    }
    if let (Action::Resume, Some(spec)) = (command.action(), &mut after.spec) {
        // A new source replaces the whole login.
        after.access.take_if(|_| command.source.is_some());
        spec.source = command.source.clone().or(spec.source.take());
        spec.skips_deleted = command.skips_deleted.unwrap_or(spec.skips_deleted);
        spec.bytes_per_second = command.bytes_per_second.unwrap_or(spec.bytes_per_second);
    }
    records.extend((after != *mirror).then(|| mirror_record(name, Some(after))));
    Ok(records)
}

fn select<'a>(
    image: &'a MetadataImage,
    command: &ChangeMirrorRequest,
) -> Result<Vec<(&'a Arc<Topic>, &'a MirroredTopic)>, BrokerError> {
    let (name, all) = (&command.name, image.mirrored_topics(&command.name));
    if command.topics.is_empty() {
        return Ok(all);
    }
    let find = |topic: &String| {
        let found = all.binary_search_by(|it| it.0.name.as_str().cmp(topic.as_str()));
        found.map(|at| all[at]).map_err(|_| {
            invalid(format!(
                "mirror {name:?} has no topic {topic:.249}: `quipu mirror status {name}` lists its topics"
            ))
        })
    };
    command.topics.iter().map(find).collect()
}

fn in_state(
    topic: &Topic,
    before: &MirroredTopic,
    wanted: MirrorState,
) -> Result<MirroredTopic, BrokerError> {
    let has_failed = before.partitions.values().any(|it| it.failure.is_some());
    if wanted == MirrorState::Promoting && has_failed {
        let (topic, name) = (&topic.name, &before.mirror);
        return Err(invalid(format!(
            "a promotion would lose records, because the copy of topic {topic} has failed: take the step that `quipu mirror status {name}` names, or accept the loss in this topic with `quipu mirror failover {name} --topic {topic}`"
        )));
    }
    let mut after = before.clone();
    after.set_state(wanted);
    after.is_failover = wanted == MirrorState::Stopping;
    if wanted == MirrorState::Mirroring {
        for partition in after.partitions.values_mut() {
            // The source can have deleted the proof of another history since.
            (partition.failure)
                .take_if(|it| !matches!(it.cause(), Cause::Truncated | Cause::Diverged));
        }
    }
    Ok(after)
}

fn delete(image: &MetadataImage, command: &ChangeMirrorRequest) -> Decided {
    let name = &command.name;
    if !command.topics.is_empty() {
        return Err(invalid(format!(
            "mirror {name:?} can only be deleted as a whole: a failover ends the copy of single topics"
        )));
    }
    let mut records = Vec::new();
    for (topic, mirrored) in image.mirrored_topics(name) {
        if mirrored.state() == MirrorState::Promoted {
            let owner = topic.stored_owner().map(|it| Ownership {
                mirrored: None,
                ..it.clone()
            });
            records.push(role_record(topic.id, owner));
        } else if command.deletes_topics {
            image.cluster_config.check_deletion(topic.name.as_str())?;
            records.push(Record::TopicDeleted(TopicDeleted {
                topic_id: id_of(topic),
                name: topic.name.to_string(),
            }));
        } else {
            return Err(invalid(format!(
                "mirror {name:?} still owns topic {}: keep its topics with `quipu mirror promote {name}` or `quipu mirror failover {name}` first, or add --delete-topics",
                topic.name
            )));
        }
    }
    records.push(mirror_record(name, None));
    Ok(records)
}
