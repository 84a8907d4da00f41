//! Waits for the checkpoints that the trims and compactions of a store share.

use quipu_storage::Store;
use tokio::sync::oneshot;

/// Waits for a checkpoint that begins after this call.
pub(crate) async fn next_checkpoint(store: &Store) -> Result<(), String> {
    let (tx, written) = oneshot::channel();
    store.share_checkpoint(Box::new(move |result| drop(tx.send(result))));
    let written = written.await;
    let written = written.map_err(|_| "the store was closed before its next checkpoint")?;
    written.map_err(|error| error.to_string())
}
