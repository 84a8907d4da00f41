//! Requests of transactional producers, and the administration of transactions.

use std::time::Duration;

use futures::future::BoxFuture;
use quipu_coordinator::{
    group::GroupId,
    transaction::{Request, TransactionView},
};
use quipu_metadata::{BrokerError, NodeAddress, internal_topic_error};
use quipu_model::{
    Decision, PartitionId, PartitionKey, ProducerId, ProducerIdentity, TopicName, TransactionalId,
    acl::Operation,
};
use quipu_node::{Coordinated, TransactionalProducer};
use quipu_storage::ProducerEntry;

use super::session::{Resource, Session};

type NamedPartitions = Vec<(TopicName, PartitionId)>;

/// The requests of a session about transactions.
#[derive(Clone, Copy, Debug)]
pub struct TransactionCalls<'a> {
    session: &'a Session,
}

impl Session {
    /// Returns the requests about transactions.
    pub fn transactions(&self) -> TransactionCalls<'_> {
        TransactionCalls { session: self }
    }

    async fn write_transaction(
        &self,
        id: &TransactionalId,
        request: Request,
    ) -> Result<ProducerIdentity, BrokerError> {
        let services = self.authorize(Operation::Write, Resource::TransactionalId(id))?;
        Ok(services
            .transactions
            .request_transaction(id, request, Some(self.applicant()))
            .await?
            .producer)
    }
}

impl<'a> TransactionCalls<'a> {
    /// Returns the node that coordinates a transactional id.
    ///
    /// # Errors
    /// Returns an error if the id has no coordinator at present.
    pub fn find_transaction_coordinator(
        self,
        id: &'a TransactionalId,
    ) -> BoxFuture<'a, Result<NodeAddress, BrokerError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Describe, Resource::TransactionalId(id))?;
            services
                .node
                .locate_coordinator(Coordinated::Transaction(id))
                .await
        })
    }

    /// Starts a new epoch and aborts the open transaction. A running producer passes its identity
    /// as `current`. If a newer producer has taken over the id, the coordinator then refuses the
    /// request and does not fence the newer producer.
    ///
    /// # Errors
    /// Returns an error if this node is not the coordinator, or if the coordinator refuses.
    pub fn init_transactions(
        self,
        id: &'a TransactionalId,
        timeout: Duration,
        current: Option<ProducerIdentity>,
    ) -> BoxFuture<'a, Result<ProducerIdentity, BrokerError>> {
        Box::pin(async move {
            self.session
                .write_transaction(
                    id,
                    Request::Init {
                        timeout,
                        current,
                        spare_id: None,
                    },
                )
                .await
        })
    }

    /// Adds all of these partitions to the transaction, or none of them.
    ///
    /// # Errors
    /// Returns an error if this node is not the coordinator, or if the coordinator refuses.
    pub fn add_partitions_to_transaction(
        self,
        sender: &'a TransactionalProducer,
        partitions: &'a [(&'a str, PartitionId)],
    ) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            self.session
                .check(Operation::Write, Resource::TransactionalId(&sender.id))?;
            let keys = partitions
                .iter()
                .map(|(topic, partition)| self.participant(topic, *partition));
            let request = Request::Add {
                producer: sender.identity,
                partitions: keys.collect::<Result<_, _>>()?,
            };
            self.session
                .write_transaction(&sender.id, request)
                .await
                .map(drop)
        })
    }

    /// Returns the key of a partition that the client may add to a transaction.
    ///
    /// # Errors
    /// Returns an error if the partition does not exist, or the client may not write to it.
    pub fn participant(
        self,
        topic: &str,
        partition: PartitionId,
    ) -> Result<PartitionKey, BrokerError> {
        let services = self
            .session
            .authorize(Operation::Write, Resource::Topic(topic))?;
        let found = services.node.topic(topic)?;
        if found.topic.name.is_internal() {
            return Err(internal_topic_error(&found.topic.name));
        }
        services.node.partition_key(topic, partition.get())
    }

    /// Adds the offsets of a group to the transaction.
    ///
    /// # Errors
    /// Returns an error if this node is not the coordinator, or if the coordinator refuses.
    pub fn add_group_to_transaction(
        self,
        sender: &'a TransactionalProducer,
        group: &'a GroupId,
    ) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            self.session
                .check(Operation::Write, Resource::TransactionalId(&sender.id))?;
            let services = self
                .session
                .authorize(Operation::Read, Resource::Group(group))?;
            let key = services
                .node
                .coordinator_partition(Coordinated::Group(group))
                .await?;
            let request = Request::Add {
                producer: sender.identity,
                partitions: vec![key],
            };
            self.session
                .write_transaction(&sender.id, request)
                .await
                .map(drop)
        })
    }

    /// Makes a decision durable. Returns the identity for the next transaction.
    ///
    /// # Errors
    /// Returns an error if this node is not the coordinator, or if the coordinator refuses.
    pub fn end_transaction(
        self,
        sender: &'a TransactionalProducer,
        decision: Decision,
    ) -> BoxFuture<'a, Result<ProducerIdentity, BrokerError>> {
        Box::pin(async move {
            let request = Request::End {
                producer: sender.identity,
                decision,
                version: sender.version,
                spare_id: None,
            };
            self.session.write_transaction(&sender.id, request).await
        })
    }

    /// Waits up to five seconds until the last decision has reached all partitions.
    pub fn wait_for_markers(self, id: &'a TransactionalId) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            // The decision is durable, so the markers follow in any case.
            drop(
                self.session
                    .write_transaction(id, Request::AwaitMarkers)
                    .await,
            );
        })
    }

    /// Aborts the open transaction of an id as if it had timed out.
    ///
    /// # Errors
    /// Returns an error if this node is not the coordinator, or if the coordinator refuses.
    pub fn abort_transaction(
        self,
        id: &'a TransactionalId,
    ) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Write, Resource::TransactionalId(id))?;
            services.transactions.check_transactions_used(id)?;
            services
                .transactions
                .request_transaction(id, Request::Abort, None)
                .await?;
            self.session
                .caller()
                .audit_change(format_args!("aborted the transaction of {:?}", id.as_str()));
            self.wait_for_markers(id).await;
            Ok(())
        })
    }

    /// Returns a transactional id with the partitions of its transaction.
    ///
    /// # Errors
    /// Returns an error if this node is not the coordinator, or if the id is unknown.
    pub fn describe_transaction(
        self,
        id: &'a TransactionalId,
    ) -> BoxFuture<'a, Result<(TransactionView, NamedPartitions), BrokerError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Describe, Resource::TransactionalId(id))?;
            let (view, keys) = services.transactions.describe_transaction(id).await?;
            let named = keys
                .into_iter()
                .filter_map(|key| Some((services.node.topic_name(key.topic)?, key.partition)));
            let mut visible: Vec<_> = named
                .filter(|(topic, _)| self.session.may_describe(Resource::Topic(topic.as_str())))
                .collect();
            visible.sort_unstable();
            Ok((view, visible))
        })
    }

    /// Returns the ids that this node coordinates. With `open_for`, returns only those whose
    /// transaction has been open for this long.
    ///
    /// # Errors
    /// Returns an error if a coordinator is unavailable.
    pub fn list_transactions(
        self,
        open_for: Option<Duration>,
    ) -> BoxFuture<'a, Result<Vec<TransactionView>, BrokerError>> {
        Box::pin(async move {
            let mut views = self
                .session
                .unrestricted()
                .transactions
                .list_transactions(open_for)
                .await?;
            views.retain(|view| {
                self.session
                    .may_describe(Resource::TransactionalId(&view.id))
            });
            Ok(views)
        })
    }

    /// Returns the producers that the local replica of a partition remembers.
    ///
    /// # Errors
    /// Returns an error if this node has no replica of the partition.
    pub fn describe_producers(
        self,
        topic: &str,
        partition: PartitionId,
    ) -> Result<Vec<(ProducerId, ProducerEntry)>, BrokerError> {
        // `kafka-transactions` also searches internal topics for hanging transactions. Clients may
        // not read these topics. `Describe` is enough for them, because they have no producers.
        let operation = match TopicName::new(topic).is_ok_and(|name| name.is_internal()) {
            true => Operation::Describe,
            false => Operation::Read,
        };
        self.session
            .authorize(operation, Resource::Topic(topic))?
            .transactions
            .describe_producers(topic, partition)
    }

    /// Returns the open transactions in the partitions that this node leads and the client may
    /// read.
    ///
    /// # Errors
    /// Returns an error if the node is still starting.
    pub fn open_transactions(
        self,
    ) -> Result<Vec<(TopicName, PartitionId, ProducerId, ProducerEntry)>, BrokerError> {
        let services = self.session.unrestricted();
        services.node.check_ready()?;
        let mut open = Vec::new();
        for entry in services.node.table.snapshot().values() {
            let topic = &entry.topic.name;
            if !self
                .session
                .may(Operation::Read, Resource::Topic(topic.as_str()))
            {
                continue;
            }
            for running in entry
                .running()
                .filter(|running| running.partition.is_leader())
            {
                let partition = running.partition.key().partition;
                let producers = running.partition.open_transactions().into_iter();
                open.extend(
                    producers.map(|(id, producer)| (topic.clone(), partition, id, producer)),
                );
            }
        }
        Ok(open)
    }

    /// Aborts a transaction in one partition, without its coordinator.
    ///
    /// # Errors
    /// Returns an error if this node does not lead the partition, or if the producer has no open
    /// transaction there in this epoch.
    pub fn abort_hanging_transaction(
        self,
        topic: &'a str,
        partition: PartitionId,
        producer: ProducerIdentity,
    ) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Alter, Resource::Cluster)?;
            services
                .transactions
                .abort_hanging_transaction(topic, partition, producer)
                .await?;
            self.session.caller().audit_change(format_args!(
                "aborted the transaction of producer {} in partition {partition} of {topic}",
                producer.id
            ));
            Ok(())
        })
    }
}
