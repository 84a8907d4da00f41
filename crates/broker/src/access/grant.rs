//! The rights that a stream needs for as long as it is open.

use std::{future::pending, sync::Arc, time::Duration};

use quipu_metadata::BrokerError;
use quipu_model::acl::{Operation, ResourceType};
use tokio::time::timeout;

use super::Caller;

/// A caller's right to read some resources.
#[derive(Debug)]
pub(crate) struct Grant {
    pub(crate) caller: Arc<Caller>,
    pub(crate) resources: Vec<(ResourceType, Box<str>)>,
}

impl Grant {
    /// Checks that the caller still has the right.
    pub(crate) fn check(&self) -> Result<(), BrokerError> {
        self.resources.iter().try_for_each(|(resource_type, name)| {
            let (resource, enforcement) = ((*resource_type, &**name), self.caller.enforcement());
            self.caller.authorize(
                Operation::Read,
                resource,
                None,
                &format_args!("{resource_type} {name:?}"),
                enforcement,
            )
        })
    }

    /// Runs `work` until it completes or the caller loses the right. The result is returned only if
    /// the caller still has the right then.
    pub(crate) async fn guard<T>(&self, work: impl Future<Output = T>) -> Result<T, BrokerError> {
        tokio::select! {
            biased;
            result = work => self.check().map(|()| result),
            error = self.revoked() => Err(error),
        }
    }

    async fn revoked(&self) -> BrokerError {
        let Some(access) = self.caller.access() else {
            return pending().await;
        };
        let mut applied = access.metadata.applied();
        loop {
            if let Err(error) = self.check() {
                return error;
            }
            // The sender lives as long as `access`.
            let _ = match self.caller.lifetime() {
                Some(lifetime) => {
                    timeout(lifetime + Duration::from_millis(1), applied.changed()).await
                }
                None => Ok(applied.changed().await),
            };
        }
    }
}
