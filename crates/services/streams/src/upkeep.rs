//! Starts the state machines of replicas, and frees the disk space that their changes leave.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use quipu_metadata::{BrokerError, stream_data_key, stream_state_key};
use quipu_model::{Offset, PartitionKey, TopicId};
use quipu_node::{LeadershipFollower, RunningReplica};

use crate::{
    id::IdExt,
    ledger::{Deadline, Ledger},
    streams::{StreamState, Streams, partition_of},
};

/// The time for which retention waits for the groups of a stream.
const GROUPS_TIMEOUT: Duration = Duration::from_secs(2);

impl Streams {
    /// Called when a replica starts. If it stores the state of a stream, this node serves the
    /// stream while the replica leads.
    pub fn on_replica_started(self: &Arc<Self>, running: &RunningReplica) {
        let key = running.partition.key();
        if let Some(data) = stream_data_key(key).filter(|it| *it == partition_of(it.topic)) {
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
        state.ledger.start_upkeep("upkeep of a stream", move || {
            let (this, state) = (Arc::clone(&this), Arc::clone(&own));
            Box::pin(async move { this.tend_stream(data.topic, &state).await })
        });
        LeadershipFollower::start(&self.node, running, data);
    }

    async fn tend_stream(&self, topic: TopicId, state: &StreamState) -> Result<(), BrokerError> {
        state.ledger.handle.while_active(|| ())?;
        let led = self.led(topic).await?;
        state.ledger.shorten_log().await?;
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
        let Ok(Ok(groups)) = tokio::time::timeout(GROUPS_TIMEOUT, asking).await else {
            return Some(Offset::ZERO);
        };
        let firsts = groups.iter().flat_map(|it| {
            let pending = it.first_pending.map(IdExt::offset);
            it.position.map(|it| it.next).into_iter().chain(pending)
        });
        firsts.min().map(Offset::new)
    }
}
