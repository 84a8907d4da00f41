//! Brings the request of a client to the leader once.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use quipu_keyspace::{DueJobs, Outcome, Request, Step};
use quipu_metadata::{BrokerError, Outcome::Definite};
use tokio::time::Instant;

use super::{attempts::Attempts, withdrawal};
use crate::{
    key_state::{client::User, numbers::spares_for},
    peer::TIMEOUT,
    streams::{KEYS, Streams},
};

/// A numbered request. If it is dropped while a pop is in doubt, a task withdraws that pop.
pub(super) struct Flight<'a>(Attempts<'a>);

impl<'a> Flight<'a> {
    pub(super) fn new(
        streams: &'a Arc<Streams>,
        steps: Vec<Step>,
        user: User,
        worker: Option<DueJobs>,
    ) -> Self {
        let request = Request {
            origin: streams.keys.numbers.take(spares_for(&steps)),
            steps,
            is_worker: worker.is_some(),
            due: worker.unwrap_or_default(),
        };
        Self(Attempts::new(streams, request, user))
    }

    pub(super) fn steps(&self) -> &[Step] {
        &self.0.request.steps
    }

    pub(super) async fn land(&self) -> Result<Outcome, BrokerError> {
        let deadline = Instant::now() + TIMEOUT;
        let result = self.0.streams.node.on_leader(KEYS, &self.0, deadline).await;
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
        let Attempts {
            streams, request, ..
        } = &self.0;
        if self.0.is_in_doubt.load(Relaxed) && self.steps().iter().any(Step::takes) {
            withdrawal::start(streams, request);
        } else {
            streams.keys.numbers.confirm(request.origin);
        }
    }
}
