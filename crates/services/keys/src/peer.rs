//! The messages for the leader of the keyspace. They share the service `quipu.peer.v1.Streams`.

use std::time::Duration;

use bytes::Bytes;
use quipu_keyspace::{Era, Outcome};
use quipu_metadata::{BrokerError, Reason};
use quipu_node::{PeerChannel, PeerReply, PeerService, WireReply};
use quipu_proto::{
    peer::v1::{
        KeyItem, KeyspaceReply, StreamCall, StreamReply, stream_call::Operation,
        streams_client::StreamsClient,
    },
    v1::Error,
};

use crate::keys::{KEYS, Keys};

/// The time for which a request waits for a leader.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(15);
/// It is below the time limit of a call to another node.
pub(crate) const MAX_WAIT: Duration = Duration::from_secs(5);

pub(crate) fn unknown_operation() -> BrokerError {
    let message = "the leader of the keyspace does not know this operation: upgrade all nodes";
    BrokerError::new(Reason::UpgradeRequired, message)
}

/// The reply to a call about a hold. It has an era if the hold is granted.
pub(crate) struct Granted(pub(crate) Option<Era>);

/// The reply to a wait for the commands of a node.
pub(crate) struct HaveFinished(pub(crate) bool);

impl PeerService for Keys {
    type Call = Operation;
    type Reply = StreamReply;

    fn take_error(reply: &mut StreamReply) -> Option<Error> {
        reply.error.take()
    }
}

pub(crate) async fn send<R: WireReply<Keys>>(
    operation: Operation,
    channel: PeerChannel,
) -> PeerReply<R> {
    let call = StreamCall {
        topic_id: Bytes::copy_from_slice(KEYS.topic.as_bytes()),
        token: 0,
        operation: Some(operation),
    };
    let mut client = StreamsClient::new(channel).max_decoding_message_size(usize::MAX);
    let reply = Box::pin(client.perform(call)).await?;
    Ok(R::receive(reply.into_inner()))
}

impl WireReply<Keys> for Outcome {
    fn encode(self, reply: &mut StreamReply) {
        reply.outcome = self.pack();
    }

    fn decode(reply: StreamReply) -> Result<Self, BrokerError> {
        Self::unpack(reply.outcome).ok_or_else(unknown_operation)
    }
}

impl WireReply<Keys> for KeyspaceReply {
    fn encode(self, reply: &mut StreamReply) {
        reply.keyspace = Some(self);
    }

    fn decode(reply: StreamReply) -> Result<Self, BrokerError> {
        reply.keyspace.ok_or_else(unknown_operation)
    }
}

impl WireReply<Keys> for KeyItem {
    fn encode(self, reply: &mut StreamReply) {
        reply.keys = vec![self];
    }

    fn decode(mut reply: StreamReply) -> Result<Self, BrokerError> {
        reply.keys.pop().ok_or_else(unknown_operation)
    }
}

impl WireReply<Keys> for Granted {
    fn encode(self, reply: &mut StreamReply) {
        reply.count = self.0.is_some().into();
        reply.era = self.0.unwrap_or_default().0;
    }

    fn decode(reply: StreamReply) -> Result<Self, BrokerError> {
        Ok(Self((reply.count != 0).then_some(Era(reply.era))))
    }
}

impl WireReply<Keys> for HaveFinished {
    fn encode(self, reply: &mut StreamReply) {
        reply.count = self.0.into();
    }

    fn decode(reply: StreamReply) -> Result<Self, BrokerError> {
        Ok(Self(reply.count != 0))
    }
}
