//! Tests that lags and lists are complete, and say what holds a group back.

use std::{thread, time::Duration};

use anyhow::{Context, Result};
use futures::StreamExt;
use quipu_client::{Client, ClientConfig, GroupConfig, Record, TransactionalProducerConfig};
use quipu_tests::scratch;
use serde_json::Value;

use crate::roles::fronts::{Fronts, ONE, eventually, text};

fn json(fronts: &Fronts, line: &str) -> Value {
    serde_json::from_str(&fronts.cli(&format!("{line} --json")).unwrap()).unwrap()
}

/// Joins a classic group as its only member.
fn join(fronts: &Fronts, group: &str, topic: &str) -> Result<()> {
    let subscription = [&[0, 0], ONE, &text(topic), &[0xff; 4]].concat();
    let (session, length) = (
        600_000_u32.to_be_bytes(),
        (subscription.len() as u32).to_be_bytes(),
    );
    let body = [
        &text(group)[..],
        &session,
        &text(""),
        &text("consumer"),
        ONE,
        &text("range"),
        &length,
        &subscription,
    ];
    assert_eq!(fronts.kafka(11, 0, &body)?[4..6], [0, 0]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn running_group_drops_only_the_offsets_of_a_topic_that_it_has_left() -> Result<()> {
    let dir = scratch()?;
    let fronts = Fronts::start(dir.path())?;
    for topic in ["old", "new"] {
        fronts.cli(&format!("topic create {topic} --partitions 1"))?;
        fronts.pipe("a\n", &format!("produce {topic}"))?;
        for group in ["native", "classic"] {
            fronts.cli(&format!(
                "group reset-offsets {group} --topic {topic} --to earliest"
            ))?;
        }
    }
    let client = Client::connect(ClientConfig::new(fronts.broker.grpc())).await?;
    let mut member = client.group_consumer(GroupConfig::new("native", "new"))?;
    let _tracker = member.tracker();
    member.next().await.context("ended")??;
    let refused = fronts.cli("group delete-offsets native --topic new --yes");
    assert!(refused.unwrap_err().to_string().contains("unsubscribe"));
    fronts.cli("group delete-offsets native --topic old --yes")?;

    join(&fronts, "classic", "new")?;
    let [old, new] = ["old", "new"].map(|it| [&text(it)[..], ONE, &[0; 4]].concat());
    let response = fronts.kafka(47, 0, &[&text("classic"), &[0, 0, 0, 2], &old, &new])?;
    assert_eq!(response[14..], [&old[..], &[0, 0], &new, &[0, 86]].concat());
    for group in ["native", "classic"] {
        let offsets = client.admin().list_group_offsets(group).await?;
        assert_eq!(Vec::from_iter(offsets.iter().map(|it| &*it.topic)), ["new"]);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn lag_has_partitions_without_a_commit_and_the_console_names_a_blocker() -> Result<()> {
    let dir = scratch()?;
    let fronts = Fronts::start(dir.path())?;
    fronts.cli("topic create t --partitions 1")?;
    fronts.cli("group reset-offsets g --topic t --to earliest")?;
    let client = Client::connect(ClientConfig::new(fronts.broker.grpc())).await?;
    let config = TransactionalProducerConfig {
        transaction_timeout: Duration::from_mins(15),
        ..TransactionalProducerConfig::default()
    };
    let mut producer = client.transactional_producer("stalled", config).await?;
    let transaction = producer.begin().await?;
    transaction.send(Record::new("t").value("a")).await?;
    fronts.kafka_grow("t", 2)?;
    fronts.pipe("b\nc\n", "produce t --partition 1")?;
    assert_eq!(json(&fronts, "group describe g")["partitions"][1]["lag"], 2);
    eventually("the whole lag", || {
        json(&fronts, "group list")[0]["lag"] == 3
    });
    eventually("the name in the API", || {
        let group = fronts.http("GET /api/v1/groups/g", &Value::Null).unwrap();
        group["blocking_transactions"][0]["transactional_id"] == "stalled"
    });
    for page in ["/", "/groups/g"] {
        eventually(page, || {
            fronts
                .broker
                .get(page, None)
                .unwrap()
                .contains("Transaction stalled")
        });
    }
    Ok(())
}

#[test]
fn list_of_all_topics_has_no_error_during_a_creation() -> Result<()> {
    let dir = scratch()?;
    let fronts = Fronts::start(dir.path())?;
    thread::scope(|scope| {
        let creating = scope.spawn(|| fronts.cli("topic create t --partitions 50"));
        while !creating.is_finished() {
            // In version 0, only a missing leader is -1.
            let listed = fronts.kafka(3, 0, &[&[0; 4]])?;
            assert!(!listed.windows(4).any(|it| it == [0xff; 4]));
        }
        creating.join().unwrap().map(drop)
    })
}

#[test]
fn both_metrics_of_a_redis_lag_follow_a_deletion() -> Result<()> {
    let dir = scratch()?;
    let fronts = Fronts::start(dir.path())?;
    fronts.redis("XGROUP CREATE s g 0 MKSTREAM")?;
    let lags = || {
        ["quipu_queue_length", "quipu_redis_group_lag"]
            .map(|it| fronts.broker.metric(it).unwrap() as u64)
    };
    for _ in 0..5 {
        fronts.redis("XADD s * a b")?;
    }
    eventually("the whole lag", || lags() == [5; 2]);
    fronts.cli("topic delete-records s --partition 0 --before 3 --yes")?;
    eventually("the remaining lag", || lags() == [2; 2]);
    Ok(())
}
