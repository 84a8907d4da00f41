//! Decides what a mirror selects, and keeps clients from the names that it is about to use.

use quipu_model::TopicName;
use quipu_proto::{
    internal::v1::{Mirror, TopicDeleted, metadata_record::Record},
    peer::v1::Reconfiguration,
    v1::MirrorState,
};

use super::{Decided, id_of, invalid, mirror_record, refused};
use crate::{BrokerError, MetadataImage, Reason, decide::parse_id, reconfigured};

pub(super) fn reconfigure(
    image: &MetadataImage,
    (name, mirror): (&str, &Mirror),
    wanted: Reconfiguration,
) -> Decided {
    let request = wanted.request.unwrap_or_default();
    let (deletes_topics, mut after) = (request.deletes_topics, reconfigured(mirror, request));
    let selection = |it: &Mirror| {
        let spec = it.spec.clone().unwrap_or_default();
        (
            spec.topics,
            spec.excluded_topics,
            spec.groups,
            spec.copies_acls,
        )
    };
    if selection(&after) != selection(mirror) {
        if mirror.is_restored || mirror.state() >= MirrorState::Stopping {
            return Err(invalid(format!(
                "mirror {name:?} has ended, so its selection cannot change: create another mirror for further topics"
            )));
        }
        // The steward finds the names of the new selection, if the source is still there.
        after.awaited.clear();
    }
    let mut records = Vec::new();
    for (topic, _) in image.mirrored_topics(name) {
        if !topic.follows_source() || !wanted.dropped_topics.contains(&topic.name.to_string()) {
            continue;
        }
        if !deletes_topics {
            return Err(invalid(format!(
                "the new selection leaves out topic {0}, which mirror {name:?} copies: keep its records with `quipu mirror failover {name} --topic {0}` first, or add --delete-topics. The source keeps its own",
                topic.name
            )));
        }
        image.cluster_config.check_deletion(topic.name.as_str())?;
        records.push(Record::TopicDeleted(TopicDeleted {
            topic_id: id_of(topic),
            name: topic.name.to_string(),
        }));
    }
    records.extend((after != *mirror).then(|| mirror_record(name, Some(after))));
    Ok(records)
}

pub(super) fn expect((name, mirror): (&str, &Mirror), mut awaited: Vec<String>) -> Option<Record> {
    awaited.sort_unstable();
    awaited.dedup();
    let is_new = awaited != mirror.awaited;
    let after = Mirror {
        awaited,
        ..mirror.clone()
    };
    is_new.then(|| mirror_record(name, Some(after)))
}

/// The deletion of a copy starts a new one, which a consumer's automatic creation must not prevent.
pub(crate) fn await_again(image: &MetadataImage, mut records: Vec<Record>) -> Vec<Record> {
    let awaited = records.iter().find_map(|record| {
        let Record::TopicDeleted(deleted) = record else {
            return None;
        };
        let topic = image.topic_by_id(parse_id(&deleted.topic_id))?;
        let name = &topic.mirrored().filter(|_| topic.follows_source())?.mirror;
        let mirror = image.mirrors.get(name)?;
        expect(
            (name, mirror),
            [&mirror.awaited[..], &[topic.name.to_string()]].concat(),
        )
    });
    records.extend(awaited);
    records
}

pub(crate) fn check_unawaited(image: &MetadataImage, topic: &TopicName) -> Result<(), BrokerError> {
    let awaits = |it: &Mirror| {
        !it.is_restored
            && it.state() < MirrorState::Stopping
            && it
                .awaited
                .binary_search_by(|it| it.as_str().cmp(topic.as_str()))
                .is_ok()
    };
    match image.mirrors.iter().find(|it| awaits(it.1)) {
        Some((name, _)) => Err(refused(
            Reason::TopicAlreadyExists,
            format!(
                "topic {topic} already exists in the source of mirror {name:?}, which is about to copy it: wait for that, or leave it out with `quipu mirror resume {name} --exclude-topics`"
            ),
        )),
        None => Ok(()),
    }
}
