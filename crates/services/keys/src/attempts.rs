//! Sends a numbered request to the leader, as often as needed.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use quipu_keyspace::{Outcome, Request, Step};
use quipu_metadata::BrokerError;
use quipu_model::PartitionKey;
use quipu_node::{LeaderCall, PeerChannel, PeerReply};
use quipu_proto::peer::v1::{ExecuteCommands, stream_call::Operation};

use crate::{
    keys::Keys,
    peer,
    state::{client::User, numbers::repeated},
};

pub(crate) struct Attempts<'a> {
    pub(crate) keys: &'a Arc<Keys>,
    pub(crate) request: Arc<Request>,
    user: User,
    /// Whether an attempt may have reached a leader, and the outcome is unknown.
    pub(crate) is_in_doubt: AtomicBool,
}

impl<'a> Attempts<'a> {
    pub(crate) fn new(keys: &'a Arc<Keys>, request: Request, user: User) -> Self {
        Self {
            keys,
            request: Arc::new(request),
            user,
            is_in_doubt: AtomicBool::new(false),
        }
    }

    /// The leader logs the outcome of a repeated write even if it changes nothing. An earlier
    /// attempt could otherwise arrive later, and pop a job for nobody.
    fn next_attempt(&self) -> Arc<Request> {
        match self.is_in_doubt.swap(true, Relaxed) && self.request.steps.iter().any(Step::writes) {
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
        self.keys.execute_here(request, user).await
    }

    async fn send(&self, _: PartitionKey, channel: PeerChannel) -> PeerReply<Outcome> {
        let commands = ExecuteCommands {
            request: self.next_attempt().pack(),
            user: self.user.as_ref().map(|it| it.identity()),
        };
        peer::send(Operation::Execute(commands), channel).await
    }
}
