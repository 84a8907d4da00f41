//! Tests how a program learns that it waits in vain.

use std::time::Duration;

use futures::FutureExt;
use quipu_client::{
    Assignment, ConnectionEvent, ConsumerConfig, EndOffset, ErrorKind, Offset, StartOffset,
};
use tokio::{
    runtime::Builder,
    time::{Instant, timeout},
};

use crate::{
    commits::{filled_broker, idle, member},
    fake::{Broker, ProduceBehavior, TOPIC},
    producer::capture_logs,
};

#[tokio::test(start_paused = true)]
async fn bounded_read_fails_after_its_timeout() {
    let faults = [
        (Broker::crash as fn(&Broker), 30),
        (Broker::stop_responding, 60),
    ];
    for (fault, seconds) in faults {
        let broker = filled_broker(1).await;
        let mut consumer = broker.client().consumer(ConsumerConfig::default());
        let all = Assignment::new(TOPIC, 0, StartOffset::Earliest).until(EndOffset::Latest);
        consumer.assign([all]).await.unwrap();
        fault(&broker);
        let began = Instant::now();
        let ended = timeout(Duration::from_secs(2 * seconds), consumer.recv()).await;
        let error = ended.unwrap().unwrap().unwrap_err();
        assert!(began.elapsed().as_secs() >= 30);
        assert_eq!(error.kind(), ErrorKind::TimedOut);
        assert!(error.to_string().contains("t/0"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn following_read_warns_and_reports_its_connection() {
    let ((log, _guard), broker) = (capture_logs(), filled_broker(3).await);
    let client = broker.client();
    let mut events = client.connection_events();
    let mut consumer = client.consumer(ConsumerConfig::default());
    let all = (0..3).map(|it| Assignment::new(TOPIC, it, StartOffset::Latest));
    consumer.assign(all).await.unwrap();
    let mut wait = async || {
        timeout(Duration::from_secs(50), consumer.recv())
            .await
            .unwrap_err()
    };
    wait().await;
    broker.crash();
    wait().await;
    broker.set_down(false);
    wait().await;
    assert_eq!(
        String::from_utf8_lossy(&log.lock()).matches("WARN").count(),
        2
    );
    let mut next = || events.recv().now_or_never().flatten();
    assert!(
        matches!(next(), Some(ConnectionEvent::Lost { address, .. }) if address == "fake:9093")
    );
    assert!(matches!(next(), Some(ConnectionEvent::Restored { .. })));
    assert!(next().is_none());
}

#[tokio::test(start_paused = true)]
async fn member_that_cannot_join_warns() {
    let ((log, _guard), broker) = (capture_logs(), filled_broker(1).await);
    broker.crash();
    idle(&mut member(&broker, |_| {})).await;
    assert!(String::from_utf8_lossy(&log.lock()).contains("cannot be joined"));
}

#[tokio::test(start_paused = true)]
async fn offset_for_an_unidentified_topic_warns() {
    let ((log, _guard), broker) = (capture_logs(), filled_broker(1).await);
    broker.crash();
    let mut consumer = broker.client().consumer(ConsumerConfig::default());
    let middle = Assignment::new(TOPIC, 0, StartOffset::Offset(Offset::new(2)));
    consumer.assign([middle]).await.unwrap();
    assert!(String::from_utf8_lossy(&log.lock()).contains("has identified the topic"));
    broker.set_down(false);
    assert_eq!(consumer.recv().await.unwrap().unwrap().offset.get(), 2);
}

#[test]
fn client_outlives_its_runtime() {
    let server = Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let broker = server.block_on(async { Broker::start(1, |_| ProduceBehavior::Normal) });
    let admin = broker.client().admin();
    for _ in 0..2 {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(admin.describe_topic(TOPIC)).unwrap();
    }
}
