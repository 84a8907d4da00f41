//! Sends a numbered request to the leader, as often as needed.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use bytes::Bytes;
use quipu_keyspace::{Outcome, Request};
use quipu_metadata::BrokerError;
use quipu_model::PartitionKey;
use quipu_node::{LeaderCall, PeerChannel, PeerReply};
use quipu_proto::peer::v1::{ExecuteCommands, StreamCall, stream_call::Operation};

use crate::{
    key_state::{
        client::{User, writes},
        numbers::repeated,
    },
    operations::unknown_operation,
    peer::exchange,
    streams::Streams,
};

pub(super) struct Attempts<'a> {
    pub(super) streams: &'a Arc<Streams>,
    pub(super) request: Arc<Request>,
    user: User,
    /// Whether an attempt may have reached a leader, and the outcome is unknown.
    pub(super) is_in_doubt: AtomicBool,
}

impl<'a> Attempts<'a> {
    pub(super) fn new(streams: &'a Arc<Streams>, request: Request, user: User) -> Self {
        Self {
            streams,
            request: Arc::new(request),
            user,
            is_in_doubt: AtomicBool::new(false),
        }
    }

    /// The leader logs the outcome of a repeated write even if it changes nothing. An earlier
    /// attempt could otherwise arrive later, and pop a job for nobody.
    fn next_attempt(&self) -> Arc<Request> {
        match self.is_in_doubt.swap(true, Relaxed) && self.request.steps.iter().any(writes) {
            true => Arc::new(Request {
                origin: repeated(self.request.origin),
                ..Request::clone(&self.request)
            }),
            false => Arc::clone(&self.request),
        }
    }
}

impl LeaderCall for &Attempts<'_> {
    type Reply = Outcome;

    async fn perform(&self, _: PartitionKey) -> Result<Outcome, BrokerError> {
        let (request, user) = (self.next_attempt(), self.user.clone());
        self.streams.execute_here(request, user).await
    }

    async fn send(&self, key: PartitionKey, channel: PeerChannel) -> PeerReply<Outcome> {
        let call = StreamCall {
            topic_id: Bytes::copy_from_slice(key.topic.as_bytes()),
            token: 0,
            operation: Some(Operation::Execute(ExecuteCommands {
                request: self.next_attempt().pack(),
                user: self.user.as_ref().map(|it| it.identity()),
            })),
        };
        let reply = exchange(channel, call).await?.into_inner();
        Ok(match reply.error {
            Some(error) => Err(error.into()),
            None => Outcome::unpack(reply.outcome).ok_or_else(unknown_operation),
        })
    }
}
