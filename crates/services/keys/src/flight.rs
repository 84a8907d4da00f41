//! Brings the request of a client to the leader once.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use quipu_keyspace::{DueJobs, Outcome, Request, Step};
use quipu_metadata::{BrokerError, Outcome::Definite};
use tokio::time::Instant;

use crate::{
    attempts::Attempts,
    keys::{KEYS, Keys},
    peer::TIMEOUT,
    state::{client::User, numbers::spares_for, popped::Popped, room::Claim},
    withdrawal,
};

/// A numbered request. If it is dropped while a pop is in doubt, a task withdraws that pop.
/// Only a request that can take jobs has a claim, which is for that withdrawal.
pub(crate) struct Flight<'a>(Attempts<'a>, Option<Claim>);

impl<'a> Flight<'a> {
    pub(crate) fn new(
        keys: &'a Arc<Keys>,
        steps: Vec<Step>,
        user: User,
        worker: Option<DueJobs>,
        claim: Option<Claim>,
    ) -> Self {
        let request = Request {
            origin: keys.numbers.take(spares_for(&steps)),
            steps,
            is_worker: worker.is_some(),
            due: worker.unwrap_or_default(),
        };
        Self(Attempts::new(keys, request, user), claim)
    }

    pub(crate) fn steps(&self) -> &[Step] {
        &self.0.request.steps
    }

    /// The leader keeps the reply until this node has the room to store its jobs.
    pub(crate) async fn land(&self) -> Result<(Outcome, Vec<Popped>), BrokerError> {
        let (keys, deadline) = (self.0.keys, Instant::now() + TIMEOUT);
        let result = match keys.node.on_leader(KEYS, &self.0, deadline).await {
            Ok(outcome) => {
                let pops = withdrawal::take_over(keys, self.steps(), &outcome).await;
                pops.map(|it| (outcome, it))
            }
            Err(error) => Err(error),
        };
        if result
            .as_ref()
            .err()
            .is_none_or(|it| it.outcome == Definite)
        {
            self.0.is_in_doubt.store(false, Relaxed);
        }
        result
    }
}

impl Drop for Flight<'_> {
    fn drop(&mut self) {
        let Attempts { keys, request, .. } = &self.0;
        if self.0.is_in_doubt.load(Relaxed)
            && let Some(claim) = self.1.take()
        {
            withdrawal::start(keys, request, claim);
        } else {
            keys.numbers.confirm(request.origin);
        }
    }
}
