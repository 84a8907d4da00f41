//! The service that knows what the remaining steps of a transaction mean.

use bytes::Bytes;
use futures::future::BoxFuture;
use quipu_metadata::BrokerError;

pub trait Completer: Send + Sync {
    /// Runs the steps that have not taken effect. After an error, it is called again.
    fn complete(&self, steps: Bytes) -> BoxFuture<'_, Result<(), BrokerError>>;
}
