//! Tests the lag, the dead letters, the history, the events and the metrics of real brokers.

use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail};
use futures::{StreamExt, TryStreamExt, stream};
use quipu_client::{
    Client, GroupConfig, GroupOffset, NewTopic, Offset, ProducerConfig, Record, StartOffset,
    TransactionalProducerConfig,
    monitor::{GroupKind, GroupStatistics, HistoryQuery, Series, Statistics, StatisticsQuery},
};
use quipu_model::TimestampMs;
use quipu_tests::{Broker, Cluster, Launch, scratch};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

const HOUR_SECONDS: f64 = 3600.0;
/// The maximum waiting time. It allows for a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

async fn start() -> Result<(Broker, Client, TempDir)> {
    let directory = scratch()?;
    let broker = Launch::dev(&directory.path().join("data")).start()?;
    let client = crate::patient::connect(broker.grpc()).await?;
    Ok((broker, client, directory))
}

fn run(broker: &Broker, line: &str, input: &str) -> Result<String> {
    let words: Vec<_> = line.split_whitespace().collect();
    broker.client_ok(&words, input.as_bytes())
}

/// Repeats `check` until it returns a value.
async fn eventually<T>(what: &str, mut check: impl AsyncFnMut() -> Option<T>) -> Result<T> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while Instant::now() < deadline {
        if let Some(value) = check().await {
            return Ok(value);
        }
        sleep(Duration::from_millis(100)).await;
    }
    bail!("timed out while waiting for {what}")
}

async fn statistics(client: &Client, group: &str) -> Option<Statistics> {
    let query = StatisticsQuery {
        group: group.to_owned(),
        ..StatisticsQuery::default()
    };
    client.monitor().statistics(&query).await.ok()
}

/// Waits until the figures of a group meet a condition.
pub(crate) async fn group_with(
    client: &Client,
    group: &str,
    condition: impl Fn(&GroupStatistics) -> bool,
) -> Result<GroupStatistics> {
    eventually(group, async || {
        let mut groups = statistics(client, group).await?.groups.into_iter();
        groups.find(&condition)
    })
    .await
}

/// Returns the lag in records and in whole hours.
fn lag(group: &GroupStatistics) -> (u64, u64) {
    (group.lag, (group.lag_seconds / HOUR_SECONDS) as u64)
}

/// Creates the topic `orders` with a retention of ten hours. Its records are 3, 2 and 1 hours old.
async fn create_orders(client: &Client) -> Result<()> {
    let topic = NewTopic::new("orders").partitions(1);
    let topic = topic.config("retention.ms", 10 * 3_600_000);
    client.admin().create_topic(topic).await?;
    let producer = client.producer(ProducerConfig::default()).await?;
    let now_ms = SystemTime::UNIX_EPOCH.elapsed()?.as_millis() as i64;
    for hours in [3, 2, 1] {
        let timestamp = TimestampMs::new(now_ms - hours * 3_600_000);
        let record = Record::new("orders").value("order").timestamp(timestamp);
        producer.send(record).await?;
    }
    Ok(producer.close().await?)
}

async fn commit(client: &Client, group: &str, topic: &str, offset: u64) -> Result<()> {
    let offsets = [GroupOffset::new(topic, 0, Offset::new(offset))];
    Ok(client.admin().alter_group_offsets(group, &offsets).await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn lag_in_seconds_is_the_age_of_the_first_unread_record() -> Result<()> {
    let (broker, client, _directory) = start().await?;
    create_orders(&client).await?;
    commit(&client, "billing", "orders", 0).await?;
    let group = group_with(&client, "billing", |it| lag(it) == (3, 3)).await?;
    assert!((0.3..0.4).contains(&group.retention_ratio), "{group:?}");
    assert_eq!(group.partitions[0].high_watermark, 3);
    for (command, expected) in [
        ("top --once", "billing  orders  3    3.0h"),
        ("group describe billing", "3    3.0h"),
    ] {
        let shows_age = async || {
            run(&broker, command, "")
                .ok()?
                .contains(expected)
                .then_some(())
        };
        eventually(command, shows_age).await?;
    }

    commit(&client, "billing", "orders", 1).await?;
    group_with(&client, "billing", |it| lag(it) == (2, 2)).await?;
    run(
        &broker,
        "topic delete-records orders --partition 0 --before 2 --yes",
        "",
    )?;
    group_with(&client, "billing", |it| lag(it) == (1, 1)).await?;
    for (name, expected) in [
        ("quipu_messages_published_total", 3.0),
        ("quipu_messages_consumed_total", 1.0),
        ("quipu_messages_lost_total", 1.0),
        ("quipu_message_end_to_end_seconds_count", 1.0),
        ("quipu_queue_length", 1.0),
    ] {
        assert_eq!(broker.metric(name)?, expected, "{name}");
    }

    run(&broker, "queue create orders --group shipping", "")?;
    let queue = group_with(&client, "shipping", |it| lag(it) == (1, 1)).await?;
    assert!(queue.queue && queue.retention_ratio == 0.0, "{queue:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn markers_and_aborted_records_are_no_lag() -> Result<()> {
    let (_broker, client, _directory) = start().await?;
    create_orders(&client).await?;
    let config = TransactionalProducerConfig::default();
    let mut producer = client.transactional_producer("id", config).await?;
    let transaction = producer.begin().await?;
    transaction.send(Record::new("orders").value("x")).await?;
    commit(&client, "billing", "orders", 3).await?;
    group_with(&client, "billing", |it| it.lag == 1).await?;
    transaction.abort().await?;
    let group = group_with(&client, "billing", |it| it.lag == 0).await?;
    assert_eq!((group.lag_seconds, group.retention_ratio), (0.0, 0.0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn queues_that_share_a_dead_letter_topic_count_their_own_letters() -> Result<()> {
    let (broker, client, _directory) = start().await?;
    for (queue, count) in [("a", 3), ("b", 2)] {
        let create = format!("queue create {queue} --dead-letter-topic failed");
        run(&broker, &create, "")?;
        run(
            &broker,
            &format!("queue send {queue}"),
            &"job\n".repeat(count),
        )?;
        let reject = format!("queue receive {queue} --count {count} --wait 120 --action reject");
        run(&broker, &reject, "")?;
        group_with(&client, queue, |it| it.dead_letters == count as u64).await?;
    }
    run(&broker, "dlq redrive a --partition 0 --from 1", "")?;
    group_with(&client, "a", |it| (it.dead_letters, it.lag) == (1, 2)).await?;
    let all = eventually("all groups", async || statistics(&client, "").await);
    let groups = all.await?.groups;
    let letters: Vec<_> = groups
        .iter()
        .map(|it| (&*it.group, it.dead_letters))
        .collect();
    assert_eq!(letters, [("a", 1), ("b", 2)]);
    assert_eq!(broker.metric("quipu_dlq_length")?, 3.0);

    run(&broker, "queue delete b --yes", "")?;
    assert!(!broker.get("/metrics", None)?.contains("group=\"b\""));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn coordinator_asks_the_leader_without_waking_partitions() -> Result<()> {
    let directory = scratch()?;
    let mut cluster = Cluster::start(directory.path().to_owned())?;
    cluster.client_ok(&["cluster", "status", "--wait", "120"], b"")?;
    let addresses: Vec<_> = cluster.addresses().values().cloned().collect();
    let client = Client::connect(addresses.join(",").as_str()).await?;
    create_orders(&client).await?;
    // These groups have several coordinators, and only one node leads the partition.
    let groups = ["g", "orders", "ä", "a", "b", "c"];
    for group in groups {
        commit(&client, group, "orders", 1).await?;
    }
    // One node can win the first election of each partition.
    let coordinators = eventually("several coordinators", async || {
        let mut ids = Vec::new();
        for group in groups {
            let described = client.admin().describe_group(group).await.ok()?;
            ids.push(described.coordinator?.id);
        }
        ids.iter().any(|id| *id != ids[0]).then_some(ids)
    })
    .await?;
    for group in groups {
        group_with(&client, group, |it| lag(it) == (2, 2)).await?;
    }
    cluster.client_ok(&["queue", "create", "orders", "--group", "shipping"], b"")?;
    let reject = "queue receive orders --group shipping --count 1 --wait 120 --action reject";
    cluster.client_ok(&reject.split(' ').collect::<Vec<_>>(), b"")?;
    group_with(&client, "shipping", |it| {
        (it.lag, it.dead_letters) == (2, 1)
    })
    .await?;

    // Each scrape measures the lag. If that woke a replica, it would never quiesce.
    eventually("quiescence", async || {
        let is_quiesced = |node| {
            let broker = cluster.node(node).ok()?;
            Some(
                broker.metric("quipu_replicas_quiesced").ok()?
                    == broker.metric("quipu_replicas").ok()?,
            )
        };
        ([1, 2, 3].map(is_quiesced) == [Some(true); 3]).then_some(())
    })
    .await?;

    cluster.take(coordinators[0])?.kill()?;
    eventually("the figures of the other nodes", async || {
        let all = statistics(&client, "").await?;
        let complete = all
            .groups
            .iter()
            .filter(|it| !it.queue && lag(it) == (2, 2));
        (all.missing_nodes == [coordinators[0]] && complete.count() == groups.len()).then_some(())
    })
    .await?;
    let events = eventually("an event", async || {
        let events = client.monitor().events(None).await.ok()?;
        (!events.is_empty()).then_some(events)
    });
    assert!(events.await?.iter().all(|it| it.node_id != coordinators[0]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_and_a_consumer_group_with_one_name_have_their_own_figures() -> Result<()> {
    let (broker, client, _directory) = start().await?;
    run(&broker, "queue create jobs", "")?;
    run(&broker, "produce jobs", &"job\n".repeat(30))?;
    commit(&client, "jobs", "jobs", 20).await?;
    eventually("both lags", async || {
        let report = client
            .monitor()
            .report(&StatisticsQuery::default())
            .await
            .ok()?;
        let lags = report.groups.iter().map(|it| (it.kind, it.figures.lag));
        lags.eq([(GroupKind::Consumers, 10), (GroupKind::Queue, 30)])
            .then_some(())
    })
    .await?;
    eventually("both series", async || {
        let metrics = broker.get("/metrics", None).ok()?;
        let lines = [
            r#"quipu_queue_length{topic="jobs",group="jobs"} 30"#,
            r#"quipu_queue_length{topic="jobs",group="jobs",kind="consumers"} 10"#,
        ];
        lines.iter().all(|it| metrics.contains(it)).then_some(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn lag_without_a_leader_is_marked_and_never_zero() -> Result<()> {
    let directory = scratch()?;
    let mut cluster = Cluster::start(directory.path().to_owned())?;
    cluster.client_ok(&["cluster", "status", "--wait", "120"], b"")?;
    let addresses: Vec<_> = cluster.addresses().values().cloned().collect();
    let client = Client::connect(addresses.join(",").as_str()).await?;
    let topic = NewTopic::new("t").partitions(1).replication_factor(1);
    client.admin().create_topic(topic).await?;
    commit(&client, "g", "t", 0).await?;
    let leader = client.admin().describe_topic("t").await?.partitions[0].replicas[0];
    cluster.take(leader)?.kill()?;
    let metrics = eventually("the mark in the metrics", async || {
        let mark = r#"quipu_queue_unmeasured_partitions{topic="t",group="g"} 1"#;
        let mut all = (1..=3).filter_map(|it| cluster.node(it).ok()?.get("/metrics", None).ok());
        all.find(|it| it.contains(mark))
    });
    assert!(!metrics.await?.contains("quipu_queue_length{"));
    let survivor = cluster.node(leader % 3 + 1)?;
    for list in ["group list", "top --once"] {
        eventually(list, async || run(survivor, list, "").ok()?.find(">=0")).await?;
    }
    let plain = eventually("the statistics", async || statistics(&client, "g").await);
    assert!(plain.await?.groups.is_empty());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn history_records_nodes_topics_and_groups() -> Result<()> {
    let (_broker, client, _directory) = start().await?;
    create_orders(&client).await?;
    commit(&client, "billing", "orders", 1).await?;
    for (series, topic, group, minimum) in [
        (Series::Lag, "", "billing", 2.0),
        (Series::LagSeconds, "orders", "billing", 7200.0),
        (Series::SizeBytes, "orders", "", 200.0),
        (Series::MemoryBytes, "", "", 1e6),
    ] {
        let query = HistoryQuery {
            series: vec![series.into()],
            topic: topic.to_owned(),
            group: group.to_owned(),
            ..HistoryQuery::default()
        };
        let history = eventually(series.as_str_name(), async || {
            let history = client.monitor().history(None, &query).await.ok()?;
            (history.columns[0][359] >= minimum).then_some(history)
        })
        .await?;
        assert_eq!(
            (history.interval_ms, history.start_ms % 10_000),
            (10_000, 0)
        );
        assert!(history.columns[0][0].is_nan() && !history.incomplete);
        if !group.is_empty() {
            let monitor = client.monitor();
            let of_group = monitor.group_history(GroupKind::Consumers, &query).await?;
            let of_namesake = monitor.group_history(GroupKind::Queue, &query).await?;
            assert!(of_group.columns[0].iter().any(|it| *it >= minimum));
            assert!(of_namesake.columns[0].iter().all(|it| it.is_nan()));
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn series_grow_with_topics_and_groups_but_not_with_partitions() -> Result<()> {
    const TOPICS: usize = 100;
    let (broker, client, _directory) = start().await?;
    let count_series = || -> Result<usize> {
        let metrics = broker.get("/metrics", None)?;
        assert!(!metrics.contains("partition=\""));
        let labelled = metrics.lines().filter(|line| line.contains("topic=\""));
        Ok(labelled.count())
    };
    let create = async |number| {
        let topic = format!("topic-{number}");
        let new = NewTopic::new(&topic).partitions(5);
        client.admin().create_topic(new).await?;
        commit(&client, &format!("group \"{number}\""), &topic, 0).await
    };
    let creating = stream::iter(0..TOPICS).map(create).buffer_unordered(16);
    creating.try_collect::<()>().await?;
    // A topic has four series, and a consumer group has five for each of its topics.
    let has_series = async |count| {
        let has_count = async || (count_series().ok()? == count).then_some(());
        eventually("the series", has_count).await
    };
    has_series(9 * TOPICS).await?;
    let metrics = broker.get("/metrics", None)?;
    assert!(metrics.contains(r#"quipu_queue_length{topic="topic-7",group="group \"7\""} 0"#));
    assert!(
        metrics
            .lines()
            .filter(|line| !line.starts_with('#'))
            .count()
            < 9 * TOPICS + 400
    );

    client.admin().delete_topic("topic-0").await?;
    client.admin().delete_group("group \"1\"").await?;
    has_series(9 * TOPICS - 9 - 5).await
}

#[tokio::test(flavor = "multi_thread")]
async fn lag_counts_assigned_partitions_without_a_commit() -> Result<()> {
    let (broker, client, _directory) = start().await?;
    run(&broker, "topic create orders --partitions 1", "")?;
    run(&broker, "produce orders", "a\nb\nc\nd\ne\n")?;
    let mut member = client.group_consumer(GroupConfig {
        start: StartOffset::Offset(Offset::new(2)),
        ..GroupConfig::new("billing", "orders")
    })?;
    let _tracker = member.tracker();
    member.next_batch().await.context("no records")??;
    group_with(&client, "billing", |group| group.lag == 3).await?;
    let described = run(&broker, "group describe billing --json", "")?;
    assert!(described.contains(r#""lag":3"#), "{described}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn groups_with_one_client_id_have_their_own_lag_without_a_commit() -> Result<()> {
    let (broker, client, _directory) = start().await?;
    run(&broker, "topic create orders --partitions 1", "")?;
    run(&broker, "produce orders", "a\nb\nc\nd\ne\n")?;
    let mut members = Vec::new();
    for (group, offset) in [("first", 1), ("second", 4)] {
        let mut member = client.group_consumer(GroupConfig {
            start: StartOffset::Offset(Offset::new(offset)),
            ..GroupConfig::new(group, "orders")
        })?;
        let _tracker = member.tracker();
        member.next_batch().await.context("no records")??;
        members.push(member);
        // A leader tells only those starts apart that have a second between them.
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    }
    group_with(&client, "first", |group| group.lag == 4).await?;
    group_with(&client, "second", |group| group.lag == 1).await?;
    Ok(())
}
