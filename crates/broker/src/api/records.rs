//! Requests that write, read and delete records, and the quotas that limit them.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use quipu_coordinator::transaction::TransactionVersion;
use quipu_metadata::{BrokerError, Topic, Traffic};
use quipu_model::{
    Baseline, Isolation, LeaderEpoch, NodeId, Offset, PartitionId, PartitionKey, ProducerId,
    TopicId, TransactionalId,
    acl::{Operation, ResourceType},
};
use quipu_node::{
    EpochEnd, Fetch, Fetched, ListedOffset, MemoryPermit, OffsetQuery, PartitionReader, PollLimits,
    Prepared, Produce, QuotaClient, Quotas, RangeBound, RangeQuery, Ticket, Work,
};

use super::{
    session::{Resource, Session},
    streams::FetchStream,
};
use crate::readers::Readers;

/// A produce request that was charged to the client's quota. It can contain several batches.
#[derive(Clone, Copy, Debug)]
pub struct ChargedProduce<'a> {
    session: &'a Session,
    /// The time for which the server must read no further request of the client, in whole
    /// milliseconds and at most 30 s.
    pub throttle: Duration,
}

impl ChargedProduce<'_> {
    /// Validates a batch: the topic, the partition, the size, the checksum and every record.
    ///
    /// # Errors
    /// Returns an error if the request is invalid or the node has no memory for it now. The request
    /// has no effect in that case.
    pub fn prepare(&self, request: Produce<'_>) -> Result<Prepared, BrokerError> {
        let services = self
            .session
            .authorize(Operation::Write, Resource::Topic(request.topic))?;
        services
            .appender
            .prepare(request, &*services.queues)
            .and_then(|it| self.admit(it))
    }

    /// Like [`Self::prepare`], for a batch of a transaction. It is always acknowledged by a quorum.
    ///
    /// # Errors
    /// Also returns an error if the batch lacks the transactional attribute.
    pub fn prepare_transactional(
        &self,
        request: Produce<'_>,
        id: &TransactionalId,
        version: TransactionVersion,
    ) -> Result<Prepared, BrokerError> {
        self.session
            .check(Operation::Write, Resource::TransactionalId(id))?;
        let services = self
            .session
            .authorize(Operation::Write, Resource::Topic(request.topic))?;
        let prepared =
            services
                .appender
                .prepare_in(Some((id, version)), request, &*services.queues);
        prepared.and_then(|it| self.admit(it))
    }

    fn admit(&self, prepared: Prepared) -> Result<Prepared, BrokerError> {
        let (caller, traffic) = (self.session.caller(), self.session.traffic());
        let prepared = prepared.of_holder(&caller.holder())?;
        traffic.produced(prepared.records(), prepared.size() as u64);
        Ok(prepared)
    }
}

/// The requests of a session about records.
#[derive(Clone, Copy, Debug)]
pub struct RecordCalls<'a> {
    session: &'a Session,
}

impl Session {
    /// Returns the requests about records.
    pub fn records(&self) -> RecordCalls<'_> {
        RecordCalls { session: self }
    }

    pub(super) fn quota_client(&self) -> QuotaClient {
        QuotaClient {
            user: self.caller().principal().clone(),
            id: self.client_id(),
        }
    }

    /// Returns the throttle time that `ask` finds. A cluster without quotas skips the search.
    fn ask_quotas(&self, ask: impl FnOnce(&Quotas, &QuotaClient) -> Duration) -> Duration {
        let services = self.unrestricted();
        match services.node.metadata.has_quotas() {
            true => ask(&services.fetcher.quotas, &self.quota_client()),
            false => Duration::ZERO,
        }
    }
}

impl<'a> RecordCalls<'a> {
    /// Admits the work of a produce request. See [`quipu_node::Intake::admit`].
    pub fn admit(self, work: Work) -> Result<Ticket, BoxFuture<'static, Ticket>> {
        self.session.unrestricted().appender.intake.admit(work)
    }

    /// Charges the batches of a produce request to the client's quota. Pass each batch to
    /// [`ChargedProduce::prepare`] afterwards.
    pub fn charge_produce(self, bytes: usize) -> ChargedProduce<'a> {
        let session = self.session;
        ChargedProduce {
            session,
            throttle: session.ask_quotas(|it, client| it.charge(client, Traffic::Produce, bytes)),
        }
    }

    /// Charges a fetch response to the client's quota. Returns the time for which the server must
    /// read no further request of the client, in whole milliseconds and at most 30 s.
    ///
    /// [`RecordCalls::fetch`] charges nothing, because a server may filter or decode the batches.
    pub fn charge_fetch(self, bytes: usize) -> Duration {
        self.session.traffic().fetched(bytes);
        self.session
            .ask_quotas(|it, client| it.charge(client, Traffic::Fetch, bytes))
    }

    /// Returns the remaining throttle time of the client, at most 30 s.
    pub fn throttle_time(self, traffic: Traffic) -> Duration {
        self.session
            .ask_quotas(|it, client| it.throttle_time(client, traffic))
    }

    /// Returns the maximum size of a fetch response, in bytes. It depends on the client's quota and
    /// the free memory of the node.
    pub fn max_fetch_bytes(self) -> usize {
        let (services, client) = (self.session.unrestricted(), self.session.quota_client());
        let quota = services
            .fetcher
            .quotas
            .max_burst_bytes(&client, Traffic::Fetch);
        quota.min(self.session.memory().response_room())
    }

    /// Takes memory for a fetch response. The caller keeps the permit until the response is sent.
    ///
    /// # Errors
    /// Returns an error if the memory is not available now.
    pub fn take_response_memory(self, bytes: usize) -> Result<MemoryPermit, BrokerError> {
        self.session.memory().take_for_response(bytes)
    }

    /// Runs the decompression for a response. See [`quipu_node::Decompression::run`].
    ///
    /// # Errors
    /// Returns an error if the node stops.
    pub async fn decompress<T: Send + 'static>(
        self,
        bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, BrokerError> {
        let decompression = &self.session.unrestricted().fetcher.node.decompression;
        decompression
            .run(self.session.caller().holder(), bytes, work)
            .await
    }

    /// Takes memory for batches that a client may ask for soon, unless responses may need it.
    pub fn take_spare_memory(self, bytes: usize) -> Option<MemoryPermit> {
        self.session.memory().take_spare(bytes)
    }

    /// Returns batches from an offset on. Waits until there are enough bytes or the maximum wait
    /// time has passed. The batches include markers and aborted records, as Kafka clients expect;
    /// see [`Fetched::into_visible`].
    ///
    /// # Errors
    /// Returns an error if this node does not serve the partition or the offset is out of range.
    pub fn fetch(self, request: Fetch<'a>) -> BoxFuture<'a, Result<Fetched, BrokerError>> {
        self.fetch_checked(request, None, None)
    }

    /// Like [`Self::fetch`].
    ///
    /// # Errors
    /// Also returns an error if an id is given and the topic has another one, or if a baseline is
    /// given and does not accept a loss.
    pub fn fetch_checked(
        self,
        request: Fetch<'a>,
        topic_id: Option<TopicId>,
        baseline: Option<Baseline>,
    ) -> BoxFuture<'a, Result<Fetched, BrokerError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Read, Resource::Topic(request.topic))?;
            let (topic, may_wait) = (request.topic, !request.max_wait.is_zero());
            let fetched = services
                .fetcher
                .fetch(request, topic_id, baseline, &self.session.reader())
                .await?;
            if may_wait {
                self.session
                    .check(Operation::Read, Resource::Topic(topic))?;
            }
            Ok(fetched)
        })
    }

    /// Streams a partition from an offset on, up to `end` if it is given. A message has at most
    /// the request's `max_bytes`, or one batch. The stream charges each message to the client's
    /// quota. It skips markers and, with [`Isolation::ReadCommitted`], aborted batches, so a
    /// message can be empty. See [`PartitionReader::checked`] for the baseline.
    ///
    /// # Errors
    /// Returns an error if this node does not serve the partition. If the offset is out of range,
    /// the first message reports it.
    pub fn fetch_stream(
        self,
        request: &Fetch<'_>,
        baseline: Option<Baseline>,
        end: Option<Offset>,
    ) -> Result<FetchStream, BrokerError> {
        let (reader, services) = (self.open(request, None)?, self.session.unrestricted());
        Ok(FetchStream {
            stream: services.fetcher.fetch_stream(
                self.session.quota_client(),
                self.session.memory(),
                reader.checked(baseline),
                end,
            )?,
            grant: self.session.grant(&[(ResourceType::Topic, request.topic)]),
            traffic: self.session.traffic(),
        })
    }

    /// Finds a partition for [`Self::poll`]. The topic must have the id, if one is given.
    ///
    /// # Errors
    /// Returns an error if this node does not serve the partition.
    pub fn open(
        self,
        request: &Fetch<'_>,
        topic_id: Option<TopicId>,
    ) -> Result<PartitionReader, BrokerError> {
        let services = self
            .session
            .authorize(Operation::Read, Resource::Topic(request.topic))?;
        services
            .fetcher
            .open(request, topic_id, &self.session.reader())
    }

    /// Like [`Self::fetch`] for several partitions. If the authentication ends during the wait, the
    /// results are empty, so that the client can renew it without an error.
    pub fn poll(
        self,
        readers: &'a [PartitionReader],
        limits: PollLimits,
    ) -> BoxFuture<'a, Vec<Result<Fetched, BrokerError>>> {
        Box::pin(async move {
            let session = self.session;
            let mut results = session.unrestricted().fetcher.poll(readers, limits).await;
            for (reader, result) in readers.iter().zip(&mut results) {
                let Ok(fetched) = result else { continue };
                if session.caller().check_authenticated().is_err() {
                    fetched.withhold(reader);
                } else if let Err(error) =
                    session.check(Operation::Read, Resource::Topic(reader.topic()))
                {
                    *result = Err(error);
                }
            }
            results
        })
    }

    /// Returns the leader and its epoch, for the error of a request that was authorized.
    pub fn leader_hint(self, key: PartitionKey) -> Option<(NodeId, LeaderEpoch)> {
        self.session.unrestricted().node.leader_hint(key)
    }

    /// Looks up an offset. If no record is as new as the requested timestamp, returns the latest
    /// offset.
    ///
    /// # Errors
    /// Returns an error if this node does not serve the partition.
    pub fn list_offset(
        self,
        topic: &'a str,
        partition: PartitionId,
        query: OffsetQuery,
        isolation: Isolation,
    ) -> BoxFuture<'a, Result<ListedOffset, BrokerError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Describe, Resource::Topic(topic))?;
            services
                .node
                .list_offset(topic, partition, query, isolation)
                .await
        })
    }

    /// Like [`Self::list_offset`], for the start or the end of a read.
    ///
    /// # Errors
    /// Also returns an error if the query refuses a range that lacks records.
    pub fn range_bound(
        self,
        topic: &'a str,
        partition: PartitionId,
        query: RangeQuery,
        isolation: Isolation,
    ) -> BoxFuture<'a, Result<RangeBound, BrokerError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Describe, Resource::Topic(topic))?;
            let node = &services.node;
            node.range_bound(topic, partition, query, isolation).await
        })
    }

    /// Looks up the end offset of a leader epoch. Returns `None` if the epoch is newer than all
    /// known ones.
    ///
    /// # Errors
    /// Returns an error if this node does not serve the partition.
    pub fn end_offset_for_epoch(
        self,
        topic: &'a str,
        partition: PartitionId,
        epoch: LeaderEpoch,
    ) -> BoxFuture<'a, Result<Option<EpochEnd>, BrokerError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Describe, Resource::Topic(topic))?;
            services
                .node
                .end_offset_for_epoch(topic, partition, epoch)
                .await
        })
    }

    /// Permanently deletes the records before an offset, or all records if `before` is `None`.
    /// Returns the new log start offset.
    ///
    /// # Errors
    /// Returns an error if this node does not lead the partition, the offset is beyond its end, or
    /// the role of the topic forbids it.
    pub fn delete_records(
        self,
        topic: &'a str,
        partition: PartitionId,
        before: Option<Offset>,
    ) -> BoxFuture<'a, Result<Offset, BrokerError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Delete, Resource::Topic(topic))?;
            let readers = Readers {
                node: Arc::clone(&services.node),
                queues: Arc::clone(&services.queues),
                streams: Arc::clone(&services.streams),
            };
            let check = |topic: Arc<Topic>, key, before| async move {
                readers.check_trim(&topic, key, before).await
            };
            let start = services
                .node
                .delete_records(topic, partition, before, check)
                .await?;
            self.session.caller().audit_change(format_args!(
                "deleted the records before offset {start} in partition {partition} of {topic}"
            ));
            Ok(start)
        })
    }

    /// Returns a new producer id. Each id is assigned only once. The client needs `Write` on any
    /// topic, or `IdempotentWrite` on the cluster.
    ///
    /// # Errors
    /// Returns an error if the cluster metadata cannot be changed now.
    pub fn next_producer_id(self) -> BoxFuture<'a, Result<ProducerId, BrokerError>> {
        Box::pin(async move {
            let services = match self
                .session
                .caller()
                .evaluate(|rights| rights.allows_any(Operation::Write, ResourceType::Topic))?
            {
                true => self.session.unrestricted(),
                false => self
                    .session
                    .authorize(Operation::IdempotentWrite, Resource::Cluster)?,
            };
            services.node.controller()?.next_producer_id().await
        })
    }
}
