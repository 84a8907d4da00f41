//! Performs the operations that other nodes send to the leader of the keyspace.

use std::sync::Arc;

use futures::future::BoxFuture;
use quipu_keyspace::{HoldCall, Outcome, Request};
use quipu_metadata::BrokerError;
use quipu_node::WireReply;
use quipu_proto::peer::v1::{
    ExecuteCommands, KeyCall, StreamReply, key_call::Action, stream_call::Operation,
};

use crate::{keys::Keys, peer::unknown_operation, state::client::KeyUsers};

/// The part of the gRPC service `quipu.peer.v1.Streams` that is for the keyspace.
#[derive(Clone, Debug)]
pub struct KeysService {
    pub keys: Arc<Keys>,
    /// `None` on an insecure node.
    pub users: Option<Arc<dyn KeyUsers>>,
}

impl KeysService {
    /// Performs an operation. The keyspace limits the size of its replies.
    ///
    /// # Errors
    /// Returns an error if this node does not lead the keyspace, or does not know the operation.
    pub fn serve(
        &self,
        operation: Option<Operation>,
    ) -> BoxFuture<'_, Result<StreamReply, BrokerError>> {
        Box::pin(async move {
            match operation {
                Some(Operation::Execute(commands)) => match HoldCall::unpack(&commands.request) {
                    Some(call) => Box::pin(self.keys.hold_here(call)).await.map(message),
                    None => self.execute(commands).await.map(message),
                },
                Some(Operation::Keyspace(call)) => {
                    let action = call.action.ok_or_else(unknown_operation)?;
                    Box::pin(self.keys.answer_here(action)).await.map(message)
                }
                Some(Operation::Keys(KeyCall {
                    keys,
                    action: Some(Action::Read(false)),
                })) if keys.len() == 1 => Box::pin(self.keys.look_up_here(&keys[0]))
                    .await
                    .map(message),
                Some(Operation::Keys(KeyCall {
                    keys,
                    action: Some(Action::Finish(finish)),
                })) => Ok(message(self.keys.finish_here(&keys, finish).await)),
                _ => Err(unknown_operation()),
            }
        })
    }

    async fn execute(&self, call: ExecuteCommands) -> Result<Outcome, BrokerError> {
        let request = Request::unpack(call.request).ok_or_else(unknown_operation)?;
        let user = match call.user.zip(self.users.as_deref()) {
            Some((identity, users)) => Some(users.find(&identity).ok_or_else(unknown_operation)?),
            None => None,
        };
        self.keys.execute_here(Arc::new(request), user).await
    }
}

fn message(reply: impl WireReply<Keys>) -> StreamReply {
    reply.into_message()
}
