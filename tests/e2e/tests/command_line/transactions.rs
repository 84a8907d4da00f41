//! Commands on topics with markers, aborted records and open transactions.

use std::{sync::Arc, time::Duration};

use anyhow::{Result, ensure};
use quipu_client::{
    Client, ClientConfig, DeadLetterFilter, Failure, Record, Transaction, TransactionError,
    TransactionalProducer, TransactionalProducerConfig, TransformConfig, Work, Worker,
};
use quipu_tests::{Broker, Launch, scratch};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

/// A broker whose topic `t` has one partition.
struct Node {
    client: Client,
    broker: Broker,
    _dir: TempDir,
}

impl Node {
    async fn start() -> Result<Self> {
        let dir = scratch()?;
        let broker = Launch::dev(&dir.path().join("data")).start()?;
        broker.client_ok(&["topic", "create", "t", "--partitions", "1"], b"")?;
        let client = Client::connect(ClientConfig::new(broker.grpc())).await?;
        Ok(Self {
            client,
            broker,
            _dir: dir,
        })
    }

    async fn producer(&self, id: &str) -> Result<TransactionalProducer> {
        let config = TransactionalProducerConfig {
            transaction_timeout: Duration::from_mins(15),
            ..TransactionalProducerConfig::default()
        };
        Ok(self.client.transactional_producer(id, config).await?)
    }

    fn run(&self, line: &str) -> Result<String> {
        let words: Vec<_> = line.split_whitespace().collect();
        self.broker.client_ok(&words, b"")
    }

    fn json(&self, line: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.run(&format!("{line} --json"))?)?)
    }

    fn refused(&self, line: &str, reason: &str) {
        let error = format!("{:?}", self.run(line).err());
        assert!(error.contains(reason), "{line}: {error}");
    }

    /// Returns the concatenated values.
    fn consume(&self, options: &str) -> Result<String> {
        let lines = self.run(&format!("consume t --format raw {options}"))?;
        Ok(lines.lines().collect())
    }
}

/// Begins a transaction with one record for each letter.
async fn write<'a>(
    producer: &'a mut TransactionalProducer,
    letters: &str,
) -> Result<Transaction<'a>> {
    let transaction = producer.begin().await?;
    for letter in letters.as_bytes().chunks(1) {
        transaction.send(Record::new("t").value(letter)).await?;
    }
    Ok(transaction)
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_skip_aborted_records_and_end_before_an_open_transaction() -> Result<()> {
    let node = Node::start().await?;
    let mut producer = node.producer("p").await?;
    write(&mut producer, "ab").await?.commit().await?;
    write(&mut producer, "c").await?.commit().await?;
    write(&mut producer, "XXXX").await?.abort().await?;
    // This transaction begins at offset 10.
    let open = write(&mut producer, "d").await?;
    node.broker.client_ok(&["produce", "t"], b"e\n")?;
    for (options, expected) in [
        ("", "abc"),
        ("--to 100", "abc"),
        ("--from 2 --to 7", "c"),
        ("--from 11", ""),
        ("--last 0", ""),
        ("--last 2", "bc"),
        ("--last 9", "abc"),
        ("--group g --count 1", "a"),
        ("--group g", "bc"),
        ("--group g", ""),
        ("--isolation uncommitted", "abcXXXXde"),
        ("--isolation uncommitted --last 3", "Xde"),
        ("--isolation uncommitted --group u", "abcXXXXde"),
    ] {
        let read = node.consume(&format!("{options} --skip-open-transactions"))?;
        assert_eq!(read, expected, "{options}");
    }
    node.refused("consume t --timeout 1", "--skip-open-transactions");
    assert_eq!(node.json("bench consume --topic t")?["records"], 3);
    assert_eq!(node.json("bench worker --topic t")?["records"], 3);
    assert_eq!(node.json("group describe g")?["partitions"][0]["lag"], 2);

    node.run("group reset-offsets u --topic t --to latest")?;
    open.commit().await?;
    assert_eq!(node.consume("--group u")?, "de");
    assert_eq!(node.json("group describe u")?["partitions"][0]["lag"], 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_finds_and_aborts_a_transaction() -> Result<()> {
    let node = Node::start().await?;
    assert_eq!(node.json("txn list")?, json!([]));
    node.refused("txn describe p", "is unknown");
    let mut producer = node.producer("p").await?;
    assert_eq!(node.json("txn list")?[0]["state"], "EMPTY");
    assert_eq!(node.json("txn list --open-for 0s")?, json!([]));

    let open = write(&mut producer, "X").await?;
    node.broker.client_ok(&["produce", "t"], b"a\n")?;
    assert!(
        node.run("txn list --open-for 0s")?
            .contains("\np   ONGOING")
    );
    assert_eq!(node.json("txn list --open-for 1h")?, json!([]));
    assert_eq!(node.json("txn list --hanging")?, json!([]));
    let described = node.json("txn describe p")?;
    assert_eq!(
        described["partitions"],
        json!([{"topic": "t", "partition": 0}])
    );
    assert_eq!(described["coordinator"], 1);
    node.run("txn abort p")?;
    assert_eq!(node.consume("")?, "a");
    assert!(matches!(
        open.commit().await,
        Err(TransactionError::Aborted(_))
    ));
    node.refused("txn abort p", "its state is ABORTED");

    let id = &described["producer_id"];
    let by_hand = format!("txn abort --topic t --partition 0 --producer {id}");
    node.refused(&by_hand, "has no open transaction");
    let _open = write(&mut producer, "X").await?;
    node.broker.client_ok(&["produce", "t"], b"b\n")?;
    node.refused(&by_hand, "is not hanging");
    node.run(&format!("{by_hand} --force"))?;
    assert_eq!(node.consume("")?, "ab");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn markers_leave_no_gaps_between_redriven_dead_letters() -> Result<()> {
    let node = Node::start().await?;
    let config = TransformConfig::new("g", "t", "p");
    let reject = |_: Arc<Work>| async { Err(Failure::permanent("invalid")) };
    let worker = Worker::transform(&node.client, config, reject).await?;
    let deadline = Instant::now() + Duration::from_mins(2);
    for count in 1..=3 {
        node.broker.client_ok(&["produce", "t"], b"a\n")?;
        while node.run("dlq list t --group g --json")?.lines().count() < count {
            ensure!(Instant::now() < deadline, "dead letter {count} is missing");
            sleep(Duration::from_millis(50)).await;
        }
    }
    worker.close().await?;
    assert_eq!(
        node.run("dlq redrive t --group g --from 2 --to 3")?,
        "sent back: 1\n"
    );
    assert_eq!(node.run("dlq redrive t --group g")?, "sent back: 2\n");
    assert_eq!(node.run("dlq list t --group g")?, "");
    let progress = node.json("group describe t.g.dead.redrive")?;
    assert_eq!(progress["partitions"][0]["metadata"], "");
    Ok(())
}

#[tokio::test]
async fn a_read_and_a_group_name_the_transaction_that_holds_them_back() -> Result<()> {
    let node = Node::start().await?;
    node.broker.client_ok(&["produce", "t"], b"a\n")?;
    node.run("consume t --group g")?;
    let mut producer = node.producer("stalled").await?;
    let transaction = write(&mut producer, "bc").await?;
    let warns = |line: &[&str]| {
        let errors = node.broker.client(line, b"")?.stderr;
        anyhow::Ok(String::from_utf8(errors)?.contains("an open transaction holds back"))
    };
    while node.consume("--isolation uncommitted")? != "abc" {
        sleep(Duration::from_millis(20)).await;
    }
    let held = node
        .broker
        .client(&["consume", "t", "--timeout", "2"], b"")?;
    let error = String::from_utf8(held.stderr)?;
    assert!(
        !held.status.success() && error.contains("--skip-open-transactions"),
        "{error}"
    );
    assert_eq!(node.consume("--skip-open-transactions")?, "a");
    assert!(warns(&["group", "describe", "g"])?);
    assert!(!warns(&["consume", "t", "--isolation", "uncommitted"])?);
    transaction.commit().await?;
    while node.consume("")? != "abc" {
        sleep(Duration::from_millis(20)).await;
    }
    assert!(!warns(&["consume", "t"])?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_of_offsets_identifies_a_record_before_the_markers_at_the_end() -> Result<()> {
    let (node, dir) = (Node::start().await?, scratch()?);
    let mut producer = node.producer("p").await?;
    write(&mut producer, "ab").await?.commit().await?;
    let deadline = Instant::now() + Duration::from_secs(60);
    while node.consume("")? != "ab" {
        ensure!(Instant::now() < deadline, "the marker is missing");
        sleep(Duration::from_millis(20)).await;
    }
    let file = dir.path().join("offsets");
    node.run("group reset-offsets g --topic t --to latest")?;
    node.run(&format!(
        "group reset-offsets g --to-file {}",
        file.display()
    ))?;
    let line: Value = serde_json::from_slice(&std::fs::read(file)?)?;
    assert_eq!(line["offset"], 3);
    assert_eq!(line["record"]["offset"], 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_redrive_appends_no_letter_of_an_interrupted_one_for_a_transform() -> Result<()> {
    let node = Node::start().await?;
    let config = TransformConfig::new("g", "t", "p");
    let reject = |_: Arc<Work>| async { Err(Failure::permanent("invalid")) };
    let worker = Worker::transform(&node.client, config, reject).await?;
    node.broker.client_ok(&["produce", "t"], b"a\nb\n")?;
    let deadline = Instant::now() + Duration::from_mins(2);
    while node.run("dlq list t --group g --json")?.lines().count() < 2 {
        ensure!(Instant::now() < deadline, "a dead letter is missing");
        sleep(Duration::from_millis(50)).await;
    }
    worker.close().await?;
    node.run("dlq redrive t --group g --to 1")?;
    // A program that is killed before its commit leaves this state.
    node.run("group delete t.g.dead.redrive --yes")?;

    let appended = || node.run("consume t.g.dead.redrive --format raw");
    assert_eq!(node.run("dlq redrive t --group g")?, "sent back: 2\n");
    assert_eq!(appended()?, "a\nb\n");
    let again = DeadLetterFilter {
        include_redriven: true,
        ..DeadLetterFilter::default()
    };
    let letters = node.client.dead_letter_queue("t.g.dead");
    letters.redrive(&again).await?;
    assert_eq!(appended()?, "a\nb\na\nb\n");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn queue_behind_an_open_transaction_does_not_look_empty() -> Result<()> {
    let node = Node::start().await?;
    node.run("queue create t")?;
    node.run("queue create t --group u --config share.isolation.level=read_uncommitted")?;
    let mut producer = node.producer("p").await?;
    let open = write(&mut producer, "a").await?;
    node.broker.client_ok(&["produce", "t"], b"b\n")?;
    let listed = node.broker.client(&["queue", "list"], b"")?;
    let table = String::from_utf8(listed.stdout)?;
    let cells = table.lines().flat_map(|it| it.split_whitespace().nth(2));
    assert_eq!(Vec::from_iter(cells), ["WAITING", "unknown", "2"]);
    assert!(String::from_utf8(listed.stderr)?.contains("quipu txn list"));
    assert_eq!(node.json("queue describe t")?["is_held_back"], true);

    open.commit().await?;
    assert_eq!(node.consume("")?, "ab");
    let queues = node.json("queue list")?;
    assert_eq!(queues[0]["waiting"], 2);
    assert_eq!(queues[0].get("is_held_back"), None);
    Ok(())
}
