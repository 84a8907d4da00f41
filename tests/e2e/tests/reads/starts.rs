//! Where a group starts in a partition without a commit.

use anyhow::Result;
use quipu_client::{Client, ProducerConfig, Record, TimestampMs};
use quipu_tests::{Launch, scratch};

#[tokio::test(flavor = "multi_thread")]
async fn latest_group_reads_old_timestamps_only_in_an_added_partition() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    let run = |line: &str| broker.client_ok(&Vec::from_iter(line.split(' ')), b"");
    let consume = |group: &str| {
        run(&format!(
            "consume t --group {group} --from latest --format raw"
        ))
    };
    let client = Client::connect(broker.grpc()).await?;
    let producer = client.producer(ProducerConfig::default()).await?;
    let send = |partition: u32, value: &'static str| {
        let record = Record::new("t").partition(partition).value(value);
        producer.send(record.timestamp(TimestampMs::new(1_000_000_000_000)))
    };
    run("topic create t --partitions 2 --config retention.ms=-1")?;
    send(1, "before").await?;
    assert_eq!(consume("g")?, "");
    // Neither a commit nor a reset makes the group forget its first partitions.
    send(0, "first").await?;
    assert_eq!(consume("g")?, "first\n");
    run("group reset-offsets g --topic t --to latest")?;
    run("topic alter t --partitions 3")?;
    send(2, "added").await?;
    assert_eq!(consume("g")?, "added\n");
    assert_eq!(consume("new")?, "");
    Ok(())
}

#[test]
fn a_group_whose_records_were_deleted_learns_how_to_continue() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    let run = |line: &str| broker.client_ok(&Vec::from_iter(line.split(' ')), b"");
    run("topic create t --partitions 1")?;
    broker.client_ok(&["produce", "t"], b"a\nb\nc\n")?;
    run("consume t --group g --count 1")?;
    run("topic delete-records t --partition 0 --before 2 --yes")?;
    let error = run("consume t --group g").unwrap_err().to_string();
    let advice = "group reset-offsets g --topic t --shift-by 0";
    assert!(error.contains(advice), "{error}");
    run(advice)?;
    assert_eq!(run("consume t --group g --format raw")?, "c\n");
    Ok(())
}
