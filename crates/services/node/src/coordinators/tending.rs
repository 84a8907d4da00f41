//! The upkeep of a state machine, which frees the disk space that its changes leave.

use std::{ops::ControlFlow, sync::Arc, task::Waker, time::Duration};

use futures::future::BoxFuture;
use quipu_coordinator::{Rewritten, StateMachine};
use quipu_metadata::BrokerError;
use quipu_model::Offset;
use quipu_replication::{Watchable, Watched};
use quipu_runtime::Job;

use super::handle::CoordinatorHandle;
use crate::partitions::RunningReplica;

const INTERVAL: Duration = Duration::from_secs(1);
const MIN_LOG_BYTES: usize = 1 << 20;

type Work = BoxFuture<'static, Result<(), BrokerError>>;

/// A state machine with the local replica that stores it.
#[derive(Debug)]
pub struct Machine<S: StateMachine> {
    pub handle: Arc<CoordinatorHandle<S>>,
    /// Changes with each notification, and when the machine stops.
    pub changes: Watchable<()>,
    pub running: RunningReplica,
}

impl<S: StateMachine> Machine<S> {
    /// Does `work` after the changes of the machine, at most once a second, until the replica ends.
    pub fn start_upkeep(&self, name: &'static str, work: impl Fn() -> Work + Send + 'static) {
        let tending = Tending {
            handle: Arc::clone(&self.handle),
            work: Box::new(work),
            changes: self.changes.subscribe(),
            written: self.running.partition.high_watermark(),
            was_active: None,
        };
        self.running.start_job(name, tending);
    }
}

impl<S: Rewritten> Machine<S> {
    /// Rewrites the state if its log is more than twice as large.
    pub async fn shorten_log(&self) -> Result<(), BrokerError> {
        let (machine, partition) = (&self.handle, &self.running.partition);
        let (logged, live) = machine.call_unstored(|it, _, _| it.sizes()).await?;
        if logged < MIN_LOG_BYTES + 2 * live {
            return Ok(());
        }
        machine.check_space()?;
        let (start, mut after) = (*partition.high_watermark().borrow(), None);
        loop {
            after = machine
                .call(|it, _, effects| it.rewrite(after, effects))
                .await?;
            if after.is_none() {
                partition.delete_before(start).await?;
                return Ok(());
            }
        }
    }
}

struct Tending<S: StateMachine> {
    handle: Arc<CoordinatorHandle<S>>,
    work: Box<dyn Fn() -> Work + Send>,
    changes: Watched<()>,
    written: Watched<Offset>,
    /// Whether the machine was active after the last work. `None` if that must be repeated.
    was_active: Option<bool>,
}

impl<S: StateMachine> Job for Tending<S> {
    fn run<'a>(&'a mut self, alarm: &'a Waker) -> BoxFuture<'a, ControlFlow<()>> {
        Box::pin(async move {
            while self.was_active.is_none_or(|was_active| {
                self.changes.has_changed(alarm) || was_active && self.written.has_changed(alarm)
            }) {
                self.changes.mark_unchanged();
                self.written.mark_unchanged();
                let failure = (self.work)().await.err();
                let is_active = self.handle.while_active(|| ()).is_ok();
                self.was_active = Some(is_active);
                if let Some(error) = failure.filter(|_| is_active) {
                    tracing::debug!(%error, "the upkeep of a state machine is repeated");
                    self.was_active = None;
                }
                tokio::time::sleep(INTERVAL).await;
            }
            ControlFlow::Continue(())
        })
    }
}
