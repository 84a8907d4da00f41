//! Lets one program at a time handle the dead letters of a partition.
//!
//! A program sends letters before it stores them as handled, so two that ran at once would both
//! send them. The turn is an offset of a group that its holder counts up. Another program takes it
//! over when it has seen it stand still, so no clocks are compared.

use std::{convert::Infallible, time::Duration};

use quipu_model::RedrivenOffsets;
use tokio::time::{Instant, sleep};

use super::{DeadLetterQueue, pages::TURN_PAGE, stored::Encoded};
use crate::{
    Error, Outcome, Result,
    groups::{Replacement, replace_offset},
};

const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// A holder that cannot renew its turn stops after half of this time.
const TAKEOVER_TIME: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl DeadLetterQueue {
    /// Waits until no other program handles the partition, and runs the work.
    pub(super) async fn in_turn<T>(
        &self,
        partition: u32,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let mut held = Box::pin(self.take_turn(partition)).await?;
        let done = tokio::select! {
            done = Box::pin(work) => done,
            Err(lost) = Box::pin(self.keep_turn(partition, &mut held)) => return Err(lost),
        };
        // After a failure, the next program waits for the takeover.
        let _ = Box::pin(self.remove_page(partition, TURN_PAGE)).await;
        done
    }

    async fn take_turn(&self, partition: u32) -> Result<Encoded> {
        let own = (0, format!("{:x}:0", rand::random::<u64>()));
        let (mut seen, mut since) = (Encoded::default(), Instant::now());
        loop {
            let is_free = seen.1.is_empty() || since.elapsed() >= TAKEOVER_TIME;
            if is_free && self.replace_turn(partition, &seen, &own).await? {
                return Ok(own);
            }
            sleep(POLL_INTERVAL).await;
            let present = self.read_page_of(partition, TURN_PAGE).await?;
            if present != seen {
                (seen, since) = (present, Instant::now());
            }
        }
    }

    async fn keep_turn(&self, partition: u32, held: &mut Encoded) -> Result<Infallible> {
        let holder = held.1.trim_end_matches('0').to_owned();
        for count in 1_u64.. {
            sleep(RENEWAL_INTERVAL).await;
            let next = (0, format!("{holder}{count}"));
            let renewing = self.replace_turn(partition, held, &next);
            match tokio::time::timeout(TAKEOVER_TIME / 2, renewing).await {
                Ok(Ok(true)) => *held = next,
                Ok(Err(error)) => return Err(error.into_indefinite()),
                Ok(Ok(false)) | Err(_) => break,
            }
        }
        let message = format_args!(
            "another program may have taken over the dead letters of {}/{partition}, because this one lost contact with the cluster: repeat the call for the rest",
            self.topic
        );
        Err(Error::timed_out(message, Outcome::Indefinite))
    }

    async fn replace_turn(&self, partition: u32, old: &Encoded, new: &Encoded) -> Result<bool> {
        let group = RedrivenOffsets::group_of(&self.topic, TURN_PAGE);
        let [from, to] = [old, new].map(|it| self.group_offset(partition, it.clone()));
        Ok(
            match replace_offset(&self.client.cluster(), &group, from, to).await? {
                Replacement::Stored => true,
                Replacement::Outdated => false,
                Replacement::OutdatedAfterRetry => {
                    self.read_page_of(partition, TURN_PAGE).await? == *new
                }
            },
        )
    }
}
