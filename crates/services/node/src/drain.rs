//! Lets the clients of a node return what they hold before it stops.
//!
//! A job that a Redis client has popped exists only in its reply, and the deliveries of an AMQP
//! channel would stay locked. The locks of other protocols outlive a connection, so their clients
//! settle them through another node.

use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::{
    sync::CancellationToken,
    task::{TaskTracker, task_tracker::TaskTrackerToken},
};

/// The time for which a replica of a busy keyspace stays. If all nodes stop at once, the others
/// still need its vote to learn what their clients have popped.
const TIME_FOR_PEERS: Duration = Duration::from_secs(1);

/// The first phase of a shutdown, in which the node still leads and performs commands.
#[derive(Debug)]
pub struct Drain {
    begun: CancellationToken,
    unfinished: TaskTracker,
}

impl Drain {
    pub fn new(stop: &CancellationToken) -> Self {
        Self {
            begun: stop.child_token(),
            unfinished: TaskTracker::new(),
        }
    }

    /// Resolves when the drain has begun, or the node has stopped without one.
    pub fn begun(&self) -> impl Future<Output = ()> + Send + use<> {
        self.begun.clone().cancelled_owned()
    }

    pub fn has_begun(&self) -> bool {
        self.begun.is_cancelled()
    }

    /// Returns a token for whose drop the drain waits.
    pub fn hold(&self) -> TaskTrackerToken {
        self.unfinished.token()
    }

    /// Resolves when the drain has begun, and nothing holds it.
    pub async fn finished(&self) {
        self.unfinished.wait().await;
    }

    /// Begins the drain, and waits for its end or for `limit`.
    pub async fn run(&self, is_needed_by_peers: bool, limit: Duration) {
        let start = Instant::now();
        self.begun.cancel();
        self.unfinished.close();
        if timeout(limit, self.finished()).await.is_err() {
            tracing::warn!(
                clients = self.unfinished.len(),
                "clients had unfinished commands or deliveries after {limit:?}: their connections are closed"
            );
        }
        if is_needed_by_peers {
            sleep_until(start + TIME_FOR_PEERS.min(limit)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn drain_waits_for_its_clients_and_peers_up_to_the_limit() {
        for (needed, has_peers, waited) in
            [(0, false, 0), (0, true, 1), (3, true, 3), (60, false, 5)]
        {
            let (drain, start) = (Drain::new(&CancellationToken::new()), Instant::now());
            let (begun, hold) = (drain.begun(), drain.hold());
            tokio::spawn(async move {
                begun.await;
                sleep(Duration::from_secs(needed)).await;
                drop(hold);
            });
            drain.run(has_peers, Duration::from_secs(5)).await;
            assert_eq!(start.elapsed().as_secs(), waited);
        }
    }
}
