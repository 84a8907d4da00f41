//! `Worker::transform`.

use std::{sync::Arc, time::Duration};

use quipu_client::{
    DeadLetterFilter, DeadLetterQueue, ErrorReason, Failure, NewTopic, OutputRecord,
    RejectedOutput, TransformConfig, Work, Worker,
};
use tokio::sync::mpsc;

use super::fixture::{Fixture, GROUP, ID, eventually, soon, text};

fn config(id: &str) -> TransformConfig {
    TransformConfig {
        retry_delays: vec![Duration::from_millis(1)],
        ..TransformConfig::new(GROUP, "in", id)
    }
}

/// Starts a worker that copies records, except for special values. It reports each attempt.
async fn start(
    fixture: &Fixture,
    config: TransformConfig,
) -> (Worker, mpsc::UnboundedReceiver<()>) {
    let (report, attempts) = mpsc::unbounded_channel();
    let copy = move |work: Arc<Work>| {
        let _ = report.send(());
        async move {
            let value = text(&work.record);
            let is_redriven = !work.record.headers.is_empty();
            let topic = match value.as_str() {
                "flaky" if work.attempt == 1 => return Err(Failure::transient("busy")),
                "invalid" if !is_redriven => return Err(Failure::permanent("invalid")),
                "panic" if !is_redriven => panic!("expected"),
                "filtered" => return Ok(Vec::new()),
                "astray" => "missing",
                _ => "out",
            };
            Ok(vec![
                OutputRecord::new(topic)
                    .partition(work.record.partition)
                    .value(value),
            ])
        }
    };
    let worker = Worker::transform(&fixture.client, config, copy).await;
    (worker.unwrap(), attempts)
}

#[tokio::test]
async fn each_input_appears_once_despite_crashes_rebalances_and_aborts() {
    let fixture = Fixture::start().await;
    let quick = |id| TransformConfig {
        commit_bytes: 200,
        ..config(id)
    };
    let (steady, _) = start(&fixture, quick(ID)).await;
    let values: Vec<_> = (0..300).map(|number| number.to_string()).collect();
    let values: Vec<_> = values.iter().map(String::as_str).collect();
    for chunk in values.chunks(50) {
        fixture.input(0, chunk).await;
        let crashing = start(&fixture, quick("billing-2")).await;
        fixture.input(1, chunk).await;
        // This fails if no transaction is open.
        drop(fixture.client.transactions().abort(ID).await);
        drop(crashing);
    }
    let (restarted, _) = start(&fixture, quick("billing-2")).await;
    eventually(async || fixture.committed().await == 600).await;
    steady.close().await.unwrap();
    restarted.close().await.unwrap();
    assert_eq!(fixture.output().await, values.repeat(2));
    fixture.node.stop().await;
}

#[tokio::test]
async fn failing_records_become_dead_letters_that_can_be_redriven() {
    let fixture = Fixture::start().await;
    let (worker, _) = start(
        &fixture,
        TransformConfig {
            commit_bytes: 1,
            ..config(ID)
        },
    )
    .await;
    fixture
        .input(0, &["flaky", "invalid", "panic", "good", "filtered"])
        .await;
    eventually(async || fixture.committed().await == 5).await;
    let dead = DeadLetterQueue::new(&fixture.client, "in.billing.dead");
    let (all, mut failures) = (DeadLetterFilter::default(), Vec::new());
    let read = dead.read(&all, |letter| {
        let failure = letter.failure.unwrap();
        failures.push((failure.offset.get(), failure.attempts));
        true
    });
    read.await.unwrap();
    assert_eq!(failures, [(1, 1), (2, 2)]);

    assert_eq!(dead.redrive(&all).await.unwrap().sent, 2);
    let admin = fixture.client.admin();
    let progress = admin.list_group_offsets("in.billing.dead.redrive").await;
    assert_eq!(progress.unwrap()[0].metadata, "", "markers leave no gaps");
    // The input has five records, and the redrive topic two.
    eventually(async || fixture.committed().await == 7).await;
    let input = admin.list_offset("in", 0, quipu_client::OffsetSpec::Latest);
    assert_eq!(input.await.unwrap().offset.get(), 5);
    worker.close().await.unwrap();
    assert_eq!(
        fixture.output().await,
        ["flaky", "good", "invalid", "panic"]
    );
    fixture.node.stop().await;
}

#[tokio::test]
async fn close_commits_finished_records_only() {
    let fixture = Fixture::start().await;
    for value in ["good", "flaky"] {
        let slow = TransformConfig {
            commit_interval: Duration::MAX,
            retry_delays: vec![Duration::from_secs(200)],
            ..config(ID)
        };
        fixture.input(0, &[value]).await;
        let (worker, mut attempts) = start(&fixture, slow).await;
        soon(attempts.recv()).await;
        soon(worker.close()).await.unwrap();
        assert_eq!(fixture.committed().await, 1);
        assert_eq!(fixture.output().await, ["good"]);
    }
    fixture.node.stop().await;
}

#[tokio::test]
async fn worker_stops_if_it_is_fenced_or_its_output_is_rejected() {
    let fixture = Fixture::start().await;
    let (mut worker, _) = start(&fixture, config(ID)).await;
    fixture.producer().await;
    fixture.input(0, &["good"]).await;
    let error = soon(worker.wait()).await.unwrap_err();
    assert!(error.is(ErrorReason::ProducerFenced), "{error}");
    assert_eq!(fixture.committed().await, 0);

    fixture.input(0, &["astray"]).await;
    let (mut worker, _) = start(&fixture, config(ID)).await;
    let error = soon(worker.wait()).await.unwrap_err();
    assert!(error.is(ErrorReason::UnknownTopic), "{error}");
    assert!(error.to_string().contains("in/0 at offset 1"), "{error}");
    assert!(fixture.committed().await < 2);
    fixture.node.stop().await;
}

#[tokio::test]
async fn rejected_output_names_its_input_and_can_become_a_dead_letter() {
    let fixture = Fixture::start().await;
    let strict = NewTopic::new("strict")
        .partitions(1)
        .config("cleanup.policy", "compact")
        .config("max.message.bytes", 2000);
    fixture.client.admin().create_topic(strict).await.unwrap();
    let handler = |work: Arc<Work>| async move {
        let (value, record) = (text(&work.record), OutputRecord::new("strict"));
        let second = match value.as_str() {
            "large" => record.key("k").value(vec![0; 3000]),
            "keyless" => record,
            "astray" => record.key("k").partition(7),
            _ => record.key("k"),
        };
        Ok(vec![
            OutputRecord::new("out").partition(0).value(value),
            second,
        ])
    };
    fixture
        .input(0, &["a", "b", "large", "c", "keyless", "astray", "d"])
        .await;

    let mut worker = fixture.client.transform(config(ID), handler).await.unwrap();
    let error = soon(worker.wait()).await.unwrap_err();
    assert!(error.is(ErrorReason::BatchTooLarge), "{error}");
    assert!(error.to_string().contains("in/0 at offset 2"), "{error}");
    assert_eq!(fixture.committed().await, 2);

    let worker = fixture
        .client
        .transform_with(config(ID), RejectedOutput::DeadLetter, handler);
    let worker = worker.await.unwrap();
    eventually(async || fixture.committed().await == 7).await;
    worker.close().await.unwrap();
    assert_eq!(fixture.output().await, ["a", "b", "c", "d"]);
    let dead = DeadLetterQueue::new(&fixture.client, "in.billing.dead");
    let (all, mut offsets) = (DeadLetterFilter::default(), Vec::new());
    let read = dead.read(&all, |letter| {
        offsets.push(letter.failure.unwrap().offset.get());
        true
    });
    read.await.unwrap();
    assert_eq!(offsets, [2, 4, 5]);
    fixture.node.stop().await;
}
