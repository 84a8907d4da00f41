//! Runs blocking disk operations outside the async worker threads.

use quipu_storage::Store;
use tokio::task::JoinError;

/// Runs `f` on a thread that may block, or on the calling thread if the store is single-threaded.
///
/// # Errors
/// Returns an error if `f` panics, or if the runtime shuts down.
pub async fn blocking<T: Send + 'static>(
    store: &Store,
    f: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    if store.is_single_threaded() {
        return Ok(store.run_inline(f));
    }
    tokio::task::spawn_blocking(f).await
}
