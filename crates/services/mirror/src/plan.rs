//! Tries all that a new mirror will ask of its source, and lists what it would copy.

mod probe;

use quipu_coordinator::group::GroupId;
use quipu_metadata::{BrokerError, MetadataImage, validate_change};
use quipu_model::{RemoteConfig, TimestampMs};
use quipu_proto::{
    peer::v1::{CreateTopic, FollowedTopic, change_request::Change},
    v1::{MirrorPlan, MirrorSpec, PlannedTopic, mirror_options::Start},
};

use crate::{
    board::shortened,
    host::{Host, Known, invalid},
    selection::{Choice, Selection},
    source::{MAX_BATCH_BYTES, Source, SourceTopic, since},
    translation::{Translated, translate},
};

const NOT_COPIED: &str = "users, passwords, quotas and transactional ids are not copied, and neither are the queues, schedules, exchanges and Redis keys of a Quipu cluster: a queue that is declared after the promotion delivers all records that its topic still has";

/// Returns the plan, and the topics without a refusal.
pub(crate) async fn plan(
    host: &Host,
    mirror: &Known,
    start: Option<Start>,
) -> Result<(MirrorPlan, Vec<FollowedTopic>), BrokerError> {
    let (spec, image) = (&*mirror.spec, host.node.metadata.image());
    let (selection, source) = (Selection::new(mirror)?, host.open(mirror, "")?);
    let catalog = source.catalog().await?;
    let listed = selection.topics(&catalog, Choice::Copied);
    if listed.is_empty() {
        return Err(invalid(format!(
            "the mirror selects none of the {} topics that the source shows: check the pattern, which must match whole names, and the user's right to describe the topics",
            catalog.topics.iter().filter(|it| !it.is_internal).count()
        )));
    }
    let mut plan = MirrorPlan {
        source_cluster_id: catalog.cluster_id.clone(),
        ..MirrorPlan::default()
    };
    let mut translated = translate(&image, spec, &*source, &listed).await?;
    if let Some(start) = start.filter(|it| *it != Start::AtEnd(false)) {
        plan.notes = shortened(start_later(&*source, &listed, &mut translated, start).await?);
    }
    let partitions: Vec<_> = listed.iter().flat_map(|it| it.partitions()).collect();
    // The sizes need a right that the copy does not.
    let mut sizes = source
        .sizes(&partitions)
        .await
        .unwrap_or_default()
        .into_iter();
    let (mut topics, mut warnings) = (Vec::new(), Vec::new());
    for (listed, translated) in listed.iter().zip(translated) {
        let sizes: Vec<_> = listed
            .leaders
            .iter()
            .map(|_| sizes.next().flatten())
            .collect();
        let mut planned = PlannedTopic {
            name: listed.name.to_string(),
            partitions: listed.leaders.len() as u32,
            bytes: sizes
                .into_iter()
                .try_fold(0_u64, |sum, it| sum.checked_add(it?)),
            ..PlannedTopic::default()
        };
        match translated.and_then(|it| check_creation(&image, it)) {
            Ok(Translated { topic, omitted }) => {
                let lengths = topic.ends.iter().zip(&topic.starts);
                let lengths = lengths.map(|(end, start)| end.saturating_sub(*start));
                let records = lengths.fold(0, u64::saturating_add);
                if omitted.contains(&format!("{}=true", RemoteConfig::ENABLE)) {
                    plan.notes.push(format!(
                        "topic {} is tiered, but this cluster has no bucket: its disks must hold all {records} records, and the size counts only those on the source's disks",
                        topic.name
                    ));
                }
                warnings.extend(warning_of_size(&topic));
                (planned.records, planned.omitted_settings) = (records, omitted);
                topics.push(topic);
            }
            Err(error) => planned.refusal = error.message,
        }
        plan.topics.push(planned);
    }
    plan.notes.extend(shortened(warnings));
    probe::read_first_batches(&*source, &listed, &topics, &mut plan).await?;
    add_groups(&*source, spec, &selection, &mut plan).await?;
    if spec.copies_acls {
        let refused = source.acls().await?.into_iter().filter_map(Result::err);
        plan.notes
            .extend(shortened(refused.map(|it| it.message).collect()));
    }
    if let Some(registry) = mirror.registry() {
        plan.notes
            .extend(shortened(host.parts.schemas.import(registry, true).await?));
    }
    for (choice, cause) in [
        (Choice::Reserved, "its name is reserved"),
        (
            Choice::OfBroker,
            "it belongs to the brokers: name it in --topics if you need it",
        ),
    ] {
        let topics = selection.topics(&catalog, choice).into_iter();
        let notes = topics.map(|it| format!("topic {} is not copied, because {cause}", it.name));
        plan.notes.extend(shortened(notes.collect()));
    }
    plan.notes.push(NOT_COPIED.to_owned());
    Ok((plan, topics))
}

fn check_creation(
    image: &MetadataImage,
    translated: Translated,
) -> Result<Translated, BrokerError> {
    let new = CreateTopic {
        name: translated.topic.name.clone(),
        partitions: translated.topic.partitions,
        config: translated.topic.settings.clone(),
        ..CreateTopic::default()
    };
    validate_change(image, Change::CreateTopic(new)).map(|()| translated)
}

/// Moves the starts of the topics. Returns a line for each one that must be copied whole.
async fn start_later(
    source: &dyn Source,
    listed: &[&SourceTopic],
    translated: &mut [Result<Translated, BrokerError>],
    start: Start,
) -> Result<Vec<String>, BrokerError> {
    let partitions: Vec<_> = listed.iter().flat_map(|it| it.partitions()).collect();
    let mut found = match start {
        Start::AtTimeMs(time) => since(source, &partitions, TimestampMs::new(time)).await?,
        Start::AtEnd(_) => Vec::new(),
    }
    .into_iter();
    let mut whole = Vec::new();
    for (listed, translated) in listed.iter().zip(translated) {
        let own: Vec<_> = found.by_ref().take(listed.leaders.len()).collect();
        let Ok(Translated { topic, .. }) = translated else {
            continue;
        };
        let policy = topic.settings.get("cleanup.policy");
        if policy.is_some_and(|it| it.contains("compact")) {
            whole.push(format!(
                "topic {} is copied whole, because it is compacted: a later start would lose keys",
                topic.name
            ));
        } else if let Start::AtEnd(_) = start {
            topic.starts.clone_from(&topic.ends);
        } else {
            let own = own
                .into_iter()
                .map(|it| it.map(|it| (it.0.get(), it.1.get())));
            match own.collect() {
                Ok(bounds) => (topic.starts, topic.ends) = bounds,
                Err(error) => *translated = Err(error.into()),
            }
        }
    }
    Ok(whole)
}

fn warning_of_size(topic: &FollowedTopic) -> Option<String> {
    let limit: usize = topic.settings.get("max.message.bytes")?.parse().ok()?;
    (limit > MAX_BATCH_BYTES).then(|| {
        format!(
            "topic {} takes batches of {limit} bytes, and its copy stops at one above {MAX_BATCH_BYTES}: lower its max.message.bytes",
            topic.name
        )
    })
}

async fn add_groups(
    source: &dyn Source,
    spec: &MirrorSpec,
    selection: &Selection,
    plan: &mut MirrorPlan,
) -> Result<(), BrokerError> {
    if spec.groups.is_empty() {
        plan.notes
            .push("the mirror selects no groups, so consumers lose their positions".to_owned());
        return Ok(());
    }
    let mut groups = source.groups().await?;
    groups.retain(|it| selection.groups.is_match(&it.name));
    let offsets = source.group_offsets(&groups, false).await?;
    let is_copied = |name: &String| plan.topics.binary_search_by(|it| it.name.cmp(name)).is_ok();
    let mut refused = Vec::new();
    for (group, offsets) in groups.into_iter().zip(offsets) {
        let (name, offsets) = (group.name, offsets?);
        match GroupId::new(&name) {
            _ if !offsets.iter().any(|it| is_copied(&it.topic)) => {}
            Ok(_) => plan.groups.push(name),
            Err(error) => refused.push(format!("group {name:.249} cannot be copied: {error}")),
        }
    }
    plan.notes.extend(shortened(refused));
    plan.groups.sort_unstable();
    if plan.groups.is_empty() {
        plan.notes.push("the source shows no selected group with offsets in these topics: if there are some, check the user's right to describe them".to_owned());
    }
    Ok(())
}
