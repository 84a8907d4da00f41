//! The form of operations and their replies between nodes.
//!
//! A service has one message for all its operations, and one for all their replies. Its callers and
//! its leader use types of their own, which these traits convert.

use quipu_metadata::BrokerError;
use quipu_proto::v1::Error;

/// The messages of a service through which nodes reach the leaders of partitions.
pub trait PeerService {
    /// The part of a request that describes its operation.
    type Call;
    type Reply: Default;

    /// Removes the error from a reply.
    fn take_error(reply: &mut Self::Reply) -> Option<Error>;
}

/// An operation that a node can send to another one.
pub trait Remote<S: PeerService> {
    fn encode(&self) -> S::Call;
}

/// The reply of a remote operation.
pub trait WireReply<S: PeerService>: Sized {
    /// Sets the fields for this reply in an empty message.
    fn encode(self, reply: &mut S::Reply);

    /// # Errors
    /// Returns an error if the message lacks this reply.
    fn decode(reply: S::Reply) -> Result<Self, BrokerError>;

    /// Returns the message that the leader sends.
    fn into_message(self) -> S::Reply {
        let mut reply = S::Reply::default();
        self.encode(&mut reply);
        reply
    }

    /// Returns the result that the leader has sent.
    ///
    /// # Errors
    /// Returns the leader's error, or that of [`WireReply::decode`].
    fn receive(mut reply: S::Reply) -> Result<Self, BrokerError> {
        match S::take_error(&mut reply) {
            Some(error) => Err(error.into()),
            None => Self::decode(reply),
        }
    }
}
