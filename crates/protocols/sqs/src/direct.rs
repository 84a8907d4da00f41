//! The actions without HTTP, for the simulator, which has no sockets.

use std::{net::Ipv4Addr, sync::Arc};

use futures::future::BoxFuture;
use quipu_broker::api::Session;
use serde_json::Value;

use crate::{
    actions,
    login::Login,
    move_task::{Movers, Supervisor},
    params::Params,
    queue::Caller,
};

/// Performs the requests of clients without a signature.
#[derive(Clone, Debug)]
pub struct Actions(Movers);

impl Actions {
    /// The supervisor runs the move tasks that these requests start.
    pub fn new(supervisor: &Supervisor) -> Self {
        Self(supervisor.movers())
    }

    /// Takes and returns the bodies of the JSON protocol.
    ///
    /// # Errors
    /// Returns the code and the message with which the action has failed.
    pub fn perform<'a>(
        &'a self,
        session: Session,
        action: &'a str,
        params: &'a Value,
    ) -> BoxFuture<'a, Result<Value, String>> {
        Box::pin(async move {
            let caller = Caller {
                login: Login {
                    address: Ipv4Addr::LOCALHOST.into(),
                    key_id: String::new(),
                    secret: None,
                },
                session: Arc::new(session),
                endpoint: String::new(),
                region: None,
            };
            match actions::perform(&caller, &self.0, action, Params(params)).await {
                Ok((response, _memory)) => Ok(response),
                Err(error) => Err(format!("{:?}: {}", error.code, error.message)),
            }
        })
    }
}
