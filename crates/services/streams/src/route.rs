//! Brings an operation to its leader, and repeats it after a failover.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use prost::Message;
use quipu_metadata::{BrokerError, Outcome, Reason};
use quipu_model::{TopicConfig, TopicId};
use quipu_proto::peer::v1::{
    KeyCall, StreamCall, StreamReply, key_call::Action as KeyAction, stream_call::Operation,
    streams_client::StreamsClient, streams_server,
};
use tokio::time::{Instant, sleep};
use tonic::{Request, Response, Status};

use crate::{
    ledger::Reader,
    operations::unknown_operation,
    streams::{Streams, partition_of},
};

/// The time for which an operation waits for a leader.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(15);
const BACKOFF: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(50));
const MAX_REPLY_BYTES: usize = 2 * TopicConfig::MAX_MESSAGE_BYTES_LIMIT as usize;

impl Streams {
    /// Performs an operation on the stream in a topic, or on the key store.
    ///
    /// # Errors
    /// Returns an error if the operation is refused, or if there is no leader for 15 seconds.
    pub fn call(
        &self,
        topic: TopicId,
        operation: Operation,
    ) -> BoxFuture<'_, Result<StreamReply, BrokerError>> {
        Box::pin(async move {
            let (deadline, token) = (Instant::now() + TIMEOUT, rand::random::<u64>().max(1));
            let (mut backoff, mut outcome) = (BACKOFF.0, Outcome::Definite);
            loop {
                let error = match self.attempt(topic, token, operation.clone()).await {
                    Ok(reply) => return Ok(reply),
                    Err(error) => error,
                };
                if error.outcome == Outcome::Indefinite {
                    outcome = Outcome::Indefinite;
                }
                let image = self.node.metadata.image();
                let is_deleted = image.topic_by_id(topic).is_none();
                if is_deleted {
                    return Err(BrokerError::new(
                        Reason::UnknownTopic,
                        "the stream was deleted",
                    ));
                }
                let may_pass = match error.reason {
                    Reason::QueueFull | Reason::DiskFull => false,
                    // The partition has forgotten the lane, which can take a new epoch at once.
                    Reason::EarlierBatchMissing => outcome == Outcome::Indefinite,
                    // The metadata of the leader differs from that of this node.
                    Reason::UnknownTopic => true,
                    reason => reason.is_retryable(),
                };
                if !may_pass || Instant::now() >= deadline || self.node.stop.is_cancelled() {
                    return Err(BrokerError { outcome, ..error });
                }
                sleep(backoff).await;
                backoff = BACKOFF.1.min(backoff * 2);
            }
        })
    }

    async fn attempt(
        &self,
        topic: TopicId,
        token: u64,
        operation: Operation,
    ) -> Result<StreamReply, BrokerError> {
        let key = partition_of(topic);
        let leader = self.node.leader_of(key);
        if leader == Some(self.node.id) {
            return self.perform(topic, token, operation).await;
        }
        if leader.is_none()
            && let Some(replica) = self.node.table.replica(key)
        {
            replica.request_election();
        }
        let call = StreamCall {
            topic_id: Bytes::copy_from_slice(topic.as_bytes()),
            token,
            operation: Some(operation),
        };
        let calling = self.node.call_leader(key, leader, |channel| async {
            let client = StreamsClient::new(channel);
            client
                .max_decoding_message_size(MAX_REPLY_BYTES)
                .perform(call)
                .await
        });
        let mut reply = Box::pin(calling).await?;
        reply
            .error
            .take()
            .map_or(Ok(reply), |error| Err(error.into()))
    }

    async fn perform(
        &self,
        topic: TopicId,
        token: u64,
        operation: Operation,
    ) -> Result<StreamReply, BrokerError> {
        if let Operation::Keys(call) = operation {
            return self.perform_on_keys(call, token).await;
        }
        let led = self.led(topic).await?;
        if let Operation::Length(_) | Operation::Range(_) | Operation::Describe(_) = operation {
            led.confirm_log().await?;
        }
        let result = match operation {
            Operation::Append(batch) => Box::pin(self.append(&led, batch)).await,
            Operation::Length(_) => led.length().await,
            Operation::Range(range) => Box::pin(led.range(range)).await,
            Operation::Trim(trim) => Box::pin(led.trim(trim)).await,
            Operation::Delete(it) => Box::pin(led.delete(it.ids)).await,
            Operation::Describe(wanted) => Box::pin(led.describe(wanted)).await,
            Operation::Wait(seen) => Box::pin(led.wait(|| async { Ok(seen) })).await,
            Operation::Group(call) => {
                let reader = Reader {
                    group: call.group,
                    consumer: call.consumer,
                    token,
                };
                let action = call.action.ok_or_else(unknown_operation)?;
                Box::pin(led.perform_in_group(reader, action)).await
            }
            Operation::Keys(_) => unreachable!("keys have no stream"),
        };
        if result
            .as_ref()
            .is_err_and(|it| it.reason == Reason::UnknownGroup)
        {
            // A deposed leader does not know the newest groups.
            Box::pin(led.state.ledger.handle.read(|_| ())).await?;
        }
        result.map_err(|error| self.node.with_partition_name(partition_of(topic), error))
    }

    async fn perform_on_keys(&self, call: KeyCall, token: u64) -> Result<StreamReply, BrokerError> {
        let starting = || {
            BrokerError::new(
                Reason::CoordinatorLoading,
                "the key store is starting: retry shortly",
            )
        };
        let keys = self.keys.read().upgrade().ok_or_else(starting)?;
        if !matches!(call.action, Some(KeyAction::Read(_) | KeyAction::Scan(_))) {
            keys.handle.check_space()?;
        }
        let performing = keys
            .handle
            .call_confirmed(move |it, now, effects| it.perform((call, token), now, effects));
        Box::pin(performing).await?
    }
}

/// The gRPC service `quipu.peer.v1.Streams`.
#[derive(Clone, Debug)]
pub struct StreamsService {
    pub streams: Arc<Streams>,
}

#[tonic::async_trait]
impl streams_server::Streams for StreamsService {
    async fn perform(&self, request: Request<StreamCall>) -> Result<Response<StreamReply>, Status> {
        let StreamCall {
            topic_id,
            token,
            operation,
        } = request.into_inner();
        let performing = async {
            let topic = TopicId::from_bytes(topic_id[..].try_into().unwrap_or_default());
            let reply = self
                .streams
                .perform(topic, token, operation.ok_or_else(unknown_operation)?)
                .await?;
            match reply.encoded_len() <= MAX_REPLY_BYTES {
                true => Ok(reply),
                false => Err(BrokerError::new(
                    Reason::InvalidRequest,
                    "the reply exceeds 64 MiB: use a smaller COUNT",
                )),
            }
        };
        Ok(Response::new(performing.await.unwrap_or_else(|error| {
            StreamReply {
                error: Some(error.into()),
                ..StreamReply::default()
            }
        })))
    }
}
