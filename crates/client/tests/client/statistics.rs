//! Tests of the statistics of a producer against a fake broker.

use std::time::Duration;

use quipu_client::{ErrorReason, ProducerConfig, Record};

use crate::fake::{Broker, ProduceBehavior, TOPIC};

#[tokio::test(start_paused = true)]
async fn producer_counts_each_record_once_and_each_retry() {
    let delay = Duration::from_millis(300);
    let broker = Broker::start(1, move |n| match n {
        0 => ProduceBehavior::Delayed(delay),
        1 => ProduceBehavior::DisconnectAfterAppend,
        2 => ProduceBehavior::Refused(ErrorReason::NotLeader, true),
        3 => ProduceBehavior::Normal,
        _ => ProduceBehavior::Refused(ErrorReason::TopicForbidden, false),
    });
    let config = ProducerConfig::default();
    let producer = broker.client().producer(config).await.unwrap();
    let send_batch = async || {
        for _ in 0..3 {
            let record = Record::new(TOPIC).value([7; 100]);
            drop(producer.enqueue(record).await.unwrap());
        }
        assert!(producer.statistics().buffered_bytes >= 300);
        (producer.flush().await.is_ok(), producer.statistics())
    };

    let (is_stored, first) = send_batch().await;
    assert!(is_stored && first.sent_bytes > 300);
    assert!((delay..2 * delay).contains(&first.total_latency));
    assert!(send_batch().await.0);
    let (is_stored, last) = send_batch().await;
    assert!(!is_stored);
    assert_eq!((last.acknowledged_records, last.failed_records), (6, 3));
    assert_eq!((last.acknowledged_batches, last.retries), (2, 2));
    assert!(last.sent_bytes > 5 * 300, "each attempt counts");
    assert_eq!(last.buffered_bytes, 0);
}
