//! Asks through the bucket whether its owner is alive.
//!
//! The age of an object cannot tell a running cluster from one that has just been lost. The asker
//! therefore writes an object, and each node of the owner deletes it.

use std::time::Duration;

use quipu_remote::{Bucket, BucketError};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use crate::{owner::read_owner, store::find};

const INQUIRY: &str = "inquiry";
/// The time between two calls of [`answer_inquiry`] on a node.
pub const INQUIRY_INTERVAL: Duration = Duration::from_secs(4);
/// Allows for a failed request of the owner. The time of the requests comes on top.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(12);
/// The three requests of an answer, and one as a margin.
const ANSWER_REQUESTS: u32 = 4;
/// A store that is slower than this fails the requests of the owner.
const MAX_LATENCY: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns whether the owner answers. An inquiry without an answer stays for the next owner, whose
/// answer then stops a concurrent take-over.
///
/// `latency` is the last known time of one request of the owner. The wait grows with it, and with
/// the time of the asker's requests, because the store can be slow for both.
pub async fn is_owner_alive(
    bucket: &dyn Bucket,
    asker: Uuid,
    mut latency: Duration,
) -> Result<bool, BucketError> {
    let mut sent = Instant::now();
    bucket
        .put(INQUIRY, vec![format!("{asker}\n").into()])
        .await?;
    let asked = Instant::now();
    loop {
        latency = latency.max(sent.elapsed()).min(MAX_LATENCY);
        sleep(POLL_INTERVAL).await;
        sent = Instant::now();
        let is_last = sent - asked >= ANSWER_TIMEOUT + latency * ANSWER_REQUESTS;
        let is_answered = find(bucket, INQUIRY).await?.is_none();
        if is_answered || is_last {
            return Ok(is_answered);
        }
    }
}

/// Answers a waiting inquiry if `cluster` owns the bucket.
pub async fn answer_inquiry(bucket: &dyn Bucket, cluster: Uuid) -> Result<(), BucketError> {
    if find(bucket, INQUIRY).await?.is_some() && read_owner(bucket).await? == Some(cluster) {
        bucket.delete(INQUIRY).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{store::Store, write_owner};

    #[tokio::test(start_paused = true)]
    async fn only_the_owner_gives_a_sign_of_life() {
        let [owner, drill, asker] = [1, 2, 3].map(Uuid::from_u128);
        let store = Store::in_memory();
        write_owner(&store, owner).await.unwrap();
        for running in [owner, drill, owner] {
            let (is_alive, ()) =
                tokio::join!(is_owner_alive(&store, asker, Duration::ZERO), async {
                    sleep(INQUIRY_INTERVAL * 2).await;
                    answer_inquiry(&store, running).await.unwrap();
                });
            assert_eq!(is_alive.unwrap(), running == owner);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_wait_allows_for_a_slow_owner_and_ends() {
        let [owner, asker] = [1, 2].map(Uuid::from_u128);
        let (store, latency) = (Store::in_memory(), Duration::from_secs(15));
        write_owner(&store, owner).await.unwrap();
        let (is_alive, ()) = tokio::join!(is_owner_alive(&store, asker, latency), async {
            sleep(INQUIRY_INTERVAL + latency * 3).await;
            answer_inquiry(&store, owner).await.unwrap();
        });
        assert!(is_alive.unwrap());
        assert!(!is_owner_alive(&store, asker, Duration::MAX).await.unwrap());
    }
}
