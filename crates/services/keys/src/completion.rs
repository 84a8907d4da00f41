//! Completes the transactions whose nodes have failed, on the leader of the keyspace.

use std::sync::Arc;

use futures::future::{BoxFuture, join_all};
use quipu_keyspace::Remainder;
use quipu_metadata::BrokerError;

use crate::{keys::Keys, state::replica::KeysReplica};

impl Keys {
    /// It has a job of its own, because a stream can keep it waiting.
    pub(crate) fn start_completion(self: &Arc<Self>, replica: &Arc<KeysReplica>) {
        let (keys, own) = (Arc::downgrade(self), Arc::clone(replica));
        let work = move || -> BoxFuture<'static, _> {
            let (keys, replica) = (keys.upgrade(), Arc::clone(&own));
            Box::pin(async move {
                let keys = keys.ok_or_else(BrokerError::shutting_down)?;
                keys.complete_all(&replica).await
            })
        };
        replica
            .machine
            .start_upkeep("completion of transactions", work);
    }

    async fn complete_all(&self, replica: &KeysReplica) -> Result<(), BrokerError> {
        let (handle, session) = (&replica.machine.handle, self.numbers.session());
        // The result comes when the first steps are stored.
        let adopting = handle.call(move |it, _, _| it.adopt_transactions(session));
        let adopted = adopting.await?;
        if adopted.is_empty() {
            return Ok(());
        }
        // A deposed leader would repeat a transaction that others have followed.
        handle.read(|_| ()).await?;
        let completing = adopted.into_iter().map(|it| self.complete(replica, it));
        join_all(completing).await.into_iter().collect()
    }

    async fn complete(&self, replica: &KeysReplica, open: Remainder) -> Result<(), BrokerError> {
        let completer = self.completer.get().and_then(|it| it.upgrade());
        let completer = completer.ok_or_else(BrokerError::shutting_down)?;
        let handle = &replica.machine.handle;
        handle.check_space()?;
        completer.complete(open.steps).await?;
        handle
            .call(move |it, _, effects| it.end_hold(open.hold, effects))
            .await?;
        tracing::info!("a Redis transaction is completed, because its node has not finished it");
        Ok(())
    }
}
