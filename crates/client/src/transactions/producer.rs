//! The transactional producer and its transactions.

use std::sync::Arc;

use quipu_model::Decision;
use tokio::{
    runtime::Handle,
    sync::{Mutex, MutexGuard},
};

use super::{config::TransactionalProducerConfig, error::TransactionError, session::Session};
use crate::{
    DeliveryFuture, GroupPositions, Producer, ProducerStatistics, Record, RecordMetadata, Result,
    cluster::Cluster,
};

/// Sends records in transactions, one transaction at a time.
///
/// ```
/// use quipu_client::{Record, TransactionalProducerConfig};
///
/// # #[tokio::main]
/// # async fn main() -> anyhow::Result<()> {
/// # let cluster = quipu_testing::TestCluster::start(1).await?;
/// # cluster.create_topic("debits", 1).await?;
/// # cluster.create_topic("credits", 1).await?;
/// # let client = cluster.client();
/// let config = TransactionalProducerConfig::default();
/// let mut producer = client.transactional_producer("transfers-1", config).await?;
/// let transaction = producer.begin().await?;
/// transaction.send(Record::new("debits").key("ada").value("5")).await?;
/// transaction.send(Record::new("credits").key("bob").value("5")).await?;
/// transaction.commit().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct TransactionalProducer {
    /// The open transaction holds the lock, or else the task that ends a dropped one.
    session: Arc<Mutex<Session>>,
    /// The producer of the session, whose statistics must not wait for that lock.
    records: Producer,
}

impl TransactionalProducer {
    pub(crate) async fn start(
        cluster: Arc<Cluster>,
        id: &str,
        config: TransactionalProducerConfig,
    ) -> Result<Self> {
        let session = Session::init(cluster, id, config).await?;
        Ok(Self {
            records: session.producer.clone(),
            session: Arc::new(Mutex::new(session)),
        })
    }

    /// Returns the counters of all transactions. An acknowledged record counts even if its
    /// transaction is aborted.
    pub fn statistics(&self) -> ProducerStatistics {
        self.records.statistics()
    }

    /// Begins a transaction. Its timeout starts when a broker receives its first record or offset.
    ///
    /// This waits only if the previous transaction was dropped or has failed to end.
    ///
    /// # Errors
    /// Returns [`TransactionError::Fenced`] if the producer cannot continue, and
    /// [`TransactionError::Aborted`] if the previous transaction still cannot be ended.
    pub async fn begin(&mut self) -> Result<Transaction<'_>, TransactionError> {
        let mut session = self.session.lock().await;
        session.begin().await?;
        Ok(Transaction {
            session,
            producer: self,
        })
    }

    /// Waits until the last transaction has ended, and returns how. Use it after
    /// [`TransactionError::Unknown`] or a cancelled commit. Before the first transaction, it
    /// returns [`Decision::Abort`].
    ///
    /// # Errors
    /// Returns an error if the coordinator does not respond, or if the producer is fenced. The
    /// variant describes the last transaction. After fencing, an unknown outcome stays unknown.
    pub async fn resolve(&mut self) -> Result<Decision, TransactionError> {
        self.session.lock().await.resolve().await
    }

    /// Waits until a dropped transaction has ended, and closes the producer. If the application
    /// exits without this call, such a transaction may stay open until its timeout.
    ///
    /// # Errors
    /// Returns the errors of [`TransactionalProducer::resolve`].
    pub async fn close(mut self) -> Result<(), TransactionError> {
        self.resolve().await.map(drop)
    }
}

/// An open transaction. Dropping it aborts it in the background.
///
/// If one of its records or calls fails, the transaction can no longer commit.
#[derive(Debug)]
#[must_use = "a transaction is aborted unless it is committed"]
pub struct Transaction<'a> {
    session: MutexGuard<'a, Session>,
    producer: &'a TransactionalProducer,
}

impl Transaction<'_> {
    /// Sends a record without lingering, and waits for its acknowledgement. For many records,
    /// [`Transaction::enqueue`] is faster.
    ///
    /// # Errors
    /// Returns [`TransactionError::Aborted`] if this record or an earlier one has failed.
    pub async fn send(&self, record: Record<'_>) -> Result<RecordMetadata, TransactionError> {
        let delivery = self.enqueue(record).await?;
        self.session.producer.start_flush();
        delivery.await.map_err(TransactionError::Aborted)
    }

    /// Adds a record to the buffer. The caller may drop the returned future, because the commit
    /// checks all records.
    ///
    /// # Errors
    /// Returns [`TransactionError::Aborted`] if an earlier record has failed, and for the errors of
    /// [`Producer::enqueue`](crate::Producer::enqueue).
    pub async fn enqueue(&self, record: Record<'_>) -> Result<DeliveryFuture, TransactionError> {
        let enqueued = self.session.enqueue(record).await;
        enqueued.map_err(TransactionError::Aborted)
    }

    /// Adds the positions of a consumer. They become the committed offsets of its group if the
    /// transaction commits. Call it once, after the last record.
    ///
    /// # Errors
    /// Returns [`TransactionError::Aborted`] if the consumer has lost a partition, if it has an
    /// [`auto_commit_interval`](crate::GroupConfig::auto_commit_interval), or if the group's
    /// coordinator does not accept the offsets.
    pub async fn send_offsets(&self, positions: &GroupPositions) -> Result<(), TransactionError> {
        let sent = self.session.send_offsets(positions).await;
        sent.map_err(TransactionError::Aborted)
    }

    /// Sends the buffered records without lingering, and commits the transaction. An empty
    /// transaction commits without a request.
    ///
    /// # Errors
    /// See [`TransactionError`]. The outcome is unknown if no coordinator responds within the
    /// request timeout, or if a response was lost and the producer was then fenced.
    ///
    /// # Cancel safety
    /// If this method is cancelled, the transaction commits or aborts as a whole in the background.
    /// [`TransactionalProducer::resolve`] returns the decision.
    pub async fn commit(mut self) -> Result<(), TransactionError> {
        self.session.commit().await
    }

    /// Discards the buffered records and aborts the transaction.
    ///
    /// # Errors
    /// Returns an error if the producer is fenced or the coordinator does not respond. The
    /// transaction has no effect in these cases either.
    pub async fn abort(mut self) -> Result<(), TransactionError> {
        self.session.resolve().await.map(drop)
    }
}

impl Drop for Transaction<'_> {
    fn drop(&mut self) {
        if !self.session.is_resolved()
            && let Ok(runtime) = Handle::try_current()
        {
            let session = Arc::clone(&self.producer.session);
            // If this fails, the next `begin` tries again and reports the error.
            runtime.spawn(async move { session.lock().await.resolve().await });
        }
    }
}
