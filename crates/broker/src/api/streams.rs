//! Streams that outlive their request. Each ends when the client loses the right to it.

use std::sync::Arc;

use futures::future::BoxFuture;
use quipu_coordinator::group::{Join, MemberNotification};
use quipu_metadata::BrokerError;
use quipu_model::{PartitionKey, TopicId};
use quipu_node::TrafficCounters;
use quipu_queues::{Taken, record_bytes};

use super::session::Session;
use crate::access::Grant;

/// The stream of a consumer that follows a partition.
#[derive(Debug)]
pub struct FetchStream {
    pub(super) stream: quipu_node::FetchStream,
    pub(super) grant: Grant,
    pub(super) traffic: Arc<TrafficCounters>,
}

impl FetchStream {
    /// Returns the id of the topic. The stream never continues in a later topic with its name.
    pub fn topic_id(&self) -> TopicId {
        self.stream.topic_id()
    }

    /// Ends the stream after its next message.
    pub fn limit_to_one_message(&mut self) {
        self.stream.limit_to_one_message();
    }

    /// Returns the next batches as soon as there are some, and the client has memory for them.
    /// Returns `None` after the last requested offset.
    ///
    /// # Errors
    /// Returns an error if the client may no longer read the topic, or if the partition is no
    /// longer served or no longer contains the offset. The stream then ends.
    pub async fn next(&mut self) -> Result<Option<quipu_node::Streamed>, BrokerError> {
        let next = self.grant.guard(self.stream.next()).await??;
        Ok(next.inspect(|it| self.traffic.fetched(it.fetched.batches.len())))
    }
}

/// Locks the messages of a queue for one member.
#[derive(Debug)]
pub struct QueueReceiver {
    pub(super) receiver: quipu_queues::QueueReceiver,
    pub(super) deliveries: Arc<quipu_queues::Deliveries>,
    pub(super) grant: Grant,
    pub(super) traffic: Arc<TrafficCounters>,
}

impl QueueReceiver {
    /// Resolves when [`QueueReceiver::take`] may find messages or fail. This method is cancel safe.
    pub async fn ready(&mut self) {
        let _ = self.grant.guard(self.receiver.ready()).await;
    }

    /// Locks available messages and charges them to the client's quota. If the future is dropped,
    /// messages may stay locked until their locks expire.
    ///
    /// # Errors
    /// Returns an error if the client may no longer read the queue, if the queue no longer exists,
    /// or if all its partitions have been unreachable for 10 seconds.
    pub fn take(&mut self, max_messages: u32) -> BoxFuture<'_, Result<Taken, BrokerError>> {
        Box::pin(async move {
            self.grant.check()?;
            let taken = self.receiver.take(max_messages).await?;
            // A client can delay the request for any time by not reading its other responses.
            if let Err(error) = self.grant.check() {
                self.receiver.requeue(taken).await;
                return Err(error);
            }
            let sizes = taken.messages.iter().map(|it| record_bytes(&it.record));
            self.traffic.fetched(sizes.sum());
            self.deliveries.count(taken.messages.len() as u64);
            Ok(taken)
        })
    }
}

/// A member's connection to its coordinator. Each method fails if the client may no longer read the
/// group, or if the coordinator rejects the request or has stopped.
#[derive(Debug)]
pub struct MemberSession {
    pub(super) member: quipu_node::MemberSession,
    pub(super) grant: Grant,
}

impl MemberSession {
    /// Waits for the next notification. Returns `None` if the session has ended.
    pub async fn notification(&mut self) -> Result<Option<MemberNotification>, BrokerError> {
        self.grant.guard(self.member.notification()).await
    }

    /// Adds the member to its group, or changes its subscription.
    pub fn join<'a>(
        &'a self,
        session: &'a Session,
        mut join: Join,
    ) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            self.grant.check()?;
            session.authorize_subscription(join.spec.topics.iter())?;
            join.spec.subscriber = session.subscriber()?;
            self.member.join(join, session.applicant()).await
        })
    }

    /// Restarts the member's session timeout.
    pub async fn heartbeat(&self) -> Result<(), BrokerError> {
        self.grant.check()?;
        self.member.heartbeat().await
    }

    /// Confirms that the member has stopped reading partitions that were revoked in `epoch`.
    pub fn release(
        &self,
        epoch: u64,
        partitions: Vec<PartitionKey>,
    ) -> BoxFuture<'_, Result<(), BrokerError>> {
        Box::pin(async move {
            self.grant.check()?;
            self.member.release(epoch, partitions).await
        })
    }

    /// Removes the member from its group.
    pub fn leave(self) -> BoxFuture<'static, Result<(), BrokerError>> {
        Box::pin(async move {
            self.grant.check()?;
            self.member.leave().await
        })
    }
}
