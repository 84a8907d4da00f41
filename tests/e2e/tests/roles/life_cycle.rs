//! Tests claims, and deletions that must wait or resume.

use anyhow::Result;
use quipu_tests::scratch;
use serde_json::json;

use super::{
    fronts::{Fronts, eventually},
    owners::{KINDS, Kind, Owner},
};

#[test]
fn an_owner_claims_the_empty_topic_of_a_reader() -> Result<()> {
    let directory = scratch()?;
    let fronts = Fronts::start(directory.path())?;
    for partitions in [1, 6] {
        fronts.cli(&format!("cluster config --set num.partitions={partitions}"))?;
        for kind in KINDS {
            let owner = Owner::named(kind, &format!("{kind:?}-{partitions}"));
            fronts.kafka_look_up(&owner.topic)?;
            assert_eq!(fronts.topic(&owner.topic)?["role"], "unclaimed");
            owner.create(&fronts)?;
            owner.fill(&fronts)?;
            let topic = fronts.topic(&owner.topic)?;
            assert_eq!(topic["role"], kind.role(), "{owner:?}");
            let keeps_partitions = matches!(kind, Kind::Queue | Kind::DeadLetters);
            assert_eq!(
                topic["partitions"],
                if keeps_partitions { partitions } else { 1 }
            );
            owner.assert_intact(&fronts);
        }

        let used = Owner::named(Kind::Amqp, &format!("used-{partitions}"));
        fronts.kafka_look_up(&used.topic)?;
        fronts.pipe("kept", &format!("produce {}", used.topic))?;
        used.create(&fronts)?;
        used.delete(&fronts)?;
        assert_eq!(fronts.topic(&used.topic)?["role"], "log");
        assert_eq!(
            fronts.cli(&format!("consume {} --format=raw", used.topic))?,
            "kept\n"
        );
    }
    Ok(())
}

#[test]
fn a_queue_of_any_kind_starts_empty_on_a_topic_that_stays() -> Result<()> {
    let directory = scratch()?;
    let fronts = Fronts::start(directory.path())?;
    fronts.cli("cluster config --set delete.topic.enable=false")?;
    for (first, next, role) in [
        (Kind::Sqs, Kind::Amqp, "amqp-queue"),
        (Kind::Amqp, Kind::Sqs, "sqs-queue"),
        (Kind::Amqp, Kind::Queue, "queue"),
        (Kind::Queue, Kind::Amqp, "queue"),
    ] {
        let first = Owner::filled(&fronts, first, &format!("{next:?}"))?;
        first.delete(&fronts)?;
        let next = Owner::named(next, &first.name);
        next.create(&fronts)?;
        next.fill(&fronts)?;
        assert_eq!(fronts.topic(&next.topic)?["role"], role, "{next:?}");
        next.assert_intact(&fronts);
    }
    let reader = Owner::named(Kind::Amqp, "log");
    fronts.cli("topic create log --partitions 1")?;
    for _ in 0..2 {
        reader.create(&fronts)?;
        reader.fill(&fronts)?;
        reader.delete(&fronts)?;
    }
    assert!(!fronts.cli("topic list")?.contains("deleted"));
    Ok(())
}

#[test]
fn a_deletion_forwards_expired_messages_and_resumes_after_a_crash() -> Result<()> {
    let directory = scratch()?;
    let fronts = Fronts::start(directory.path())?;
    // The dead-letter queue is full.
    fronts.cli("queue create failed --config quipu.share.max.length=1")?;
    fronts.pipe("earlier", "queue send failed")?;
    fronts.cli("queue create jobs --dead-letter-topic failed")?;
    fronts.pipe("waiting", "queue send jobs")?;
    fronts.pipe("expired", "queue send jobs --expire-after 0s")?;
    let error = fronts
        .cli("queue delete jobs --yes")
        .unwrap_err()
        .to_string();
    assert!(error.contains("the cluster completes it"), "{error}");
    assert!(
        fronts
            .cli("cluster status")?
            .contains("\"jobs\" of topic jobs is being deleted")
    );
    fronts.pipe("late", "produce jobs --timeout 1").unwrap_err();

    fronts.broker.kill()?;
    let fronts = Fronts::start(directory.path())?;
    let (failed, jobs) = (
        Owner::named(Kind::Queue, "failed"),
        Owner::named(Kind::Queue, "jobs"),
    );
    let mut letters = Vec::new();
    eventually("the dead letter", || {
        letters.extend(failed.take_all(&fronts).unwrap_or_default());
        letters.len() >= 2
    });
    eventually("the end of the deletion", || {
        fronts
            .cli("cluster status")
            .is_ok_and(|it| !it.contains("is being deleted"))
    });
    letters.extend(failed.take_all(&fronts)?);
    assert_eq!(letters, ["earlier", "expired"]);
    jobs.assert_starts_empty(&fronts);

    // A user can still ask for the records of the deleted queues.
    jobs.delete(&fronts)?;
    fronts.cli("queue create jobs --from earliest --config quipu.share.headers=false")?;
    assert_eq!(jobs.take_all(&fronts)?, ["waiting", "expired", "new"]);
    Ok(())
}

#[test]
fn an_amqp_queue_takes_its_unroutable_dead_letters_with_it() -> Result<()> {
    let directory = scratch()?;
    let fronts = Fronts::start(directory.path())?;
    let mut channel = fronts.amqp()?;
    channel.declare(
        "billing:invoices",
        &[("x-dead-letter-exchange", "amq.direct")],
    )?;
    channel.publish("billing:invoices", "rejected")?;
    channel.get("billing:invoices", false)?;
    eventually("the dead letter", || {
        let topics = fronts.cli("topic list").unwrap();
        topics.contains("dead letters of AMQP queue \"billing:invoices\"")
    });
    fronts.cli("queue delete billing:invoices --yes")?;
    assert_eq!(
        fronts.cli("topic list --json")?.trim(),
        json!([]).to_string()
    );
    Ok(())
}

#[test]
fn trimmed_entries_leave_a_stream_when_its_queue_has_finished_them() -> Result<()> {
    let directory = scratch()?;
    let fronts = Fronts::start(directory.path())?;
    let stream = Owner::filled(&fronts, Kind::Redis, "read")?;
    let queue = Owner::named(Kind::Amqp, &stream.name);
    queue.create(&fronts)?;
    let mut channel = fronts.amqp()?;
    channel.get(&queue.name, true)?;
    channel.close()?;
    let start =
        || fronts.topic(&stream.topic).unwrap()["partition_states"][0]["log_start_offset"].clone();
    fronts.redis(&format!("XTRIM {} MAXLEN 0", stream.name))?;
    eventually("the first trim", || start() != 0);
    assert_eq!(start(), 1);
    let refusal = stream.delete(&fronts).unwrap_err().to_string();
    assert!(refusal.contains("delete that queue first"), "{refusal}");
    assert_eq!(queue.take_all(&fronts)?.len(), 2);
    eventually("the second trim", || start() == 3);
    queue.delete(&fronts)?;
    stream.delete(&fronts)
}
