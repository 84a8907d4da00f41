//! A reader misses no record in silence, and can tell when it has them all.

use std::{path::Path, sync::Arc, time::Duration};

use anyhow::Result;
use quipu_client::{
    Assignment, Client, ConsumerConfig, ErrorReason, Failure, GroupConfig, Record, StartOffset,
    TransactionalProducerConfig, TransformConfig, Work, Worker,
};
use quipu_tests::scratch;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::roles::fronts::Fronts;

const PATIENCE: Duration = Duration::from_secs(120);

/// Starts a broker whose topic `t` has the records a, b and c in one partition.
fn start(directory: &Path) -> Result<Fronts> {
    let fronts = Fronts::start(directory)?;
    fronts.cli("topic create t --partitions 1")?;
    fronts.pipe("a\nb\nc\n", "produce t")?;
    Ok(fronts)
}

fn get(fronts: &Fronts, query: &str) -> Result<Value> {
    let line = format!("GET /api/v1/topics/t/records?{query}");
    fronts.http(&line, &Value::Null)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_kind_of_group_fails_at_deleted_records() -> Result<()> {
    let dir = scratch()?;
    let fronts = start(dir.path())?;
    fronts.cli("consume t --group g --count 1")?;
    fronts.cli("topic delete-records t --partition 0 --before 2 --yes")?;
    let error = get(&fronts, "group=g").unwrap_err().to_string();
    assert!(error.contains("offsets 1 to 1"), "{error}");
    let skipping = get(&fronts, "group=g&skip_deleted=true")?;
    assert_eq!(skipping["records"][0]["value"], "c");

    let advice = "group reset-offsets g --topic t --shift-by 0";
    let client = Client::connect(fronts.broker.grpc()).await?;
    let mut member = client.group_consumer(GroupConfig::new("g", "t"))?;
    let (_tracker, caught_up) = (member.tracker(), member.caught_up());
    let error = member.recv().await.unwrap().unwrap_err();
    assert!(error.to_string().contains(advice), "{error}");
    let error = timeout(PATIENCE, caught_up).await?.unwrap_err();
    assert!(error.is(ErrorReason::OffsetOutOfRange), "{error}");
    member.close().await?;

    let reject = |_: Arc<Work>| async { Err(Failure::permanent("invalid")) };
    let mut worker =
        Worker::transform(&client, TransformConfig::new("g", "t", "p"), reject).await?;
    let error = timeout(PATIENCE, worker.wait()).await?.unwrap_err();
    assert!(error.to_string().contains(advice), "{error}");
    Ok(())
}

#[test]
fn an_http_cursor_fails_in_a_recreated_topic() -> Result<()> {
    let dir = scratch()?;
    let fronts = start(dir.path())?;
    let cursor = get(&fronts, "limit=1")?["cursor"].clone();
    let next = format!("cursor={}", cursor.as_str().unwrap());
    let commit = json!({"topic": "t", "cursor": cursor});
    let commit = || fronts.http("POST /api/v1/groups/g/offsets", &commit);
    assert_eq!(get(&fronts, &next)?["records"][0]["value"], "b");
    commit()?;
    fronts.cli("topic delete t --yes")?;
    fronts.cli("topic create t --partitions 1")?;
    fronts.pipe("x\ny\n", "produce t")?;
    for refused in [get(&fronts, &next), commit()] {
        let error = refused.unwrap_err().to_string();
        assert!(error.contains("was deleted"), "{error}");
    }
    assert_eq!(get(&fronts, "cursor=0:1")?["records"][0]["value"], "y");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_at_the_end_has_a_lag_and_follows_an_added_partition() -> Result<()> {
    let dir = scratch()?;
    let fronts = start(dir.path())?;
    let client = Client::connect(fronts.broker.grpc()).await?;
    let mut consumer = client.consumer(ConsumerConfig::default());
    let assignment = Assignment::new("t", 0, StartOffset::Latest);
    consumer.assign([assignment]).await?;
    consumer.follow("t")?;
    let has_no_lag = async {
        while consumer.statistics().partitions[0].lag != Some(0) {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(PATIENCE, has_no_lag).await?;
    fronts.cli("topic alter t --partitions 2")?;
    fronts.pipe("d\n", "produce t --partition 1")?;
    let record = timeout(PATIENCE, consumer.recv()).await?.unwrap()?;
    assert_eq!(record.text()?, "d");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_catches_up_beside_an_empty_partition_and_an_aborted_record() -> Result<()> {
    let dir = scratch()?;
    let fronts = start(dir.path())?;
    fronts.cli("topic alter t --partitions 3")?;
    let client = Client::connect(fronts.broker.grpc()).await?;
    let config = TransactionalProducerConfig::default();
    let mut producer = client.transactional_producer("p", config).await?;
    let transaction = producer.begin().await?;
    let record = Record::new("t").partition(1).value("X");
    transaction.send(record).await?;
    transaction.abort().await?;

    let mut member = client.group_consumer(GroupConfig::new("g", "t"))?;
    let (_tracker, mut read) = (member.tracker(), String::new());
    let mut caught_up = Box::pin(timeout(PATIENCE, member.caught_up()));
    loop {
        tokio::select! {
            Some(record) = member.recv() => read.push_str(record?.text()?),
            result = &mut caught_up => break result??,
        }
    }
    assert_eq!(read, "abc");
    Ok(())
}
