//! The state of a transactional producer, and the requests that end its transactions.
//!
//! Every future here may be dropped. The phase therefore changes before a request is sent, and
//! [`Session::resolve`] continues from any phase.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicUsize, Ordering},
};

use futures::future::BoxFuture;
use quipu_model::{Decision, ProducerIdentity, TransactionalId};
use quipu_proto::v1::{self, EndTransactionRequest, InitTransactionsRequest};

use super::{
    config::TransactionalProducerConfig, coordinator::Coordinator, error::TransactionError,
};
use crate::{
    DeliveryFuture, GroupPositions, Outcome, Producer, Record, Result,
    cluster::Cluster,
    error::{Error, ErrorReason},
    producer::{CurrentTransaction, identity},
    rpc,
};

#[derive(Debug)]
enum Phase {
    /// The transaction is aborted unless the application commits it.
    Open,
    /// The coordinator may have received the commit. Only its response can end this phase.
    Committing,
    Ended(Decision),
    /// The producer cannot continue. The error is the result of its last transaction.
    Fenced(TransactionError),
}

#[derive(Debug)]
pub(super) struct Session {
    pub(super) producer: Producer,
    current: Arc<CurrentTransaction>,
    coordinator: Coordinator,
    phase: Phase,
    /// Whether a broker may know of the transaction.
    has_writes: AtomicBool,
    /// The number of calls of `send_offsets` that are running or were cancelled.
    unfinished_offsets: AtomicUsize,
}

impl Session {
    pub(super) fn init(
        cluster: Arc<Cluster>,
        id: &str,
        config: TransactionalProducerConfig,
    ) -> BoxFuture<'_, Result<Self>> {
        Box::pin(async move {
            config.check()?;
            let id = TransactionalId::new(id).map_err(Error::invalid)?;
            let (mut config, timeout) = (config.producer, config.transaction_timeout);
            config.delivery_timeout = config.delivery_timeout.min(timeout);
            let request = &InitTransactionsRequest {
                transactional_id: id.to_string(),
                timeout_ms: u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX),
            };
            let nodes = cluster.reached_nodes().await?;
            let mut coordinator = Coordinator::new(Arc::clone(&cluster), id.as_str(), &nodes);
            let call = rpc::transactions::INIT.with(request);
            let init = coordinator.call(Error::is_retryable, &call);
            let identity = assigned_identity(init.await?.producer)?;
            let current = Arc::new(CurrentTransaction::new(id, identity));
            Ok(Self {
                producer: Producer::transactional(cluster, config, Arc::clone(&current)),
                current,
                coordinator,
                phase: Phase::Ended(Decision::Abort),
                has_writes: AtomicBool::new(false),
                unfinished_offsets: AtomicUsize::new(0),
            })
        })
    }

    pub(super) async fn begin(&mut self) -> Result<(), TransactionError> {
        if let Err(error) = self.resolve().await {
            // The caller asks about the new transaction, which certainly has no effect.
            return Err(match self.phase {
                Phase::Fenced(_) => TransactionError::Fenced(error.into()),
                _ => TransactionError::Aborted(error.into()),
            });
        }
        self.phase = Phase::Open;
        Ok(())
    }

    pub(super) async fn enqueue(&self, record: Record<'_>) -> Result<DeliveryFuture> {
        self.current.check()?;
        let enqueued = self.producer.enqueue(record).await;
        let delivery = enqueued.inspect_err(|error| self.current.fail(error))?;
        self.has_writes.store(true, Ordering::Relaxed);
        Ok(delivery)
    }

    pub(super) async fn send_offsets(&self, positions: &GroupPositions) -> Result<()> {
        self.current.check()?;
        // The commit usually follows, so the records can travel at the same time.
        self.producer.start_flush();
        self.has_writes
            .fetch_or(!positions.is_empty(), Ordering::Relaxed);
        self.unfinished_offsets.fetch_add(1, Ordering::Relaxed);
        let sent = positions.send(self.to_proto()).await;
        self.unfinished_offsets.fetch_sub(1, Ordering::Relaxed);
        sent.inspect_err(|error| self.current.fail(error))
    }

    pub(super) fn commit(&mut self) -> BoxFuture<'_, Result<(), TransactionError>> {
        Box::pin(async move {
            let result = match self.flush().await {
                Ok(()) => self.request_commit(Outcome::Definite).await,
                Err(cause) => Err(TransactionError::Aborted(cause)),
            };
            if let Err(TransactionError::Aborted(_)) = result
                && let Err(fenced @ TransactionError::Fenced(_)) = self.abort().await
            {
                return Err(fenced);
            }
            result
        })
    }

    pub(super) fn is_resolved(&self) -> bool {
        matches!(self.phase, Phase::Ended(_) | Phase::Fenced(_))
    }

    /// Ends the last transaction unless it has ended, and returns the decision.
    pub(super) fn resolve(&mut self) -> BoxFuture<'_, Result<Decision, TransactionError>> {
        Box::pin(async move {
            loop {
                match &self.phase {
                    Phase::Ended(decision) => return Ok(*decision),
                    Phase::Fenced(error) => return Err(error.clone()),
                    Phase::Open => self.abort().await?,
                    Phase::Committing => match self.request_commit(Outcome::Indefinite).await {
                        Ok(()) | Err(TransactionError::Aborted(_)) => {}
                        Err(error) => return Err(error),
                    },
                }
            }
        })
    }

    /// Waits until the brokers have all parts of the transaction.
    async fn flush(&self) -> Result<()> {
        self.current.check()?;
        if self.unfinished_offsets.load(Ordering::Relaxed) > 0 {
            let message = "send_offsets was cancelled: repeat the transaction";
            return Err(Error::refused(ErrorReason::TransactionAborted, message));
        }
        let flushed = self.producer.flush().await;
        self.current.check().and(flushed)
    }

    /// `earlier` shows whether the coordinator may have received this commit before.
    async fn request_commit(&mut self, earlier: Outcome) -> Result<(), TransactionError> {
        self.phase = Phase::Committing;
        let Err(error) = self.end(Decision::Commit).await else {
            return Ok(());
        };
        let error = error.after(earlier);
        let is_refused = error.outcome() == Outcome::Definite && !error.is_retryable();
        if is_fenced(&error) {
            return Err(self.fence(match is_refused {
                true => TransactionError::Fenced(error),
                false => TransactionError::Unknown(error),
            }));
        }
        // The coordinator never gives these reasons for a transaction that it has committed.
        if is_refused
            || error.is(ErrorReason::TransactionAborted)
            || error.is(ErrorReason::InvalidTransactionState)
        {
            self.phase = Phase::Open;
            return Err(TransactionError::Aborted(error));
        }
        Err(TransactionError::Unknown(error))
    }

    async fn abort(&mut self) -> Result<(), TransactionError> {
        // Batches that are already on their way have the old epoch, which the abort fences.
        self.producer.discard().await;
        let ended = self.end(Decision::Abort).await;
        ended.map_err(|error| match is_fenced(&error) {
            true => self.fence(TransactionError::Fenced(error)),
            false => TransactionError::Aborted(error),
        })
    }

    async fn end(&mut self, decision: Decision) -> Result<()> {
        let mut next = self.current.identity();
        if *self.has_writes.get_mut() {
            let request = &EndTransactionRequest {
                producer: Some(self.to_proto()),
                commit: decision == Decision::Commit,
            };
            let call = rpc::transactions::END.with(request);
            let end = self.coordinator.call(Error::is_retryable, &call);
            next = assigned_identity(end.await?.producer).map_err(Error::into_indefinite)?;
        }
        self.current.advance(next);
        *self.has_writes.get_mut() = false;
        *self.unfinished_offsets.get_mut() = 0;
        self.phase = Phase::Ended(decision);
        Ok(())
    }

    fn fence(&mut self, error: TransactionError) -> TransactionError {
        self.phase = Phase::Fenced(error.clone());
        error
    }

    fn to_proto(&self) -> v1::TransactionalProducer {
        let identity = self.current.identity();
        v1::TransactionalProducer {
            transactional_id: self.current.id.to_string(),
            producer_id: identity.id.get(),
            producer_epoch: identity.epoch.get().into(),
        }
    }
}

/// An unknown id counts too: it may have a successor, which another `Init` would fence.
fn is_fenced(error: &Error) -> bool {
    error.is(ErrorReason::ProducerFenced) || error.is(ErrorReason::UnknownTransactionalId)
}

fn assigned_identity(producer: Option<v1::TransactionalProducer>) -> Result<ProducerIdentity> {
    let producer =
        producer.ok_or_else(|| Error::malformed("the coordinator assigned no producer id"))?;
    identity::from_proto(producer.producer_id, producer.producer_epoch)
}
