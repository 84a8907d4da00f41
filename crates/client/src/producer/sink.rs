//! A producer as a [`Sink`].

use std::{
    collections::VecDeque,
    fmt,
    pin::Pin,
    task::{Context, Poll, ready},
};

use futures::{FutureExt, Sink, future::BoxFuture};

use super::{DeliveryFuture, OwnedRecord, Producer};
use crate::{Result, error::Error};

/// The sink checks its records in order. Without this limit, a partition that is down would let the
/// results of all others pile up.
const MAX_UNCHECKED_RECORDS: usize = 100_000;

/// A [`Sink`] that sends [`OwnedRecord`]s through a [`Producer`]. [`Producer::sink`] creates it.
///
/// The sink accepts records while the producer's buffer has space. A flush completes when all
/// records of this sink are acknowledged, and so does a close. A close leaves the producer open,
/// because other tasks may share it.
///
/// # Errors
///
/// Each failed record causes one error, in a later call to the sink. Records behind it may be
/// stored nevertheless, and the sink stays usable. To learn the result of a particular record, use
/// [`Producer::enqueue`].
///
/// # Example
///
/// ```
/// use futures::{StreamExt, stream};
/// use quipu_client::{OwnedRecord, ProducerConfig};
///
/// # #[tokio::main]
/// # async fn main() -> anyhow::Result<()> {
/// # let cluster = quipu_testing::TestCluster::start(1).await?;
/// # cluster.create_topic("orders", 1).await?;
/// # let client = cluster.client();
/// let producer = client.producer(ProducerConfig::default()).await?;
/// let orders = stream::iter(1..=100).map(|number| format!("{number} apples"));
/// let records = orders.map(|order| Ok(OwnedRecord::new("orders").value(order)));
/// // Completes when all records are stored.
/// records.forward(producer.sink()).await?;
/// # assert_eq!(cluster.records("orders").await?.len(), 100);
/// # Ok(())
/// # }
/// ```
#[must_use = "close the sink, or its last record may not be sent"]
#[non_exhaustive]
pub struct ProducerSink {
    producer: Producer,
    /// The last record, until it is in the producer's buffer.
    enqueuing: Option<BoxFuture<'static, Result<DeliveryFuture>>>,
    deliveries: VecDeque<DeliveryFuture>,
    /// Whether a record was enqueued since the last close began.
    may_linger: bool,
}

impl ProducerSink {
    pub(super) fn new(producer: Producer) -> Self {
        Self {
            producer,
            enqueuing: None,
            deliveries: VecDeque::new(),
            may_linger: false,
        }
    }

    fn poll_enqueued(&mut self, cx: &mut Context<'_>) -> Poll<Result<()>> {
        if let Some(enqueuing) = &mut self.enqueuing {
            let enqueued = ready!(enqueuing.poll_unpin(cx));
            self.enqueuing = None;
            self.deliveries.push_back(enqueued?);
            self.may_linger = true;
        }
        Poll::Ready(Ok(()))
    }

    /// Checks the records that have a result, and waits until at most `limit` others are left.
    fn poll_deliveries(&mut self, cx: &mut Context<'_>, limit: usize) -> Poll<Result<()>> {
        while let Some(oldest) = self.deliveries.front_mut()
            && let Poll::Ready(result) = oldest.poll_unpin(cx)
        {
            self.deliveries.pop_front();
            result?;
        }
        match self.deliveries.len() <= limit {
            true => Poll::Ready(Ok(())),
            false => Poll::Pending,
        }
    }
}

impl Sink<OwnedRecord> for ProducerSink {
    type Error = Error;

    fn poll_ready(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<()>> {
        ready!(self.poll_enqueued(cx))?;
        self.poll_deliveries(cx, MAX_UNCHECKED_RECORDS - 1)
    }

    fn start_send(mut self: Pin<&mut Self>, record: OwnedRecord) -> Result<()> {
        assert!(self.enqueuing.is_none(), "poll_ready must succeed first");
        let producer = self.producer.clone();
        let enqueuing = async move { producer.enqueue(record.as_record()).await };
        self.enqueuing = Some(enqueuing.boxed());
        Ok(())
    }

    // Batches keep their linger time here. `forward` flushes whenever its stream is empty, which
    // would otherwise give each record of a steady stream its own batch.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<()>> {
        ready!(self.poll_enqueued(cx))?;
        self.poll_deliveries(cx, 0)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<()>> {
        ready!(self.poll_enqueued(cx))?;
        if std::mem::take(&mut self.may_linger) {
            self.producer.start_flush();
        }
        self.poll_deliveries(cx, 0)
    }
}

impl fmt::Debug for ProducerSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProducerSink")
            .field("unchecked_records", &self.deliveries.len())
            .finish_non_exhaustive()
    }
}
