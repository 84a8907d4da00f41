//! Proves that the end of a leader's log is the end of the partition.

use std::{future::ready, time::Duration};

use futures::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use quipu_model::Offset;

use crate::{error::AppendError, idle::quiescence::RESPONSE_TIMEOUT, partition::Partition};

/// The time limit for a slow quorum to confirm a leader. A silent one fails the request sooner.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(10);

impl Partition {
    /// Returns a high watermark that covers every record that was acknowledged before the call.
    ///
    /// # Errors
    /// Returns an error if this replica is not a ready leader, or no quorum confirms that in time.
    pub fn confirmed_high_watermark(&self) -> BoxFuture<'_, Result<Offset, AppendError>> {
        Box::pin(async move {
            let leadership = self.inner().lifecycle.current_leadership();
            if !leadership.ready {
                let own = self.inner().replica.node;
                return Err(self.not_leader(leadership.leader.filter(|it| *it != own)));
            }
            if !self.is_quorum_quiesced().await {
                self.confirm_leadership(leadership.epoch, CONFIRMATION_TIMEOUT)
                    .await?;
            }
            Ok(self.inner().replica.high_watermark())
        })
    }

    /// Repeats the request to quiesce. A follower agrees only if it still has this leader and its
    /// last entry. A heartbeat would prove the same, but a monitor that polls the ends of all
    /// partitions would then keep their groups awake.
    async fn is_quorum_quiesced(&self) -> bool {
        let (true, Ok(view)) = (self.is_quiesced(), self.view()) else {
            return false;
        };
        let members = view.members();
        let is_plain = !members.changing && members.voters.contains(&view.node());
        let point = self.inner().handle.quiesce_point(&view);
        let Some(point) = point.filter(|_| is_plain) else {
            return false;
        };
        let (handle, answers) = (&self.inner().handle, FuturesUnordered::new());
        for voter in point.others.iter().filter(|it| members.voters.contains(it)) {
            answers.push(handle.is_agreed_by(*voter, &point, RESPONSE_TIMEOUT));
        }
        let needed = members.voters.len() / 2;
        let agreed = answers.filter(|it| ready(*it));
        agreed.take(needed).count().await == needed
    }
}
