//! The rights and quotas of requests with plain records.

use std::sync::Arc;

use futures::future::BoxFuture;
use quipu_coordinator::group::GroupId;
use quipu_metadata::{BrokerError, Topic};
use quipu_model::{PartitionId, TopicId, acl::Operation, batch::Record};
use quipu_node::Records;
use quipu_plain::{
    AppendedRecord, Client, ConsumerOptions, ConsumerToken, KeyAnswer, KeyAppend, KeyAppended,
    KeyRead, KeyRecords, PartitionRead, Plain, Positions, ProducerToken, ReadBatches, Reads,
    TopicKey,
};

use super::session::{Resource, Session};

/// The requests of a session with plain records.
#[derive(Clone, Copy, Debug)]
pub struct PlainCalls<'a> {
    session: &'a Session,
}

impl Session {
    /// Returns the requests with plain records.
    pub fn plain(&self) -> PlainCalls<'_> {
        PlainCalls { session: self }
    }
}

impl<'a> PlainCalls<'a> {
    /// Authorizes [`Plain::open_producer`].
    pub fn open_producer(
        self,
        topic: &'a str,
    ) -> BoxFuture<'a, Result<ProducerToken, BrokerError>> {
        Box::pin(async move {
            let plain = self.authorize(Operation::Write, topic)?;
            plain.open_producer(topic).await
        })
    }

    /// Authorizes [`Plain::append`], and charges the records to the client's quota.
    pub fn append(
        self,
        token: &'a ProducerToken,
        records: Vec<Record>,
    ) -> BoxFuture<'a, Result<(ProducerToken, Vec<AppendedRecord>), BrokerError>> {
        Box::pin(async move {
            // An earlier attempt can have had the right.
            let plain = self.authorize(Operation::Write, token.topic.as_str());
            let plain = plain.map_err(|it| BrokerError::indefinite(it.reason, it.message))?;
            let (count, bytes) = (records.len(), records.size());
            self.session.memory().wait_for_room(bytes).await;
            let admitted = self.session.memory().admit_arrived_request(bytes);
            let _share = admitted.map_err(|it| BrokerError::indefinite(it.reason, it.message))?;
            self.session.records().charge_produce(bytes);
            let on_accepted = || self.session.traffic().produced(count as u64, bytes as u64);
            let holder = self.session.caller().holder();
            plain.append(token, records, &holder, &on_accepted).await
        })
    }

    /// Authorizes [`Plain::read`], also after its wait. The server charges the result to the
    /// client's quota.
    pub fn read(
        self,
        (name, id): (&'a str, Option<TopicId>),
        partition: PartitionId,
        request: PartitionRead,
    ) -> BoxFuture<'a, Result<(Arc<Topic>, ReadBatches), BrokerError>> {
        Box::pin(async move {
            let plain = self.authorize(Operation::Read, name)?;
            let read = plain.read(name, id, partition, request).await?;
            self.session.check(Operation::Read, Resource::Topic(name))?;
            Ok(read)
        })
    }

    /// Authorizes [`Plain::read_key`], also after its wait. The server charges the result to the
    /// client's quota.
    pub fn read_key(
        self,
        key: TopicKey<'a>,
        request: KeyRead,
    ) -> BoxFuture<'a, Result<KeyAnswer<KeyRecords>, BrokerError>> {
        Box::pin(async move {
            let topic = key.topic;
            let plain = self.authorize(Operation::Read, topic)?;
            let read = plain.read_key(key, request).await?;
            self.session
                .check(Operation::Read, Resource::Topic(topic))?;
            Ok(read)
        })
    }

    /// Checks the rights for [`Self::append_to_key`]. A conflict tells of other records, so it also
    /// needs the right to read.
    ///
    /// # Errors
    /// Returns an error if a right is missing.
    pub fn check_append_to_key(self, topic: &str) -> Result<(), BrokerError> {
        self.session
            .check(Operation::Write, Resource::Topic(topic))?;
        self.session.check(Operation::Read, Resource::Topic(topic))
    }

    /// Authorizes [`Plain::append_to_key`], and charges the records to the client's quota.
    pub fn append_to_key(
        self,
        key: TopicKey<'a>,
        append: KeyAppend,
    ) -> BoxFuture<'a, Result<KeyAnswer<KeyAppended>, BrokerError>> {
        Box::pin(async move {
            let is_first = append.is_first_attempt;
            let refused = |error| KeyAppend::outcome_of(is_first, error);
            self.check_append_to_key(key.topic).map_err(refused)?;
            let plain = self
                .authorize(Operation::Write, key.topic)
                .map_err(refused)?;
            let count = append.records.len();
            let bytes = append.records.size() + count * key.key.len();
            self.session.memory().wait_for_room(bytes).await;
            let admitted = self.session.memory().admit_arrived_request(bytes);
            let _share = admitted.map_err(refused)?;
            self.session.records().charge_produce(bytes);
            let appended = plain.append_to_key(key, append).await?;
            self.session.traffic().produced(count as u64, bytes as u64);
            Ok(appended)
        })
    }

    /// Authorizes [`Plain::open_consumer`].
    pub fn open_consumer(
        self,
        group: GroupId,
        topic: &'a str,
        options: ConsumerOptions,
    ) -> BoxFuture<'a, Result<ConsumerToken, BrokerError>> {
        Box::pin(async move {
            let plain = self.authorize_member(&group, topic)?;
            plain
                .open_consumer(group, topic, options, self.client())
                .await
        })
    }

    /// Authorizes [`Plain::poll`], also after its wait. The server charges the records that it
    /// delivers to the client's quota.
    pub fn poll(
        self,
        token: ConsumerToken,
        positions: Positions,
        max_bytes: usize,
    ) -> BoxFuture<'a, Result<(ConsumerToken, Reads), BrokerError>> {
        Box::pin(async move {
            let (group, topic) = (&token.member.group, token.member.topic.as_str());
            let plain = self.authorize_member(group, topic)?;
            let polled = plain
                .poll(&token, &positions, self.client(), max_bytes)
                .await?;
            self.authorize_member(group, topic)?;
            Ok(polled)
        })
    }

    /// Authorizes [`Plain::close_consumer`].
    pub fn close_consumer(self, token: ConsumerToken) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            let plain = self.authorize_member(&token.member.group, token.member.topic.as_str())?;
            plain.close_consumer(token, self.client()).await
        })
    }

    fn authorize(self, operation: Operation, topic: &str) -> Result<&'a Plain, BrokerError> {
        let services = self.session.authorize(operation, Resource::Topic(topic))?;
        Ok(&services.plain)
    }

    fn authorize_member(self, group: &GroupId, topic: &str) -> Result<&'a Plain, BrokerError> {
        self.session
            .check(Operation::Read, Resource::Group(group))?;
        self.authorize(Operation::Read, topic)
    }

    fn client(self) -> Client {
        Client {
            id: self.session.client_id().to_string(),
            host: self.session.caller().address().to_string(),
            holder: self.session.caller().holder(),
        }
    }
}
