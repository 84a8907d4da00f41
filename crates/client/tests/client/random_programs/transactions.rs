//! Programs that commit, abort, drop and cancel transactions, and are fenced by their successors.

use quipu_client::{
    Decision, TimestampMs, TransactionError, TransactionalProducer, TransactionalProducerConfig,
};

use super::{sending::behavior, *};

/// What a program knows of a transaction. Its records have its index as their timestamp.
#[derive(Debug)]
struct Attempt {
    records: usize,
    /// `None` while the outcome is unknown.
    decision: Option<Decision>,
}

#[test]
fn transaction_is_whole_and_ends_as_reported() {
    for_each_seed(0..12, async |mut dice| {
        let mut script = dice.fork();
        let broker = Broker::start(PARTITIONS as usize, move |_| behavior(&mut script));
        let program = run(&broker, dice.fork());
        let attempts = with_coordinator_faults(&broker, dice, program).await;
        broker.append_late_requests();
        let mut visible = vec![0; attempts.len()];
        for record in broker.committed_records(TOPIC) {
            visible[record.timestamp.get() as usize] += 1;
        }
        for (attempt, count) in attempts.iter().zip(visible) {
            let is_right = match attempt.decision {
                Some(Decision::Commit) => count == attempt.records,
                Some(Decision::Abort) => count == 0,
                None => count == 0 || count == attempt.records,
            };
            assert!(is_right, "{count} records of {attempt:?} are visible");
        }
    });
}

async fn run(broker: &Arc<Broker>, mut dice: Dice) -> Vec<Attempt> {
    let (client, mut attempts, mut producers) = (broker.client(), Vec::new(), Vec::new());
    for _ in 0..25 {
        if producers.is_empty() || dice.one_in(8) {
            let starting = client.transactional_producer("id", config(&mut dice));
            producers.extend(within(CALL_TIMEOUT, starting).await.ok());
        }
        // Sometimes, a predecessor tries to continue.
        if let Some(producer) = producers.iter_mut().nth_back(dice.one_in(8).into()) {
            transact(producer, &mut attempts, &mut dice).await;
        }
        sleep(dice.millis(&[0, 0, 500])).await;
    }
    attempts
}

fn config(dice: &mut Dice) -> TransactionalProducerConfig {
    TransactionalProducerConfig {
        producer: ProducerConfig {
            linger: dice.millis(&[0, 1000]),
            batch_bytes: dice.pick(&[1024, 1 << 20]),
            max_in_flight: dice.pick(&[1, 5]),
            request_timeout: dice.millis(&[500, 1500]),
            ..ProducerConfig::default()
        },
        transaction_timeout: dice.millis(&[3000, 60_000]),
    }
}

async fn transact(
    producer: &mut TransactionalProducer,
    attempts: &mut Vec<Attempt>,
    dice: &mut Dice,
) {
    let Ok(transaction) = within(CALL_TIMEOUT, producer.begin()).await else {
        return;
    };
    let records = dice.pick(&[0, 1, 4, 12]);
    for _ in 0..records {
        let size = if dice.one_in(60) { 3000 } else { 300 };
        let record = Record::new(TOPIC)
            .partition(dice.below(PARTITIONS))
            .value(vec![b'x'; size])
            .timestamp(TimestampMs::new(attempts.len() as i64));
        // The program ignores each failure, so the commit must notice it.
        match dice.one_in(6) {
            true => drop(within(CALL_TIMEOUT, transaction.send(record)).await),
            false => drop(within(CALL_TIMEOUT, transaction.enqueue(record)).await),
        }
    }
    let patience = dice.millis(&[0, 20, 1 << 30, 1 << 30]);
    let mut decision = Some(Decision::Abort);
    match dice.below(8) {
        0 => drop(transaction),
        1 => drop(timeout(patience, within(CALL_TIMEOUT, transaction.abort())).await),
        _ => match timeout(patience, within(CALL_TIMEOUT, transaction.commit())).await {
            Ok(Ok(())) => decision = Some(Decision::Commit),
            Ok(Err(TransactionError::Aborted(_) | TransactionError::Fenced(_))) => {}
            Ok(Err(TransactionError::Unknown(_))) | Err(_) => decision = None,
        },
    }
    if decision.is_none() && dice.one_in(2) {
        decision = match within(CALL_TIMEOUT, producer.resolve()).await {
            Ok(decision) => Some(decision),
            Err(TransactionError::Unknown(_)) => None,
            Err(_) => Some(Decision::Abort),
        };
    }
    attempts.push(Attempt { records, decision });
}
