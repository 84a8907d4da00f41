//! The circuit breaker of a worker: it pauses during an outage, but not because of single records
//! that always fail.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use quipu_client::{CircuitBreakerConfig, Failure, Handler, Work, WorkerConfig};
use tokio::time::{Instant, sleep};

use super::{HandledRecords, config, recording_handler, send, start, value, wait_until};
use crate::fake::{Broker, ProduceBehavior};

/// Sends records with different keys and numbered values.
async fn send_numbered(broker: &Arc<Broker>, prefix: &str, count: usize) {
    let values: Vec<_> = (0..count).map(|n| format!("{prefix}-{n}")).collect();
    let records: Vec<_> = values.iter().map(|v| (v.as_str(), v.as_str())).collect();
    send(broker, &records).await;
}

/// Returns a handler that always fails for values that start with `poison`, and for all values
/// during an outage. Also returns the list of processed values.
fn handler_with_outage(is_outage: &Arc<AtomicBool>) -> (impl Handler, HandledRecords) {
    let (processed, is_outage) = (HandledRecords::default(), Arc::clone(is_outage));
    let noted = Arc::clone(&processed);
    let handler = move |work: Arc<Work>| {
        let failed = value(&work).starts_with("poison") || is_outage.load(Ordering::Relaxed);
        if !failed {
            let note = (value(&work), work.attempt, Duration::ZERO);
            noted.lock().push(note);
        }
        async move {
            match failed {
                true => Err(Failure::transient("it cannot be parsed")),
                false => Ok(()),
            }
        }
    };
    (handler, processed)
}

#[tokio::test(start_paused = true)]
async fn outage_pauses_worker_without_dead_letters() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    send_numbered(&broker, "fine", 500).await;
    let is_outage = Arc::new(AtomicBool::new(true));
    let (handler, processed) = handler_with_outage(&is_outage);
    let worker = start(&broker, config(), handler).await;
    for minute in 0..20 {
        // New records arrive during the outage.
        send_numbered(&broker, &format!("later-{minute}"), 100).await;
        sleep(Duration::from_secs(60)).await;
    }
    assert_eq!(processed.lock().len(), 0);
    is_outage.store(false, Ordering::Relaxed);
    let back_at = Instant::now();
    wait_until("all", || processed.lock().len() == 2500).await;
    let behind = back_at.elapsed();
    assert!(behind < Duration::from_secs(70), "{behind:?}");
    worker.close().await.unwrap();
    assert!(broker.queue().dead.is_empty());
    let attempts = processed
        .lock()
        .iter()
        .map(|(_, attempt, _)| *attempt)
        .max();
    assert_eq!(
        attempts,
        Some(2),
        "each failing record was tried a limited number of times"
    );
}

#[tokio::test(start_paused = true)]
async fn poison_records_become_dead_letters_without_longer_pauses() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    send_numbered(&broker, "poison", 40).await;
    let (handler, processed) = handler_with_outage(&Arc::default());
    let config = WorkerConfig {
        retry_delays: vec![Duration::from_secs(1); 2],
        ..config()
    };
    let began = Instant::now();
    let worker = start(&broker, config, handler).await;
    let dead = || broker.queue().dead.len();
    wait_until("some dead letters", || dead() > 10).await;
    let sent_at = Instant::now();
    send_numbered(&broker, "fine", 1).await;
    wait_until("the healthy record", || processed.lock().len() == 1).await;
    assert!(sent_at.elapsed() < Duration::from_secs(2));
    wait_until("all dead letters", || dead() == 40).await;
    // The breaker allows one attempt per second, and failed retries must not extend its pause.
    assert!(
        began.elapsed() < Duration::from_secs(90),
        "{:?}",
        began.elapsed()
    );
    worker.close().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn records_behind_poison_records_wait_minutes_at_most() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    send_numbered(&broker, "poison", 400).await;
    send_numbered(&broker, "fine", 100).await;
    let (handler, processed) = handler_with_outage(&Arc::default());
    let began = Instant::now();
    let worker = start(&broker, config(), handler).await;
    wait_until("the healthy records", || processed.lock().len() == 100).await;
    assert!(
        began.elapsed() < Duration::from_secs(7 * 60),
        "{:?}",
        began.elapsed()
    );
    worker.close().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn pauses_and_probes_double_and_paused_worker_holds_no_records() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    send_numbered(&broker, "fine", 100).await;
    let outage = Arc::new(AtomicBool::new(true));
    let is_outage = Arc::clone(&outage);
    let seen = HandledRecords::default();
    let handler = recording_handler(&seen, move |_| match is_outage.load(Ordering::Relaxed) {
        true => Err(Failure::transient("the database is unavailable")),
        false => Ok(()),
    });
    let config = WorkerConfig {
        concurrency: 8,
        breaker: Some(CircuitBreakerConfig {
            failure_threshold: 5,
            pause: Duration::from_secs(10),
            max_pause: Duration::from_secs(40),
        }),
        ..config()
    };
    let worker = start(&broker, config, handler).await;
    sleep(Duration::from_secs(5)).await;
    // Other attempts are already running when the fifth one fails.
    let failed = seen.lock().len();
    assert!((5..5 + 8).contains(&failed), "{failed}");
    // 1, 2, 4 and 8 probes follow after 10, 20, 40 and 40 seconds.
    sleep(Duration::from_secs(115)).await;
    assert_eq!(seen.lock().len(), failed + 15);
    assert_eq!(broker.queue().locked(), 0);
    outage.store(false, Ordering::Relaxed);
    // Each record is processed once more, without further failures.
    wait_until("all records", || seen.lock().len() == failed + 15 + 100).await;
    sleep(Duration::from_secs(60)).await;
    assert_eq!(seen.lock().len(), failed + 15 + 100);
    assert_eq!(broker.queue().accepted, 100);
    worker.close().await.unwrap();
}
