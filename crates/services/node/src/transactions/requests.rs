//! Passes the requests of transactions to their coordinators.

use std::time::Duration;

use quipu_coordinator::transaction::{
    Accepted, RECOVERY_GAP, Reply, Request, TransactionError, TransactionVersion, TransactionView,
};
use quipu_metadata::{BrokerError, Controller, MetadataImage, Outcome, Reason};
use quipu_model::{
    PartitionId, PartitionKey, ProducerId, ProducerIdentity, TransactionNumber, TransactionalId,
};
use quipu_storage::ProducerEntry;
use tokio::time::{Instant, sleep};

use super::{TransactionalProducer, Transactions, service::Register};
use crate::{
    newcomers::{Applicant, Table},
    node::Coordinated,
};

/// The time limit of one attempt to append a marker.
pub(super) const MARKER_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for which a list waits until all ids have a coordinator.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(3);

impl Transactions {
    /// Passes a request to the coordinator of an id, which must be this node. A new id counts to
    /// the applicant.
    ///
    /// # Errors
    /// Returns an error if the request is rejected or its outcome is unknown. If another node is
    /// the coordinator, the error names it.
    pub async fn request_transaction(
        &self,
        id: &TransactionalId,
        mut request: Request,
        applicant: Option<Applicant>,
    ) -> Result<Accepted, BrokerError> {
        let key = self
            .node
            .coordinator_partition(Coordinated::Transaction(id))
            .await?;
        let redirect = |error| self.node.with_coordinator(error, key);
        if let Request::Init { spare_id, .. } = &mut request
            && self.node.metadata.image().next_producer_id > RECOVERY_GAP
        {
            *spare_id = Some(self.node.controller()?.next_producer_id().await?);
        }
        let mut reply = self
            .ask_coordinator(key.partition, id, request.clone(), applicant.clone())
            .await
            .map_err(redirect)?;
        if reply == Err(TransactionError::NeedsProducerId)
            && let Request::Init { spare_id, .. } | Request::End { spare_id, .. } = &mut request
        {
            *spare_id = Some(self.node.controller()?.next_producer_id().await?);
            reply = self
                .ask_coordinator(key.partition, id, request, applicant)
                .await
                .map_err(redirect)?;
        }
        reply.map_err(|error| BrokerError::transaction(id, error))
    }

    async fn ask_coordinator(
        &self,
        partition: PartitionId,
        id: &TransactionalId,
        request: Request,
        applicant: Option<Applicant>,
    ) -> Result<Reply, BrokerError> {
        let (handle, id) = (self.coordinator(partition)?, id.clone());
        handle.while_active(|| ())?;
        let asking = handle.request(move |coordinator, request_id, now, effects| {
            // Without a producer id, the request is repeated. A full coordinator has another error.
            if let (
                Request::Init {
                    spare_id: Some(_), ..
                },
                Some(applicant),
            ) = (&request, applicant)
                && let Some(places) = coordinator.places_for_new(&id, now)
                && places.free() > 0
                && !applicant.gets_place(Table::TransactionalIds, places)
            {
                return effects.reply(request_id, Err(TransactionError::TooManyNewIds));
            }
            coordinator.request(&id, request, request_id, now, effects);
        });
        let reply = tokio::select! {
            // A reply without a write must not come from a deposed coordinator.
            reply = handle.confirmed(asking) => reply,
            () = self.node.stop.cancelled() => Err(BrokerError::shutting_down()),
        };
        reply.map_err(|error| BrokerError {
            outcome: Outcome::Indefinite,
            ..error
        })
    }

    /// Registers a partition with the producer's coordinator on any node. The coordinator will send
    /// the partition a marker with the returned number.
    ///
    /// # Errors
    /// Returns the coordinator's refusal, or [`Reason::CoordinatorLoading`] if it is unavailable.
    pub async fn register_participant(
        &self,
        producer: &TransactionalProducer,
        partition: PartitionKey,
    ) -> Result<TransactionNumber, BrokerError> {
        let registered = self.send_registration(producer, partition).await;
        // The client must retry at this node, and its own write has not happened.
        registered.map_err(|error| match error.reason {
            Reason::ConcurrentTransactions => error,
            reason if reason.is_retryable() => BrokerError::new(
                Reason::CoordinatorLoading,
                format!("the transaction coordinator is unavailable: {error}"),
            ),
            _ => error,
        })
    }

    async fn send_registration(
        &self,
        producer: &TransactionalProducer,
        partition: PartitionKey,
    ) -> Result<TransactionNumber, BrokerError> {
        let key = self
            .node
            .coordinator_partition(Coordinated::Transaction(&producer.id))
            .await?;
        let call = Register {
            transactions: self,
            producer,
            partition,
        };
        // The producer repeats its request,  so one attempt is enough.
        self.node.try_on_leader(key, call).await
    }

    pub(super) async fn register_locally(
        &self,
        sender: &TransactionalProducer,
        partition: PartitionKey,
    ) -> Result<TransactionNumber, BrokerError> {
        let producer = sender.identity;
        let request = match sender.version {
            TransactionVersion::V1 => Request::Verify {
                producer,
                partition,
            },
            TransactionVersion::V2 => Request::Add {
                producer,
                partitions: vec![partition],
            },
        };
        Ok(self
            .request_transaction(&sender.id, request, None)
            .await?
            .number)
    }

    /// Returns an id that this node coordinates, with the partitions of its transaction.
    pub async fn describe_transaction(
        &self,
        id: &TransactionalId,
    ) -> Result<(TransactionView, Vec<PartitionKey>), BrokerError> {
        self.check_transactions_used(id)?;
        let key = self
            .node
            .coordinator_partition(Coordinated::Transaction(id))
            .await?;
        let redirect = |error| self.node.with_coordinator(error, key);
        let (handle, wanted) = (
            self.coordinator(key.partition).map_err(redirect)?,
            id.clone(),
        );
        let found = handle
            .read(move |coordinator| coordinator.describe(&wanted))
            .await
            .map_err(redirect)?;
        found.ok_or_else(|| unknown_id_error(id))
    }

    /// Fails if no producer has used transactions yet. Other requests must not create the internal
    /// topic, because it prevents a rollback to an older version.
    pub fn check_transactions_used(&self, id: &TransactionalId) -> Result<(), BrokerError> {
        self.node.check_ready()?;
        self.transaction_partitions()
            .next()
            .map(drop)
            .ok_or_else(|| unknown_id_error(id))
    }

    fn transaction_partitions(&self) -> impl Iterator<Item = PartitionKey> {
        let topic = MetadataImage::TRANSACTIONS_TOPIC_ID;
        let count = self
            .node
            .metadata
            .image()
            .topic_by_id(topic)
            .map_or(0, |it| it.assignments.len());
        (0..)
            .take(count)
            .map(PartitionId::new)
            .map(move |partition| PartitionKey { topic, partition })
    }

    /// Returns the ids that this node coordinates. Fails if some ids have no coordinator, because
    /// the lists of all nodes together would be incomplete.
    pub async fn list_transactions(
        &self,
        open_for: Option<Duration>,
    ) -> Result<Vec<TransactionView>, BrokerError> {
        self.node.check_ready()?;
        let deadline = Instant::now() + ELECTION_TIMEOUT;
        while let Some(key) = self
            .transaction_partitions()
            .find(|key| !self.has_coordinator(*key))
        {
            if Instant::now() >= deadline {
                let message = "some transactional ids have no coordinator: retry shortly";
                return Err(self
                    .node
                    .with_lost_quorum(BrokerError::new(Reason::CoordinatorLoading, message), key));
            }
            sleep(Controller::QUORUM_POLL_INTERVAL).await;
        }
        self.list(open_for).await
    }

    fn has_coordinator(&self, key: PartitionKey) -> bool {
        let check_active = || self.coordinator(key.partition)?.while_active(|| ());
        self.node
            .coordinator_of(key)
            .is_some_and(|node| node.id != self.node.id || check_active().is_ok())
    }

    /// Returns the producers that the local replica of a partition remembers.
    pub fn describe_producers(
        &self,
        topic: &str,
        partition: PartitionId,
    ) -> Result<Vec<(ProducerId, ProducerEntry)>, BrokerError> {
        Ok(self
            .node
            .find(topic, partition)?
            .running
            .partition
            .producers())
    }

    /// Aborts a transaction in one partition that this node leads.
    pub async fn abort_hanging_transaction(
        &self,
        topic: &str,
        partition: PartitionId,
        producer: ProducerIdentity,
    ) -> Result<(), BrokerError> {
        let found = self.node.find(topic, partition)?;
        (found.topic.topic).check_unmirrored("gets its markers from the source")?;
        let replica = found.running.partition;
        let aborted = replica
            .abort_hanging(producer, self.node.now(), MARKER_TIMEOUT)
            .await;
        aborted.map_err(|error| {
            let mut error = self.node.append_error(replica.key(), error);
            if error.reason == Reason::NotInTransaction {
                let ProducerIdentity { id, epoch } = producer;
                error.message = format!("producer {id} has no open transaction with epoch {epoch} in partition {partition} of {topic}: see `quipu txn list --hanging`");
            }
            error
        })
    }
}

fn unknown_id_error(id: &TransactionalId) -> BrokerError {
    let message = format!(
        "transactional id {:?} is unknown or has expired",
        id.as_str()
    );
    BrokerError::new(Reason::UnknownTransactionalId, message)
}
