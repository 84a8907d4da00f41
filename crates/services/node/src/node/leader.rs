//! Brings a call to the leader of a partition, on this node or on another one.

use std::{pin::pin, time::Duration};

use futures::future::{BoxFuture, Either, select};
use quipu_metadata::{BrokerError, NodeAddress, Outcome, Reason};
use quipu_model::{NodeId, PartitionKey};
use quipu_replication::AppendError;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::{Node, retry::is_transient};
use crate::routing::PeerChannel;

/// The interval at which a forwarded call checks whether its leader was replaced.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time that an attempt has for its answer after the deadline of its call.
pub(crate) const LAST_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// The answer of another node, or the reason why there is none.
pub type PeerReply<T> = Result<Result<T, BrokerError>, Status>;

/// A request for the leader of a partition.
pub trait LeaderCall: Sync {
    type Reply: Send;

    /// Whether the call may be repeated after an attempt with an unknown outcome.
    const IS_IDEMPOTENT: bool = true;
    /// The time limit of one attempt on another node.
    const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

    /// Performs the call on this node. Fails if the node does not lead the partition.
    fn perform(
        &self,
        key: PartitionKey,
    ) -> impl Future<Output = Result<Self::Reply, BrokerError>> + Send;

    /// Sends the call to the peer service of another node, which performs it.
    fn send(
        &self,
        key: PartitionKey,
        channel: PeerChannel,
    ) -> impl Future<Output = PeerReply<Self::Reply>> + Send;

    /// Corrects the reply of a repetition for the effects that an earlier attempt may have had.
    fn after_unknown_attempt(reply: Self::Reply) -> Self::Reply {
        reply
    }
}

impl Node {
    pub fn leader_of(&self, key: PartitionKey) -> Option<NodeId> {
        self.leaders
            .newest(key, self.table.replica(key).as_ref())
            .map(|(leader, _)| leader)
    }

    /// Brings a call to the leader, and repeats it while the leader changes.
    ///
    /// # Errors
    /// Returns an error if the call is refused, if the topic was deleted, or if the partition has
    /// no leader until the deadline.
    pub fn on_leader<'a, C: LeaderCall + Send + 'a>(
        &'a self,
        key: PartitionKey,
        call: C,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<C::Reply, BrokerError>> {
        Box::pin(async move {
            let may_repeat = |error: &BrokerError| {
                is_transient(error) && (C::IS_IDEMPOTENT || error.outcome == Outcome::Definite)
            };
            let attempt = || self.attempt(key, &call, deadline + LAST_ATTEMPT_TIMEOUT);
            Ok(match self.retry(deadline, may_repeat, attempt).await? {
                (reply, Outcome::Definite) => reply,
                (reply, Outcome::Indefinite) => C::after_unknown_attempt(reply),
            })
        })
    }

    /// Brings a call to the present leader once. The errors are those of [`Node::on_leader`].
    pub fn try_on_leader<'a, C: LeaderCall + Send + 'a>(
        &'a self,
        key: PartitionKey,
        call: C,
    ) -> BoxFuture<'a, Result<C::Reply, BrokerError>> {
        Box::pin(async move {
            self.attempt(key, &call, Instant::now() + C::ATTEMPT_TIMEOUT)
                .await
        })
    }

    async fn attempt<C: LeaderCall>(
        &self,
        key: PartitionKey,
        call: &C,
        limit: Instant,
    ) -> Result<C::Reply, BrokerError> {
        let result = match self.remote_leader(key)? {
            None => call.perform(key).await,
            Some(leader) => Box::pin(self.send_call(key, call, leader, limit)).await,
        };
        result.map_err(|error| match error.reason {
            // The leader has other metadata than this node. The next attempt notices a deletion.
            Reason::UnknownTopic | Reason::UnknownPartition => BrokerError {
                reason: Reason::NotLeader,
                ..error
            },
            _ => self.with_partition_name(key, error),
        })
    }

    /// Returns the leader, or `None` if it is this node. Fails unless a leader is reachable.
    pub(crate) fn remote_leader(
        &self,
        key: PartitionKey,
    ) -> Result<Option<NodeAddress>, BrokerError> {
        if self.metadata.image().topic_by_id(key.topic).is_none() {
            let message = "the topic was deleted during the request";
            return Err(BrokerError::new(Reason::UnknownTopic, message));
        }
        let address = match self.leader_hint(key) {
            Some((leader, _)) if leader == self.id => return Ok(None),
            leader => leader.and_then(|(leader, _)| self.node_addresses.address_of(leader)),
        };
        address.map(Some).ok_or_else(|| {
            if let Some(replica) = self.table.replica(key) {
                replica.request_election();
            }
            self.append_error(key, AppendError::NotLeader { key, leader: None })
        })
    }

    /// Fails early if the leader is replaced or becomes unreachable.
    async fn send_call<C: LeaderCall>(
        &self,
        key: PartitionKey,
        call: &C,
        leader: NodeAddress,
        limit: Instant,
    ) -> Result<C::Reply, BrokerError> {
        let limit = limit.min(Instant::now() + C::ATTEMPT_TIMEOUT);
        let send = |channel| async move { call.send(key, channel).await.map(tonic::Response::new) };
        let calling = pin!(self.peers.call(&leader, send, limit));
        match select(calling, self.when_replaced(key, &leader, limit)).await {
            Either::Left((reply, _)) => reply?,
            Either::Right((error, _)) => Err(error),
        }
    }

    /// Returns the error of a call whose leader was replaced, or whose time is over.
    fn when_replaced<'a>(
        &'a self,
        key: PartitionKey,
        leader: &'a NodeAddress,
        limit: Instant,
    ) -> BoxFuture<'a, BrokerError> {
        Box::pin(async move {
            let leads = || self.leader_hint(key).is_some_and(|it| it.0 == leader.id);
            while leads() && Instant::now() < limit {
                sleep(LEADER_POLL_INTERVAL).await;
            }
            // After a planned transfer, the answer of the previous leader may be on its way.
            sleep(LEADER_POLL_INTERVAL).await;
            let message = format!("{leader} did not answer for {key}: retry shortly");
            BrokerError::indefinite(Reason::TimedOut, message)
        })
    }
}
