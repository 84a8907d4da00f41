//! Follows the topics, the settings, the ACLs and the schemas of the source. Each function returns
//! a line for what it had to leave out.

use std::collections::BTreeSet;

use quipu_metadata::{BrokerError, decode_acl, encode_acl};
use quipu_model::TopicName;
use quipu_proto::{
    internal::v1::AclsChanged,
    peer::v1::{AwaitedTopics, TopicProgress, alter_mirror::Step},
    v1::MirrorState,
};

use super::round::{Round, Visitor, is_running};
use crate::{
    host::id_bytes,
    selection::{Choice, MAX_AWAITED_TOPICS},
    status::keys,
    translation,
};

const MAX_CHANGED_ACLS: usize = 1000;
/// Each stored time is a record that the metadata keeps forever.
const MIN_TIME_STEP_MS: u64 = 600_000;

type Problems = Result<Vec<String>, BrokerError>;

/// Adds topics and partitions. With `of_settings`, adapts the topics that exist instead.
pub(super) async fn topics(round: &Round<'_>, of_settings: bool) -> Problems {
    let Visitor { host, mirror, .. } = round.visitor;
    let own = |name: &str| {
        let topic = round.image.topic(&TopicName::new(name).ok()?)?;
        let mirrored = topic
            .mirrored()
            .filter(|it| it.mirror == mirror.spec.name)?;
        Some((topic, mirrored.state()))
    };
    let mut listed = round.selection.topics(&round.catalog, Choice::Copied);
    listed.retain(|listed| match own(&listed.name) {
        Some((topic, state)) => {
            is_running(state)
                && listed.is_original_of(topic)
                && (of_settings || listed.leaders.len() > topic.assignments.len())
        }
        None => {
            !of_settings
                && is_running(mirror.stored.state())
                && !mirror.stored.released.iter().any(|it| **it == *listed.name)
        }
    });
    let translated =
        translation::translate(&round.image, &mirror.spec, &*round.source, &listed).await?;
    let (mut changed, mut problems) = (Vec::new(), Vec::new());
    for (listed, translated) in listed.iter().zip(translated) {
        match (translated, own(&listed.name)) {
            (Ok(it), Some((topic, _)))
                if of_settings
                    && topic.settings_after(&it.topic.settings) == *topic.settings
                    && topic.has_traits_of(&it.topic) => {}
            (Ok(it), _) => changed.push(it.topic),
            (Err(error), _) => problems.push(format!(
                "topic {:.249} does not follow: {error}",
                listed.name
            )),
        }
    }
    problems.extend(translation::store(host, mirror, changed).await?);
    Ok(problems)
}

/// Keeps clients from creating the selected topics that the mirror has not created yet.
pub(super) async fn reserve_names(round: &Round<'_>) -> Result<(), BrokerError> {
    let Visitor { host, mirror, .. } = round.visitor;
    let (image, stored) = (host.node.metadata.image(), &mirror.stored);
    let is_missing = |name: &String| {
        stored.state() < MirrorState::Stopping
            && TopicName::new(name).is_ok_and(|it| image.topic(&it).is_none())
            && !stored.released.contains(name)
    };
    let listed = round
        .selection
        .topics(&round.catalog, Choice::Copied)
        .into_iter();
    let names = listed.map(|it| it.name.to_string()).filter(is_missing);
    let names: Vec<_> = names.take(MAX_AWAITED_TOPICS).collect();
    if names == stored.awaited {
        return Ok(());
    }
    host.alter(mirror, Step::Expect(AwaitedTopics { names }), None)
        .await
}

/// Deletes only the ACLs that the mirror has created.
pub(super) async fn acls(round: &Round<'_>) -> Problems {
    let Visitor { host, mirror, .. } = round.visitor;
    let (mut wanted, mut problems) = (BTreeSet::new(), Vec::new());
    if !mirror.spec.copies_acls || !is_running(mirror.stored.state()) {
        return Ok(problems);
    }
    for acl in round.source.acls().await? {
        match acl {
            Ok(acl) => drop(wanted.insert(acl)),
            Err(error) => problems.push(error.message),
        }
    }
    let mut created: Vec<_> = wanted
        .iter()
        .filter(|it| !round.image.policy.acls.contains(it))
        .map(encode_acl)
        .collect();
    let mut deleted = mirror.stored.acls.clone();
    deleted.retain(|it| decode_acl(it).is_ok_and(|it| !wanted.contains(&it)));
    while !(created.is_empty() && deleted.is_empty()) {
        let [created, deleted] = [&mut created, &mut deleted]
            .map(|it| it.split_off(it.len().saturating_sub(MAX_CHANGED_ACLS)));
        host.alter(mirror, Step::Acls(AclsChanged { created, deleted }), None)
            .await?;
    }
    Ok(problems)
}

/// Clears `sets_mode` once the registry gives no ids. A repetition could overtake a failover, which
/// opens the registry.
pub(super) async fn schemas(visitor: &Visitor<'_>, sets_mode: &mut bool) -> Problems {
    let Visitor { host, mirror, .. } = visitor;
    let is_needed = || !mirror.stored.is_restored && visitor.has_topic(|it| is_running(it.state()));
    let Some(source) = mirror.registry().filter(|_| is_needed()) else {
        return Ok(Vec::new());
    };
    if *sets_mode {
        host.parts.schemas.set_following(true).await?;
        *sets_mode = false;
    }
    host.parts.schemas.import(source, false).await
}

/// Stores when compacted topics were complete. A new leader then knows whether it can have missed
/// a tombstone, also if the records have old timestamps.
pub(super) async fn store_times(round: &Round<'_>) -> Result<(), BrokerError> {
    let mut advanced = Vec::new();
    for (topic, mirrored) in round.topics(|it| is_running(it.state())) {
        let lag = keys(topic).try_fold(0, |most, key| {
            Some(round.reports.get(key)?.1.lag_ms.max(most))
        });
        let synced_ms = lag.map_or(0, |it| round.began.get().saturating_sub_unsigned(it));
        let step = (topic.config.delete_retention_ms / 4).max(MIN_TIME_STEP_MS);
        if topic.config.cleanup.compact
            && synced_ms > mirrored.synced_ms.saturating_add_unsigned(step)
        {
            advanced.push(TopicProgress {
                topic_id: id_bytes(topic.id),
                synced_ms,
                ..TopicProgress::default()
            });
        }
    }
    round
        .visitor
        .host
        .store_progress(&round.visitor.mirror, advanced)
        .await
}
