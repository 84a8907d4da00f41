//! Starts the state machines of replicas, and frees the disk space that their changes leave.

use std::{ops::ControlFlow, sync::Arc, task::Waker, time::Duration};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use quipu_coordinator::StateMachine;
use quipu_metadata::{BrokerError, stream_data_key, stream_state_key};
use quipu_model::{Offset, PartitionKey, TopicId};
use quipu_node::{CoordinatorHandle, LeadershipFollower, RunningReplica};
use quipu_replication::Watched;
use quipu_runtime::Job;

use crate::{
    id::IdExt,
    ledger::{Deadline, Ledger},
    machine::Machine,
    rewrite::shorten_log,
    streams::{KEYS, StreamState, Streams, partition_of},
};

const INTERVAL: Duration = Duration::from_secs(1);

pub(crate) type Work = BoxFuture<'static, Result<(), BrokerError>>;

/// Does some work after the changes of a state machine, at most once a second.
pub(crate) struct Tending<S: StateMachine> {
    handle: Arc<CoordinatorHandle<S>>,
    work: Box<dyn Fn() -> Work + Send>,
    changes: Watched<()>,
    written: Watched<Offset>,
    /// Whether the machine was active after the last work. `None` if that must be repeated.
    was_active: Option<bool>,
}

impl<S: StateMachine> Tending<S> {
    pub(crate) fn of(machine: &Machine<S>, work: Box<dyn Fn() -> Work + Send>) -> Self {
        Self {
            handle: Arc::clone(&machine.handle),
            work,
            changes: machine.changes.subscribe(),
            written: machine.running.partition.high_watermark(),
            was_active: None,
        }
    }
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
                    tracing::debug!(%error, "the upkeep of a stream or of the keys is repeated");
                    self.was_active = None;
                }
                tokio::time::sleep(INTERVAL).await;
            }
            ControlFlow::Continue(())
        })
    }
}

impl Streams {
    /// Called when a replica starts. If it stores the state of a stream or the keys, this node
    /// serves them while the replica leads.
    pub fn on_replica_started(self: &Arc<Self>, running: &RunningReplica) {
        let key = running.partition.key();
        if key == KEYS {
            self.start_keyspace(running);
        } else if let Some(data) = stream_data_key(key).filter(|it| *it == partition_of(it.topic)) {
            self.start_stream(data, running);
        }
    }

    fn start_stream(self: &Arc<Self>, data: PartitionKey, running: &RunningReplica) {
        let (this, memory) = (Arc::clone(self), self.ledger_memory.clone());
        let deadline = Deadline::default();
        let state = Arc::new(StreamState {
            deadline: deadline.clone(),
            ledger: self.start_machine("__stream_state", running, move || {
                Ledger::new(memory.share(data.topic)).sharing(deadline.clone())
            }),
            appends: tokio::sync::RwLock::default(),
            prepared_in: Mutex::default(),
            hidden: Default::default(),
            turns: Mutex::default(),
            measured: Default::default(),
        });
        let mut states = self.states.write();
        if states.len() == states.capacity() {
            states.retain(|_, it| it.strong_count() > 0);
        }
        states.insert(data.topic, Arc::downgrade(&state));
        let own = Arc::clone(&state);
        let work = move || -> Work {
            let (this, state) = (Arc::clone(&this), Arc::clone(&own));
            Box::pin(async move { this.tend_stream(data.topic, &state).await })
        };
        let tending = Tending::of(&state.ledger, Box::new(work));
        running.start_job("upkeep of a stream", tending);
        LeadershipFollower::start(&self.node, running, data);
    }

    async fn tend_stream(&self, topic: TopicId, state: &StreamState) -> Result<(), BrokerError> {
        state.ledger.handle.while_active(|| ())?;
        let led = self.led(topic).await?;
        shorten_log(&state.ledger.handle, &state.ledger.running.partition).await?;
        led.trim_log(self).await
    }

    /// Returns the first offset that the groups of a stream have not finished.
    pub async fn first_needed(&self, key: PartitionKey) -> Option<Offset> {
        let state = stream_state_key(key);
        if key != partition_of(key.topic) || self.node.metadata.image().assignment(state).is_none()
        {
            return None;
        }
        let asking = async {
            let led = self.led(key.topic).await?;
            led.call(|it, _, _| it.describe_groups(0, None)).await
        };
        // If the state is unavailable, any record may be needed.
        let Ok(Ok(groups)) = tokio::time::timeout(2 * INTERVAL, asking).await else {
            return Some(Offset::ZERO);
        };
        let firsts = groups.iter().flat_map(|it| {
            let pending = it.first_pending.map(IdExt::offset);
            it.position.map(|it| it.next).into_iter().chain(pending)
        });
        firsts.min().map(Offset::new)
    }
}
