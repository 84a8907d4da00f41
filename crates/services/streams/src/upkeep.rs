//! Starts the state machines of replicas, and frees the disk space that their changes leave.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use quipu_coordinator::StateMachine;
use quipu_metadata::{
    BrokerError, MetadataImage, stream_data_key, stream_names::escape, stream_state_key,
};
use quipu_model::{Offset, PartitionKey, TopicId};
use quipu_node::{LeadershipFollower, RunningReplica};

use crate::{
    id::IdExt,
    keys::KeyStore,
    ledger::{Deadline, Ledger},
    rewrite::{Rewritten, shorten_log},
    streams::{GroupFigures, KEYS, KeyFigures, Machine, StreamState, Streams, partition_of},
};

const INTERVAL: Duration = Duration::from_secs(1);

impl<S: StateMachine> Machine<S> {
    /// Runs `work` after changes, at most once a second, until the replica stops.
    async fn tend<F: Future<Output = Result<(), BrokerError>>>(&self, work: impl Fn() -> F) {
        let mut changes = self.changes.subscribe();
        let mut written = self.running.partition.high_watermark();
        let working = async {
            loop {
                changes.mark_unchanged();
                written.mark_unchanged();
                let failure = Box::pin(work()).await.err();
                let is_active = self.handle.while_active(|| ()).is_ok();
                tokio::time::sleep(INTERVAL).await;
                match failure {
                    Some(error) if is_active => {
                        tracing::debug!(%error, "the upkeep of a stream or of the keys is repeated")
                    }
                    _ => tokio::select! {
                        _ = changes.changed() => {}
                        Ok(()) = written.changed(), if is_active => {}
                    },
                }
            }
        };
        self.running.stopped.run_until_cancelled(working).await;
    }
}

impl Streams {
    /// Called when a replica starts. If it stores the state of a stream or the keys, this node
    /// serves them while the replica leads.
    pub fn on_replica_started(self: &Arc<Self>, running: &RunningReplica) {
        let key = running.partition.key();
        if key == KEYS {
            self.start_keys(running);
        } else if let Some(data) = stream_data_key(key).filter(|it| *it == partition_of(it.topic)) {
            self.start_stream(data, running);
        }
    }

    fn start_keys(self: &Arc<Self>, running: &RunningReplica) {
        let (this, max_bytes) = (Arc::clone(self), self.max_key_bytes);
        let create = move || KeyStore::new(max_bytes);
        let keys = Arc::new(self.start_machine(MetadataImage::KEYS_TOPIC, running, create));
        *self.keys.write() = Arc::downgrade(&keys);
        let tending = async move {
            keys.tend(|| this.tend_keys(&keys)).await;
            *this.key_figures.lock() = KeyFigures::default();
        };
        running
            .partition
            .tasks()
            .spawn("upkeep of keys", Box::pin(tending));
    }

    async fn tend_keys(&self, keys: &Machine<KeyStore>) -> Result<(), BrokerError> {
        let max_bytes = self.max_key_bytes;
        let measuring = keys.handle.call_unstored(move |it, _, _| KeyFigures {
            keys: it.count(),
            bytes: it.sizes().1,
            max_bytes,
        });
        let figures = measuring.await.unwrap_or_default();
        *self.key_figures.lock() = figures;
        shorten_log(&keys.handle, &keys.running.partition).await
    }

    fn start_stream(self: &Arc<Self>, data: PartitionKey, running: &RunningReplica) {
        let (this, memory) = (Arc::clone(self), Arc::clone(&self.ledger_memory));
        let deadline = Deadline::default();
        let state = Arc::new(StreamState {
            deadline: deadline.clone(),
            ledger: self.start_machine("__stream_state", running, move || {
                Ledger::new(Arc::clone(&memory)).sharing(deadline.clone())
            }),
            prepared_in: Mutex::default(),
            hidden: Default::default(),
            turns: Mutex::default(),
            figures: Mutex::default(),
            measured: Default::default(),
        });
        let mut states = self.states.write();
        if states.len() == states.capacity() {
            states.retain(|_, it| it.strong_count() > 0);
        }
        states.insert(data.topic, Arc::downgrade(&state));
        let follower = LeadershipFollower {
            node: Arc::clone(&self.node),
            state: running.partition.clone(),
            data,
        };
        let tending = async move {
            tokio::select! {
                () = state.ledger.tend(|| this.tend_stream(data.topic, &state)) => {}
                () = follower.run() => {}
            }
        };
        running
            .partition
            .tasks()
            .spawn("upkeep of a stream", Box::pin(tending));
    }

    async fn tend_stream(&self, topic: TopicId, state: &StreamState) -> Result<(), BrokerError> {
        let measured = async {
            state.ledger.handle.while_active(|| ())?;
            let led = self.led(topic).await?;
            let end = led.log.end();
            let groups = led.peek(move |it| it.describe_groups(end, None)).await?;
            let groups = groups.into_iter().map(|it| GroupFigures {
                topic: led.topic.name.clone(),
                group: escape(&it.name),
                lag: it.lag,
                pending: it.pending_count,
            });
            *state.figures.lock() = (end, groups.collect());
            Ok::<_, BrokerError>(led)
        };
        let led = measured
            .await
            .inspect_err(|_| state.figures.lock().1.clear())?;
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
