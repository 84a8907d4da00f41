//! Lets the Redis clients of a node finish before it stops.
//!
//! A popped job exists only in its reply, and some clients do not repeat the rest of a pipeline.

use std::time::Duration;

use tokio::time::timeout;
use tokio_util::{
    sync::CancellationToken,
    task::{TaskTracker, task_tracker::TaskTrackerToken},
};

/// The last phase of a shutdown in which the node performs commands.
#[derive(Debug)]
pub struct Drain {
    begun: CancellationToken,
    unfinished: TaskTracker,
}

impl Drain {
    pub(crate) fn new(stop: &CancellationToken) -> Self {
        Self {
            begun: stop.child_token(),
            unfinished: TaskTracker::new(),
        }
    }

    /// Resolves when the drain has begun, or the node has stopped without one.
    pub fn begun(&self) -> impl Future<Output = ()> + Send + use<> {
        self.begun.clone().cancelled_owned()
    }

    /// Returns a token for whose drop the drain waits.
    pub fn hold(&self) -> TaskTrackerToken {
        self.unfinished.token()
    }

    /// Begins the drain, and waits for its end or for `limit`.
    pub async fn run(&self, limit: Duration) {
        self.begun.cancel();
        self.unfinished.close();
        if timeout(limit, self.unfinished.wait()).await.is_err() {
            tracing::warn!(
                clients = self.unfinished.len(),
                "Redis clients had unfinished commands after {limit:?}: the node stops without them"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn drain_waits_for_its_clients_up_to_the_limit() {
        for (needed, waited) in [(0, 0), (3, 3), (60, 5)] {
            let (drain, start) = (Drain::new(&CancellationToken::new()), Instant::now());
            let (begun, hold) = (drain.begun(), drain.hold());
            tokio::spawn(async move {
                begun.await;
                sleep(Duration::from_secs(needed)).await;
                drop(hold);
            });
            drain.run(Duration::from_secs(5)).await;
            assert_eq!(start.elapsed().as_secs(), waited);
        }
    }
}
