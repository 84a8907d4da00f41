//! Runs the decompression for readers within a budget, beside the threads that serve requests.
//!
//! A few kilobytes can expand to a record of 64 MiB, so the size of a batch says nothing about its
//! cost. A reader first takes the memory for usual records. If it meets a larger one, it learns its
//! size from `BatchError::LargeRecord`, and begins again with more.

use quipu_metadata::BrokerError;
use quipu_model::Holder;
use quipu_transport::Shares;
use tokio::{sync::Semaphore, task::spawn_blocking};

use crate::memory::MemoryBudget;

/// The memory in which a node decompresses. It also limits the threads, because each needs the
/// window of a codec. Clones refer to the same budget.
#[derive(Clone, Debug)]
pub struct Decompression {
    memory: MemoryBudget,
    /// They are not listed for the status: a replay uses all of its share, and nobody is refused.
    shares: Shares,
}

impl Decompression {
    pub fn new(bytes: usize) -> Self {
        Self {
            memory: MemoryBudget::new(bytes),
            shares: Shares::new(bytes),
        }
    }

    /// Waits for `bytes` of memory, and then runs `work`. Work that exceeds the budget runs alone.
    ///
    /// # Errors
    /// Returns an error if the node stops.
    pub async fn run<T: Send + 'static>(
        &self,
        holder: Holder,
        bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, BrokerError> {
        let bytes = bytes.min(self.memory.total());
        let held = (
            self.shares.of(holder).take(bytes).await,
            self.memory.wait(bytes).await?,
        );
        // The memory counts until the caller has the result, and also if it has given up.
        let done = spawn_blocking(move || (work(), held)).await;
        done.map(|it| it.0)
            .map_err(|_| BrokerError::shutting_down())
    }
}

/// Runs the decompression for a search by key, which has two threads outside of the budget.
///
/// # Errors
/// Returns the error of `work`, or an error if the node stops.
pub async fn decompress<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, BrokerError> + Send + 'static,
) -> Result<T, BrokerError> {
    static PERMITS: Semaphore = Semaphore::const_new(2);
    let permit = PERMITS.acquire().await;
    let running = spawn_blocking(move || {
        let _permit = permit;
        work()
    });
    running.await.map_err(|_| BrokerError::shutting_down())?
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn work_waits_only_for_memory_and_for_its_own_holder() {
        let decompression = Decompression::new(100);
        let [greedy, quiet] = [1, 2].map(|host| Holder::at([10, 0, 0, host].into()));
        let (mut releases, mut calls) = (Vec::new(), Vec::new());
        for _ in 0..20 {
            let (release, released) = mpsc::channel::<()>();
            let work = move || released.recv().is_err();
            let mut call = Box::pin(decompression.run(greedy.clone(), 10, work));
            assert!(
                tokio::task::unconstrained(&mut call)
                    .now_or_never()
                    .is_none()
            );
            releases.push(release);
            calls.push(call);
        }
        assert_eq!(decompression.memory.used(), 50);
        decompression.run(quiet.clone(), 10, || ()).await.unwrap();
        drop(releases);
        futures::future::try_join_all(calls).await.unwrap();
        let memory = decompression.memory.clone();
        let alone = decompression.run(quiet, 1000, move || memory.used());
        assert_eq!(alone.await.unwrap(), 100);
    }
}
