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
/// Allows for a failed request of the owner, and fits the usual time limit of a client.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(12);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns whether the owner answers. An inquiry without an answer stays for the next owner, whose
/// answer then stops a concurrent take-over.
pub async fn is_owner_alive(bucket: &dyn Bucket, asker: Uuid) -> Result<bool, BucketError> {
    bucket
        .put(INQUIRY, vec![format!("{asker}\n").into()])
        .await?;
    let asked = Instant::now();
    loop {
        sleep(POLL_INTERVAL).await;
        let is_last = asked.elapsed() >= ANSWER_TIMEOUT;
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
            let (is_alive, ()) = tokio::join!(is_owner_alive(&store, asker), async {
                sleep(INQUIRY_INTERVAL * 2).await;
                answer_inquiry(&store, running).await.unwrap();
            });
            assert_eq!(is_alive.unwrap(), running == owner);
        }
    }
}
