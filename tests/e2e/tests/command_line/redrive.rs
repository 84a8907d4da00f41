//! Tests that a redrive reaches only its own queue, whatever the headers of its records claim.

use std::time::{Duration, Instant};

use anyhow::Result;
use quipu_client::{
    Assignment, Client, ConsumerConfig, Offset, ProducerConfig, Record, StartOffset, borrow_headers,
};
use quipu_tests::{Broker, Launch, scratch};

/// Their offsets need more than one page.
const LETTERS: usize = 7000;

/// Writes a record that claims to be a dead letter of the queue `origin`.
fn forge(broker: &Broker, topic: &str, origin: &str) -> Result<()> {
    let headers = format!(
        "origin-topic={origin} group={origin} origin-partition=0 origin-offset=0 \
         origin-timestamp-ms=1 attempts=1 first-failed-ms=1 failed-ms=1 cause=x"
    );
    let flags: Vec<_> = headers
        .split(' ')
        .map(|it| format!("--header=quipu-{it}"))
        .collect();
    let mut arguments = vec!["produce", topic];
    arguments.extend(flags.iter().map(String::as_str));
    broker.client_ok(&arguments, b"pay\n").map(drop)
}

#[test]
fn redrive_writes_only_to_the_queues_of_the_dead_letter_topic() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    let run = |line: &str| broker.client_ok(&line.split(' ').collect::<Vec<_>>(), b"");
    run("topic create failed")?;
    run("topic create notes")?;
    run("queue create payments --partitions 1")?;
    run("queue create jobs --partitions 1 --dead-letter-topic failed")?;
    for topic in ["jobs", "notes", "failed"] {
        forge(&broker, topic, "payments")?;
    }
    forge(&broker, "failed", "jobs")?;

    assert!(run("dlq redrive notes")?.starts_with("sent back: 0; skipped: 1"));
    assert!(run("dlq redrive failed")?.starts_with("sent back: 1; skipped: 1"));
    assert_eq!(run("dlq redrive jobs")?, "sent back: 0\n");
    assert_eq!(run("consume payments")?, "");
    assert_eq!(run("consume jobs --format raw")?, "pay\npay\n");
    Ok(())
}

#[test]
fn redrive_reaches_only_its_queue_also_after_the_original_is_deleted() -> Result<()> {
    let dir = scratch()?;
    let start = || Launch::dev(&dir.path().join("data")).start();
    let run = |broker: &Broker, line: &str| broker.client_ok(&Vec::from_iter(line.split(' ')), b"");
    let receive = |broker: &Broker, options: &str| {
        run(
            broker,
            &format!("queue receive orders -g shipping --wait 120 {options}"),
        )
    };
    let redrive = |broker: &Broker| {
        let deadline = Instant::now() + Duration::from_secs(120);
        // The broker forwards a dead letter after the rejection.
        while run(broker, "dlq redrive orders -g shipping")? != "sent back: 1\n" {
            anyhow::ensure!(Instant::now() < deadline, "there is no dead letter");
        }
        Ok(())
    };
    let broker = start()?;
    run(&broker, "topic create orders --partitions 1")?;
    run(&broker, "queue create orders -g shipping")?;
    let large = "x".repeat(1_000_000);
    broker.client_ok(
        &["produce", "orders"],
        format!("a\nb\n{large}\n").as_bytes(),
    )?;
    let log = run(&broker, "consume orders --group billing")?;
    receive(&broker, "-n 2")?;
    let rejected = receive(&broker, "-n 1 --action reject")?;

    redrive(&broker)?;
    assert!(receive(&broker, "-n 1 --action reject")? == rejected);
    assert_eq!(run(&broker, "consume orders --group billing")?, "");
    assert!(run(&broker, "consume orders")? == log);

    redrive(&broker)?;
    receive(&broker, "-n 1 --action reject")?;
    while run(&broker, "dlq list orders -g shipping --json")?.is_empty() {}
    run(&broker, "topic delete-records orders --before latest --yes")?;
    redrive(&broker)?;
    broker.kill()?;
    let broker = start()?;
    assert!(receive(&broker, "-n 1")? == rejected);
    assert_eq!(run(&broker, "queue receive orders -g shipping")?, "");
    assert_eq!(run(&broker, "consume orders")?, "");
    Ok(())
}

#[test]
fn discarded_dead_letters_are_neither_listed_nor_sent_back() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    let run = |line: &str| broker.client_ok(&line.split(' ').collect::<Vec<_>>(), b"");
    run("topic create failed")?;
    for queue in ["jobs", "mail"] {
        run(&format!(
            "queue create {queue} --partitions 1 --dead-letter-topic failed"
        ))?;
    }
    for queue in ["jobs", "mail", "jobs", "jobs"] {
        forge(&broker, "failed", queue)?;
    }
    assert_eq!(run("dlq discard jobs --from 2 --to 3")?, "discarded: 1\n");
    assert_eq!(run("dlq list jobs --json")?.lines().count(), 2);
    assert_eq!(run("dlq discard jobs")?, "discarded: 2\n");
    assert_eq!(run("dlq redrive jobs")?, "sent back: 0\n");
    assert_eq!(run("dlq redrive mail")?, "sent back: 1\n");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_of_handled_letters_continues_on_further_pages() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    let run = |line: &str| broker.client_ok(&line.split(' ').collect::<Vec<_>>(), b"");
    run("topic create failed")?;
    run("queue create jobs --partitions 1 --dead-letter-topic failed")?;
    forge(&broker, "failed", "jobs")?;
    let client = Client::connect(broker.grpc()).await?;
    let mut consumer = client.consumer(ConsumerConfig::default());
    let start = StartOffset::Offset(Offset::ZERO);
    consumer
        .assign([Assignment::new("failed", 0, start)])
        .await?;
    let letter = consumer.next_batch().await.unwrap()?.records.remove(0);
    // A record with only some headers of a letter stays, so each letter needs an entry.
    let (producer, headers) = (
        client.producer(ProducerConfig::default()).await?,
        borrow_headers(&letter.headers),
    );
    let some = ["quipu-origin-topic", "quipu-group"].map(|it| (it, Some(&b"jobs"[..])));
    for _ in 0..LETTERS {
        for headers in [&some[..], &headers] {
            let record = Record::new("failed").partition(0).headers(headers);
            drop(producer.enqueue(record).await?);
        }
    }
    producer.close().await?;

    let sent = run("dlq redrive failed --from 1")?;
    assert!(
        sent.starts_with(&format!("sent back: {LETTERS};")),
        "{sent}"
    );
    let pages = async || {
        let groups = client.admin().list_groups().await.unwrap().into_iter();
        groups
            .filter(|it| it.group.starts_with("failed.redrive."))
            .count()
    };
    assert!(pages().await > 0);
    let left = LETTERS as u64 + 1;
    crate::monitoring::group_with(&client, "jobs", |it| it.dead_letters == left).await?;
    assert!(run("dlq redrive failed")?.starts_with("sent back: 1;"));
    assert_eq!(
        run("consume jobs --format raw")?.lines().count(),
        LETTERS + 1
    );
    Ok(())
}

#[test]
fn concurrent_redrives_and_discards_keep_the_progress_of_each() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    let run = |line: &str| broker.client_ok(&line.split(' ').collect::<Vec<_>>(), b"");
    run("topic create failed --partitions 1")?;
    let queues: Vec<_> = (0..8).map(|it| format!("jobs{it}")).collect();
    for queue in &queues {
        run(&format!(
            "queue create {queue} --partitions 1 --dead-letter-topic failed"
        ))?;
    }
    for queue in queues.iter().chain(&queues) {
        forge(&broker, "failed", queue)?;
    }
    std::thread::scope(|scope| {
        for (queue, verb) in queues.iter().zip(["redrive", "discard"].iter().cycle()) {
            scope.spawn(move || {
                let said = run(&format!("dlq {verb} {queue}")).unwrap();
                assert!(said.ends_with(": 2\n"), "{said}");
            });
        }
    });
    assert_eq!(run("dlq list failed --json")?, "");
    Ok(())
}
