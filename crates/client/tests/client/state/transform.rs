//! State, output and offsets change together.

use std::{
    sync::{Arc, Barrier},
    time::Duration,
};

use quipu_client::{
    Client, Failure, GroupConfig, OwnedRecord, Record, State, StatefulHandler, Tick,
    TransactionalProducerConfig, TransformConfig, Work, WorkerConfig,
};
use tokio::{runtime, sync::oneshot, task::spawn_blocking};

use super::{
    counting::{Counter, STATE, cluster, config, counts, processed, send, start},
    eventually, producer, soon,
};

#[tokio::test(flavor = "multi_thread")]
async fn counts_are_exact_through_crashes_rebalances_aborts_and_a_failover() {
    const KEYS: u64 = 12;
    const ROUNDS: u64 = 6;
    const EACH: u64 = 20;
    let mut cluster = cluster(3, 4).await;
    let client = cluster.client();
    let (steady, producer) = (start(&client, "steady").await, producer(&client).await);
    for round in 0..ROUNDS {
        let passing = start(&client, "passing").await;
        eventually(async || !passing.statistics().partitions.is_empty()).await;
        for number in 0..KEYS * EACH {
            let record = Record::new("in").key((number % KEYS).to_string());
            drop(producer.enqueue(record.value("x")).await.unwrap());
            if number % 40 == 0 {
                producer.flush().await.unwrap();
                // This fails if no transaction is open.
                drop(client.transactions().abort("steady").await);
            }
        }
        producer.flush().await.unwrap();
        eventually(async || passing.statistics().successes > 0).await;
        match round % 3 {
            0 => drop(passing),
            1 => passing.close().await.unwrap(),
            _ => {
                let killed = cluster.kill_leader(STATE, 0).await.unwrap();
                drop(passing);
                cluster.restart(killed).await.unwrap();
            }
        }
    }
    processed(&client, KEYS * EACH * ROUNDS).await;
    eventually(async || steady.statistics().state_keys == KEYS).await;
    assert!(steady.statistics().restored_records > 0);
    steady.close().await.unwrap();
    let counts = counts(&cluster).await;
    assert_eq!(counts.len() as u64, KEYS);
    for (key, counts) in counts {
        assert_eq!(counts, Vec::from_iter(1..=EACH * ROUNDS), "key {key}");
    }
}

/// Counts like [`Counter`], but freezes its thread at the first record until it is released.
struct Freezing {
    has_frozen: std::sync::Once,
    frozen_and_released: Arc<Barrier>,
}

impl StatefulHandler for Freezing {
    async fn handle(
        &self,
        work: Arc<Work>,
        state: &mut State,
    ) -> Result<Vec<OwnedRecord>, Failure> {
        self.has_frozen.call_once(|| {
            self.frozen_and_released.wait();
            self.frozen_and_released.wait();
        });
        Counter.handle(work, state).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_worker_commits_nothing_and_then_restores_the_state_of_its_successor() {
    let cluster = cluster(1, 1).await;
    let (client, settings) = (cluster.client(), cluster.client_config());
    let (barrier, (end, ended)) = (Arc::new(Barrier::new(2)), oneshot::channel::<()>());
    let handler = Freezing {
        has_frozen: std::sync::Once::new(),
        frozen_and_released: Arc::clone(&barrier),
    };
    let frozen = spawn_blocking(move || {
        let runtime = runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(async {
            let client = Client::connect(settings).await?;
            let worker = client.transform_with_state(config("frozen"), handler);
            let worker = worker.await?;
            let _ = ended.await;
            worker.close().await
        })
    });
    let meet = || {
        let barrier = Arc::clone(&barrier);
        soon(spawn_blocking(move || barrier.wait()))
    };
    send(&client, &["x"]).await;
    meet().await.unwrap();

    let successor = start(&client, "successor").await;
    send(&client, &["x", "x"]).await;
    processed(&client, 3).await;
    successor.close().await.unwrap();
    meet().await.unwrap();
    send(&client, &["x"]).await;
    processed(&client, 4).await;
    drop(end);
    frozen.await.unwrap().unwrap();
    assert_eq!(counts(&cluster).await["ada"], [1, 2, 3, 4]);
}

#[tokio::test]
async fn a_restore_waits_for_an_open_transaction_while_other_partitions_go_on() {
    let cluster = cluster(1, 2).await;
    let client = cluster.client();
    start(&client, "a").await.close().await.unwrap();
    let settings = TransactionalProducerConfig {
        transaction_timeout: Duration::from_secs(600),
        ..TransactionalProducerConfig::default()
    };
    let mut previous = client.transactional_producer("b", settings).await.unwrap();
    let transaction = previous.begin().await.unwrap();
    let count = Record::new(STATE).partition(0).key("ada").value("100");
    transaction.send(count).await.unwrap();

    let worker = start(&client, "a").await;
    send(&client, &["x"]).await;
    eventually(async || worker.statistics().partitions.len() == 2).await;
    let other = Record::new("in").partition(1).key("bob").value("x");
    producer(&client).await.send(other).await.unwrap();
    eventually(async || counts(&cluster).await.contains_key("bob")).await;
    assert_eq!(worker.statistics().restoring_partitions, 1);

    transaction.commit().await.unwrap();
    processed(&client, 2).await;
    worker.close().await.unwrap();
    assert_eq!(counts(&cluster).await["ada"], [101]);
}

#[tokio::test]
async fn a_failed_attempt_changes_nothing_and_a_removed_key_stays_removed() {
    let cluster = cluster(1, 1).await;
    let client = cluster.client();
    send(&client, &["flaky", "panic"]).await;
    let worker = start(&client, "a").await;
    processed(&client, 2).await;
    send(&client, &["last"]).await;
    processed(&client, 3).await;
    let statistics = worker.statistics_handle();
    worker.close().await.unwrap();
    let last = statistics.get();
    assert_eq!((last.successes, last.transient_failures), (3, 2));
    assert!(last.committed_transactions >= 2 && last.state_keys == 0);

    let mut worker = start(&client, "a").await;
    send(&client, &["x"]).await;
    processed(&client, 4).await;
    send(&client, &["invalid"]).await;
    let error = soon(worker.wait()).await.unwrap_err().to_string();
    assert!(
        error.contains("in/0 at offset 4: no such wallet"),
        "{error}"
    );
    processed(&client, 4).await;
    assert_eq!(counts(&cluster).await["ada"], [1, 2, 3, 1]);
}

/// Counts the ticks of each partition.
struct Clock;

impl StatefulHandler for Clock {
    async fn handle(&self, _: Arc<Work>, _: &mut State) -> Result<Vec<OwnedRecord>, Failure> {
        Ok(Vec::new())
    }

    async fn tick(&self, tick: Tick, state: &mut State) -> Result<Vec<OwnedRecord>, Failure> {
        let count = state.json::<u64>("ticks")?.unwrap_or(0) + 1;
        state.set_json("ticks", &count)?;
        let output = OwnedRecord::new("out").key(tick.partition.to_string());
        Ok(vec![output.json(&count)?])
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ticks_of_idle_partitions_take_effect_once_through_rebalances() {
    let cluster = cluster(1, 3).await;
    let client = cluster.client();
    let start = async |id| {
        let config = TransformConfig {
            tick_interval: Duration::from_millis(1),
            // The ticks come although no commit is due, and need several transactions.
            commit_interval: Duration::MAX,
            commit_bytes: 1,
            ..config(id)
        };
        let worker = client.transform_with_state(config, Clock);
        worker.await.unwrap()
    };
    let steady = start("steady").await;
    for _ in 0..3 {
        let passing = start("passing").await;
        eventually(async || passing.statistics().committed_transactions >= 3).await;
        passing.close().await.unwrap();
        eventually(async || steady.statistics().state_keys == 3).await;
    }
    steady.close().await.unwrap();
    let counts = counts(&cluster).await;
    assert_eq!(counts.len(), 3);
    for counts in counts.into_values() {
        assert_eq!(counts, Vec::from_iter(1..=counts.len() as u64));
    }
}

#[tokio::test]
async fn handles_report_a_member_and_a_worker_of_a_queue_while_they_are_borrowed() {
    let cluster = cluster(1, 1).await;
    let client = cluster.client();
    send(&client, &["x", "invalid", "x"]).await;

    let mut member = client.group_consumer(GroupConfig::new("g", "in")).unwrap();
    let (_tracker, statistics) = (member.tracker(), member.statistics_handle());
    let reading = tokio::spawn(async move { while member.recv().await.is_some() {} });
    eventually(async || {
        let now = statistics.clone().get();
        now.returned_records == 3 && now.partitions[0].lag == Some(0)
    })
    .await;
    reading.abort();

    let handler = async |work: Arc<Work>| match work.record.text()? {
        "invalid" => Err(Failure::permanent("invalid")),
        _ => Ok(()),
    };
    let worker = client.worker(WorkerConfig::new("q", "in"), handler).await;
    let worker = worker.unwrap();
    let statistics = worker.statistics_handle();
    eventually(async || statistics.get().successes == 2).await;
    worker.close().await.unwrap();
    assert_eq!(statistics.get().permanent_failures, 1);
}
