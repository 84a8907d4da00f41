//! Tests the life of a mirror, and the refusals of its topics.

use quipu_coordinator::{group::GroupId, transaction::RECOVERY_GAP};
use quipu_model::{NodeId, TopicName};
use quipu_proto::{
    internal::v1::{Mirror, MirrorFailure, mirror_failure::Cause},
    peer::v1::{
        AddPartitions, AlterGroup, AlterMirror, AlterTopic, CreateTopic, DeleteOwnedTopic,
        DeleteTopic, FollowTopics, FollowedTopic, MirrorProgress, ProvideTopic, Reconfiguration,
        TopicProgress, alter_mirror::Step, change_request::Change,
    },
    v1::{
        ChangeMirrorRequest, MirrorSpec, MirrorState, MirroredPartitionStatus,
        ReconfigureMirrorRequest, change_mirror_request::Action,
    },
};

use super::{apply_change, cluster, refusal};
use crate::{
    MetadataImage, Ownership, Retention, Role, Topic, check_reader, decide::id_of, queue_setting,
};

fn step(step: Step) -> Change {
    Change::AlterMirror(AlterMirror {
        name: "old".to_owned(),
        id: 7,
        step: Some(step),
    })
}

fn create() -> Change {
    step(Step::Create(Mirror {
        id: 7,
        spec: Some(MirrorSpec::default()),
        state: MirrorState::Mirroring.into(),
        ..Mirror::default()
    }))
}

fn follow() -> Change {
    follow_topic(false)
}

fn follow_topic(has_amqp_owner: bool) -> Change {
    let topics = vec![FollowedTopic {
        name: "copy".to_owned(),
        partitions: 1,
        starts: vec![5],
        has_amqp_owner,
        settings: [("retention.ms".to_owned(), "9".to_owned())].into(),
        ..FollowedTopic::default()
    }];
    step(Step::Follow(FollowTopics { topics, now_ms: 1 }))
}

fn command(action: Action) -> Change {
    step(Step::Command(ChangeMirrorRequest {
        name: "old".to_owned(),
        action: action.into(),
        topics: Vec::from_iter((action != Action::Delete).then(|| "copy".to_owned())),
        ..ChangeMirrorRequest::default()
    }))
}

fn report(image: &mut MetadataImage, state: MirrorState, cause: Option<Cause>) {
    let failure = cause.map(|it| MirrorFailure {
        cause: it.into(),
        source_offset: 9,
        ..MirrorFailure::default()
    });
    let topics = vec![TopicProgress {
        topic_id: id_of(topic(image)),
        state: state.into(),
        failures: failure.into_iter().map(|it| (0, it)).collect(),
        last: vec![MirroredPartitionStatus::default()],
        synced_ms: 0,
    }];
    let progress = MirrorProgress { topics, state: 0 };
    apply_change(image, step(Step::Progress(progress)));
}

fn topic(image: &MetadataImage) -> &Topic {
    image.topic(&TopicName::new("copy").unwrap()).unwrap()
}

fn one_node() -> MetadataImage {
    let mut image = cluster(1);
    image.next_producer_id = 1000;
    image
}

fn mirroring() -> MetadataImage {
    let mut image = one_node();
    apply_change(&mut image, create());
    apply_change(&mut image, follow());
    image
}

#[test]
fn a_mirror_leaves_the_producer_ids_of_kafka() {
    let image = mirroring();
    assert!(image.next_producer_id > 1000 + RECOVERY_GAP);
    let copy = MetadataImage::empty(&[NodeId::new(1)]).with_snapshot(image.to_snapshot());
    let copy = copy.unwrap();
    assert_eq!(copy.mirrors, image.mirrors);
    assert_eq!(topic(&copy), topic(&image));
}

#[test]
fn a_mirrored_topic_refuses_queues_and_what_its_source_decides() {
    let (image, name) = (mirroring(), || "copy".to_owned());
    let alter = |set: &[(&str, &str)], reset: &[&str]| {
        Change::AlterTopic(AlterTopic {
            name: name(),
            set: set.iter().map(|it| (it.0.into(), it.1.into())).collect(),
            reset: reset.iter().map(|it| (*it).to_owned()).collect(),
        })
    };
    let id = topic(&image).id;
    for change in [
        alter(&[("cleanup.policy", "compact")], &[]),
        alter(&[("redis.stream.enable", "true")], &[]),
        alter(&[], &["retention.ms"]),
        Change::DeleteTopic(DeleteTopic { name: name() }),
        Change::AddPartitions(AddPartitions {
            name: name(),
            partitions: 2,
            placement: Vec::new(),
        }),
        Change::AlterGroup(AlterGroup {
            group: "g".to_owned(),
            set: [(queue_setting(id), name())].into(),
            reset: Vec::new(),
        }),
        command(Action::Delete),
    ] {
        let message = refusal(&image, change).1;
        assert!(message.contains("mirror \"old\""), "{message}");
    }
    assert!(check_reader(&image, &GroupId::new("g").unwrap(), id).is_err());
}

#[test]
fn a_promotion_takes_its_steps_in_order_and_is_final() {
    let mut image = mirroring();
    let state = |image: &MetadataImage| topic(image).mirrored().unwrap().state();
    report(&mut image, MirrorState::Stopping, None);
    assert_eq!(state(&image), MirrorState::Mirroring);
    apply_change(&mut image, command(Action::Promote));
    report(&mut image, MirrorState::Promoted, None);
    assert_eq!(state(&image), MirrorState::Promoting);
    report(&mut image, MirrorState::Stopping, None);
    assert!(refusal(&image, command(Action::Resume)).1.contains("ended"));
    assert!(topic(&image).check_unmirrored("").is_err());
    report(&mut image, MirrorState::Promoted, None);
    assert_eq!(image.owner_of(topic(&image)).role, Role::Log);
    let name = "copy".to_owned();
    apply_change(&mut image, Change::DeleteTopic(DeleteTopic { name }));
    apply_change(&mut image, follow());
    assert!(image.mirrored_topics("old").is_empty());
}

#[test]
fn a_resume_forgets_no_other_history() {
    for (cause, stays) in [(Cause::Deleted, false), (Cause::Truncated, true)] {
        let mut image = mirroring();
        report(&mut image, MirrorState::Unspecified, Some(cause));
        assert!(refusal(&image, command(Action::Promote)).1.contains("lose"));
        apply_change(&mut image, command(Action::Resume));
        let partition = &topic(&image).mirrored().unwrap().partitions[&0];
        assert_eq!(partition.failure.is_some(), stays);
    }
}

#[test]
fn the_promoted_topic_of_an_amqp_queue_spares_its_messages() {
    let mut image = one_node();
    let spec = MirrorSpec {
        own_retention: true,
        ..MirrorSpec::default()
    };
    let mirror = Mirror {
        id: 7,
        spec: Some(spec),
        state: MirrorState::Mirroring.into(),
        ..Mirror::default()
    };
    for change in [
        step(Step::Create(mirror)),
        follow(),
        follow_topic(true),
        command(Action::Failover),
    ] {
        apply_change(&mut image, change);
    }
    report(&mut image, MirrorState::Promoted, None);
    let retention = |image: &MetadataImage| image.owner_of(topic(image)).rules().retention;
    assert_eq!(retention(&image), Retention::Finished);

    let declaration = ProvideTopic {
        topic: Some(CreateTopic {
            name: "copy".to_owned(),
            ..CreateTopic::default()
        }),
        topic_id: id_of(topic(&image)),
        role: Some(Ownership::new(Role::AmqpQueue, "copy").into()),
        ..ProvideTopic::default()
    };
    apply_change(&mut image, Change::ProvideTopic(declaration));
    let late = TopicProgress {
        topic_id: id_of(topic(&image)),
        last: vec![MirroredPartitionStatus {
            late_records: 3,
            ..MirroredPartitionStatus::default()
        }],
        ..TopicProgress::default()
    };
    let topics = vec![late];
    apply_change(
        &mut image,
        step(Step::Progress(MirrorProgress { topics, state: 0 })),
    );
    let last = &topic(&image).mirrored().unwrap().partitions[&0].last;
    assert_eq!(last.as_ref().unwrap().late_records, 3);
    assert!(image.owner_of(topic(&image)).is(Role::AmqpQueue));
    assert_eq!(retention(&image), Retention::Finished);
}

#[test]
fn only_the_first_copy_skips_what_the_source_has_deleted() {
    for (first_end, stops) in [(5, true), (6, false)] {
        let mut image = one_node();
        let topics = vec![FollowedTopic {
            name: "copy".to_owned(),
            partitions: 1,
            starts: vec![5],
            ends: vec![first_end],
            ..FollowedTopic::default()
        }];
        apply_change(&mut image, create());
        apply_change(
            &mut image,
            step(Step::Follow(FollowTopics { topics, now_ms: 1 })),
        );
        // A leader repeats its report if the answer is lost.
        for _ in 0..2 {
            report(&mut image, MirrorState::Unspecified, Some(Cause::Deleted));
        }
        let partition = &topic(&image).mirrored().unwrap().partitions[&0];
        assert_eq!(partition.failure.is_some(), stops);
        assert_eq!(partition.skipped.len(), usize::from(!stops));
    }
}

#[test]
fn the_name_of_a_deleted_copy_waits_for_the_next_one() {
    let mut image = one_node();
    let name = || "copy".to_owned();
    let take = || {
        Change::CreateTopic(CreateTopic {
            name: name(),
            ..CreateTopic::default()
        })
    };
    apply_change(&mut image, create());
    for _ in 0..2 {
        apply_change(&mut image, follow());
        report(&mut image, MirrorState::Unspecified, Some(Cause::Diverged));
        let deletion = DeleteOwnedTopic {
            topic_id: id_of(topic(&image)),
            ..DeleteOwnedTopic::default()
        };
        apply_change(&mut image, Change::DeleteOwnedTopic(deletion));
        assert!(refusal(&image, take()).1.contains("about to copy"));
    }
    let request = Some(ReconfigureMirrorRequest {
        excluded_topics: Some(name()),
        ..ReconfigureMirrorRequest::default()
    });
    let dropped_topics = Vec::new();
    apply_change(
        &mut image,
        step(Step::Reconfigure(Reconfiguration {
            request,
            dropped_topics,
        })),
    );
    apply_change(&mut image, take());
}
