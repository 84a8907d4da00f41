//! Tests of the first calls of a client while its broker restarts, is down, or does not respond.

use std::{sync::Arc, time::Duration};

use quipu_client::{
    Assignment, Client, ClientConfig, ConsumerConfig, EndOffset, ErrorKind, ErrorReason,
    GroupConfig, ProducerConfig, Record, Result, StartOffset,
};
use tokio::time::{Instant, sleep};

use crate::fake::{Broker, ProduceBehavior, TOPIC};

const SECOND: Duration = Duration::from_secs(1);

/// Makes the first calls of an application. Each uses a new client without cached metadata.
async fn first_calls(broker: &Arc<Broker>, between: impl Fn()) -> Result<()> {
    between();
    let producer = broker.client().producer(ProducerConfig::default()).await?;
    between();
    producer.send(Record::new(TOPIC).value("v")).await?;

    between();
    let mut consumer = broker.client().consumer(ConsumerConfig::default());
    let all = Assignment::new(TOPIC, 0, StartOffset::Earliest).until(EndOffset::Latest);
    consumer.assign([all]).await?;
    assert!(consumer.recv().await.unwrap().is_ok());

    between();
    let mut member = broker
        .client()
        .group_consumer(GroupConfig::new("g", TOPIC))?;
    let tracker = member.tracker();
    tracker.finish(&member.recv().await.unwrap().unwrap());
    member.close().await?;

    between();
    broker.client().admin().list_group_offsets("g").await?;
    between();
    broker.client().admin().describe_topic(TOPIC).await?;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn first_calls_are_repeated_when_their_connection_breaks() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    let calls = first_calls(&broker, || broker.break_lookups(3));
    calls.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn first_calls_wait_for_a_broker_that_restarts() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    let restart = || {
        broker.set_down(true);
        let broker = Arc::clone(&broker);
        tokio::spawn(async move {
            sleep(10 * SECOND).await;
            broker.set_down(false);
        });
    };
    first_calls(&broker, restart).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn first_call_times_out_with_cause() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    let config = ProducerConfig {
        delivery_timeout: 5 * SECOND,
        ..ProducerConfig::default()
    };
    broker.set_down(true);
    let began = Instant::now();
    let error = broker.client().producer(config.clone()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unreachable);
    assert!(error.to_string().contains("refused"), "{error}");
    assert!(began.elapsed() <= 5 * SECOND, "{:?}", began.elapsed());
    broker.set_down(false);

    let producer = broker.client().producer(config.clone()).await.unwrap();
    broker.stop_responding();
    for error in [
        producer
            .send(Record::new(TOPIC).value("v"))
            .await
            .unwrap_err(),
        broker.client().producer(config).await.unwrap_err(),
    ] {
        assert_eq!(error.kind(), ErrorKind::TimedOut);
        assert!(error.to_string().contains("5.0s"), "{error}");
    }
    assert!(began.elapsed() <= 16 * SECOND, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn address_without_broker_fails_soon() {
    let began = Instant::now();
    let error = Client::connect("127.0.0.1:1").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unreachable);
    assert!(error.to_string().contains("127.0.0.1:1"), "{error}");
    assert!(began.elapsed() < 5 * SECOND, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn coordinator_lookup_is_repeated_while_the_coordinator_moves() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    broker.set_leader("", 1);
    let elected = Arc::clone(&broker);
    tokio::spawn(async move {
        sleep(3 * SECOND).await;
        elected.set_leader("fake:9093", 2);
    });
    let admin = broker.client().admin();
    admin.list_group_offsets("g").await.unwrap();

    // If no leader is elected, the cause is reported long before the request times out.
    broker.set_leader("", 3);
    let began = Instant::now();
    let error = admin.list_group_offsets("g").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Broker(ErrorReason::QuorumLost));
    assert!(began.elapsed() <= 6 * SECOND, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn short_timeout_reports_the_lost_quorum_instead_of_a_dead_broker() {
    let survivor = Broker::start(1, |_| ProduceBehavior::Normal);
    survivor.set_leader("", 1);
    *survivor.quorum_wait.lock() = Duration::from_millis(2100);
    let dead = survivor.add_broker("dead:9093", |_| ProduceBehavior::Normal);
    dead.set_down(true);
    let mut config = ClientConfig::new("dead:9093,fake:9093");
    config.request_timeout = 5 * SECOND;
    let admin = Broker::client_for_with([&dead, &survivor], config).admin();
    let error = admin.list_group_offsets("g").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Broker(ErrorReason::QuorumLost));
}
