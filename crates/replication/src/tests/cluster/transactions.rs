//! Tests of the registrations, batches and markers of transactions.

use std::{future::ready, pin::pin};

use futures::{FutureExt, poll};
use quipu_model::{
    Decision::{self, Abort, Commit},
    Offset, ProducerEpoch, ProducerId, ProducerIdentity, RecordBatch, Sequence, TransactionNumber,
    batch::Marker,
};
use tokio::sync::oneshot;

use super::Cluster;
use crate::{
    Acks, AppendError, Partition,
    tests::{NOW, TEST_TIMEOUT, at, batch, plain_batch},
};

const PRODUCER: ProducerId = ProducerId::new(5);

/// The error of a coordinator that refuses a registration.
#[derive(Debug, PartialEq, Eq)]
struct Refused;

/// Returns a transactional batch of one record.
fn record(epoch: i16, sequence: i32) -> RecordBatch {
    let mut builder = batch(1);
    builder.set_producer(PRODUCER, ProducerEpoch::new(epoch), Sequence::new(sequence));
    builder.set_transactional();
    builder.build().unwrap()
}

/// Appends a batch and returns its offset. `answer` is the coordinator's transaction number.
async fn append(
    partition: &Partition,
    batch: RecordBatch,
    answer: impl Future<Output = Option<u64>> + Send + 'static,
) -> Result<Result<u64, Refused>, AppendError> {
    let register = answer.map(|number| number.map(TransactionNumber::new).ok_or(Refused));
    let appended = partition
        .append_transactional(batch, TEST_TIMEOUT, register)
        .await?;
    Ok(appended.map(|appended| appended.base_offset.unwrap().get()))
}

impl Cluster {
    /// Repeats an operation at the current leader while its error is retryable.
    async fn retry<T>(
        &self,
        operation: impl AsyncFn(&Partition) -> Result<T, AppendError>,
    ) -> Result<T, AppendError> {
        loop {
            match operation(self.leader().await.1).await {
                Err(error) if error.is_retryable() => {
                    tokio::time::sleep(std::time::Duration::from_millis(10)).await
                }
                result => return result,
            }
        }
    }

    async fn send(
        &self,
        batch: RecordBatch,
        answer: Option<u64>,
    ) -> Result<Result<u64, Refused>, AppendError> {
        self.retry(async |leader| append(leader, batch.clone(), ready(answer)).await)
            .await
    }

    async fn end(&self, epoch: i16, number: u64, decision: Decision) {
        let marker = Marker {
            producer: ProducerIdentity {
                id: PRODUCER,
                epoch: ProducerEpoch::new(epoch),
            },
            number: TransactionNumber::new(number),
            decision,
        };
        let writing =
            self.retry(async |leader| leader.write_marker(marker, NOW, TEST_TIMEOUT).await);
        writing.await.unwrap();
    }

    /// Returns the first offset of the open transaction and the end of the leader's log.
    async fn open_since_and_end(&self) -> (Option<Offset>, u64) {
        let (_, leader) = self.leader().await;
        let open = leader.open_transactions().pop();
        (
            open.and_then(|(_, entry)| entry.open_since),
            leader.end_offset().get(),
        )
    }
}

#[tokio::test(start_paused = true)]
async fn only_first_batch_of_each_transaction_needs_a_registration() {
    let cluster = Cluster::with_voters(&[1]).await;
    assert_eq!(
        cluster.send(record(0, 0), None).await.unwrap(),
        Err(Refused)
    );
    assert_eq!(cluster.open_since_and_end().await, (None, 0));
    assert_eq!(cluster.send(record(0, 0), Some(1)).await.unwrap(), Ok(0));
    assert_eq!(cluster.send(record(0, 1), None).await.unwrap(), Ok(1));
    cluster.end(0, 1, Commit).await;
    // A duplicate opens no transaction.
    assert_eq!(cluster.send(record(0, 1), None).await.unwrap(), Ok(1));
    assert_eq!(
        cluster.send(record(0, 2), None).await.unwrap(),
        Err(Refused)
    );
    assert_eq!(cluster.send(record(0, 2), Some(2)).await.unwrap(), Ok(3));
    assert_eq!(cluster.open_since_and_end().await, (at(3), 4));
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn marker_voids_the_registration_that_it_overtakes() {
    let cluster = Cluster::with_voters(&[1]).await;
    let leader = cluster.leader().await.1.clone();
    let (answer, answered) = oneshot::channel();
    let mut waiting = pin!(append(&leader, record(0, 0), answered.map(Result::ok)));
    assert!(poll!(&mut waiting).is_pending());
    cluster.end(0, 1, Abort).await;
    answer.send(1).unwrap();
    assert!(matches!(
        waiting.await,
        Err(AppendError::NotInTransaction { .. })
    ));
    assert_eq!(cluster.open_since_and_end().await, (None, 1));
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn only_batches_of_the_same_producer_wait_behind_a_registration() {
    let cluster = Cluster::with_voters(&[1]).await;
    let leader = cluster.leader().await.1.clone();
    let (answer, answered) = oneshot::channel();
    let mut waiting = vec![append(&leader, record(0, 0), answered.map(Result::ok)).boxed()];
    waiting
        .extend((1..4).map(|sequence| append(&leader, record(0, sequence), ready(None)).boxed()));
    for batch in &mut waiting {
        assert!(poll!(batch).is_pending());
    }
    let other = leader.append(plain_batch(1), Acks::All, TEST_TIMEOUT).await;
    assert_eq!(other.unwrap().base_offset, at(0));
    answer.send(1).unwrap();
    for offset in [4, 3, 2, 1] {
        assert_eq!(waiting.pop().unwrap().await.unwrap(), Ok(offset));
    }
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn marker_with_higher_epoch_fences_and_restarts_sequences() {
    let cluster = Cluster::with_voters(&[1]).await;
    assert_eq!(cluster.send(record(0, 0), Some(1)).await.unwrap(), Ok(0));
    cluster.end(1, 1, Commit).await;
    let late = cluster.send(record(0, 1), Some(2)).await;
    assert!(matches!(late, Err(AppendError::Fenced { .. })));
    let overtaking = append(cluster.leader().await.1, record(1, 1), ready(Some(2))).await;
    assert!(matches!(
        overtaking,
        Err(AppendError::EarlierBatchMissing { .. })
    ));
    assert_eq!(cluster.send(record(1, 0), Some(2)).await.unwrap(), Ok(2));
    assert_eq!(cluster.send(record(1, 1), None).await.unwrap(), Ok(3));
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn new_leader_recognizes_late_markers_and_registrations() {
    let cluster = Cluster::start().await;
    assert_eq!(cluster.send(record(0, 0), Some(1)).await.unwrap(), Ok(0));
    tokio::join!(cluster.end(0, 1, Abort), cluster.end(0, 1, Abort));
    assert_eq!(cluster.send(record(0, 1), Some(2)).await.unwrap(), Ok(2));
    cluster.cut_off(cluster.leader().await.0);

    cluster.end(0, 1, Abort).await;
    assert_eq!(cluster.open_since_and_end().await, (at(2), 3));
    assert_eq!(cluster.send(record(0, 2), None).await.unwrap(), Ok(3));
    cluster.end(0, 2, Commit).await;
    cluster.end(0, 2, Commit).await;
    let void = cluster.send(record(0, 3), Some(2)).await;
    assert!(matches!(void, Err(AppendError::NotInTransaction { .. })));
    assert_eq!(cluster.open_since_and_end().await, (None, 5));
    cluster.heal();
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 5).await;
    cluster.stop().await;
}
