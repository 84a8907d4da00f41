//! Runs the decompression for readers beside the threads that serve requests.

use quipu_metadata::BrokerError;
use tokio::{sync::Semaphore, task::spawn_blocking};

/// Limits the threads that decompress, each of which holds the window of a codec and a record.
static PERMITS: Semaphore = Semaphore::const_new(2);

/// Waits for its turn, and then runs `work`. A few kilobytes can expand to a record of 64 MiB, so
/// the size of a batch says nothing about its cost.
///
/// # Errors
/// Returns the error of `work`, or an error if the node stops.
pub async fn decompress<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, BrokerError> + Send + 'static,
) -> Result<T, BrokerError> {
    let permit = PERMITS.acquire().await;
    let running = spawn_blocking(move || {
        let _permit = permit;
        work()
    });
    running.await.map_err(|_| BrokerError::shutting_down())?
}
