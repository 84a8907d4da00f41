//! The state of the partitions that a worker owns.
//!
//! The member starts each partition paused, and the store resumes it when its state is restored.
//! The other partitions go on meanwhile, and the member keeps reading, so that a long restore does
//! not cost its place in the group.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::StreamExt;
use tokio::{
    sync::Semaphore,
    task::{AbortHandle, JoinSet},
    time::Instant,
};

use super::{entries::State, topic::StateTopic};
use crate::{
    ConsumerRecord, GroupConsumer, OwnedRecord, Result, duration::bounded, error::Error,
    worker::statistics::Counters,
};

/// Each restore has its own connection and buffer.
const MAX_CONCURRENT_RESTORES: usize = 8;

struct Restore {
    partition: u32,
    state: Result<State>,
}

pub(crate) struct Store {
    topic: Arc<StateTopic>,
    ready: BTreeMap<u32, State>,
    restoring: HashMap<u32, AbortHandle>,
    restores: JoinSet<Restore>,
    turns: Arc<Semaphore>,
    tick_interval: Duration,
    ticks_at: Instant,
    /// The first partition that has not had the tick that is due.
    next_tick: u32,
    counters: Counters,
}

impl Store {
    pub(crate) fn new(
        topic: StateTopic,
        consumer: &mut GroupConsumer,
        tick_interval: Duration,
        counters: Counters,
    ) -> Self {
        consumer.start_partitions_paused();
        let tick_interval = bounded(tick_interval);
        Self {
            topic: Arc::new(topic),
            ready: BTreeMap::new(),
            restoring: HashMap::new(),
            restores: JoinSet::new(),
            turns: Arc::new(Semaphore::new(MAX_CONCURRENT_RESTORES)),
            tick_interval,
            ticks_at: Instant::now() + tick_interval,
            next_tick: 0,
            counters,
        }
    }

    /// Returns the next record of a partition whose state is restored.
    pub(crate) fn poll_record(
        &mut self,
        consumer: &mut GroupConsumer,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<ConsumerRecord>>> {
        while let Poll::Ready(Some(joined)) = self.restores.poll_join_next_with_id(cx) {
            let (task, Restore { partition, state }) = match joined {
                Ok(done) => done,
                Err(error) if error.is_cancelled() => continue,
                Err(error) => std::panic::resume_unwind(error.into_panic()),
            };
            // A restore for an earlier ownership lacks what other members have committed since.
            if self.restoring.get(&partition).map(AbortHandle::id) == Some(task) {
                self.restoring.remove(&partition);
                self.ready.insert(partition, state?);
                consumer.resume(self.topic.input(), partition)?;
                self.count();
            }
        }
        let polled = consumer.poll_next_unpin(cx);
        let moved = consumer.take_moved_partitions();
        if !moved.is_empty() {
            for (_, partition) in moved {
                self.discard(partition, consumer)?;
            }
            // The new restores do not know this task yet.
            cx.waker().wake_by_ref();
        }
        polled
    }

    /// Forgets the state of a partition. If the member owns it, it waits for a restore.
    fn discard(&mut self, partition: u32, consumer: &mut GroupConsumer) -> Result<()> {
        self.ready.remove(&partition);
        if let Some(task) = self.restoring.remove(&partition) {
            task.abort();
        }
        if consumer.position(self.topic.input(), partition).is_some() {
            consumer.pause(self.topic.input(), partition)?;
            let (topic, turns) = (Arc::clone(&self.topic), Arc::clone(&self.turns));
            let counters = self.counters.clone();
            let task = self.restores.spawn(async move {
                let _turn = turns.acquire().await;
                let state = topic.restore(partition, &counters).await;
                Restore { partition, state }
            });
            self.restoring.insert(partition, task);
        }
        self.count();
        Ok(())
    }

    pub(crate) fn state(&mut self, partition: u32) -> Result<&mut State> {
        self.ready.get_mut(&partition).ok_or_else(|| {
            Error::malformed(format_args!(
                "the member has read {}/{partition} before its state was restored",
                self.topic.input()
            ))
        })
    }

    pub(crate) fn ticks_at(&self) -> Instant {
        self.ticks_at
    }

    /// Returns the next partition whose tick is due. After the last one, the next interval begins.
    pub(crate) fn next_tick(&mut self) -> Option<u32> {
        let now = Instant::now();
        if now < self.ticks_at {
            return None;
        }
        let due = self.ready.range(self.next_tick..).next().map(|it| *it.0);
        match due {
            Some(partition) => self.next_tick = partition + 1,
            None => (self.next_tick, self.ticks_at) = (0, now + self.tick_interval),
        }
        due
    }

    /// Returns the partitions without a lag, if ticks are due.
    pub(crate) fn caught_up(&self, consumer: &GroupConsumer) -> HashSet<u32> {
        if Instant::now() < self.ticks_at {
            return HashSet::new();
        }
        let partitions = consumer.statistics().partitions.into_iter();
        let caught_up = partitions.filter(|it| it.lag == Some(0));
        caught_up.map(|it| it.partition).collect()
    }

    /// Returns the records that store the changes since the last commit.
    pub(crate) fn changes(&self, consumer: &GroupConsumer) -> Vec<OwnedRecord> {
        let mut records = Vec::new();
        for (partition, state) in &self.ready {
            if state.changed_keys().next().is_some()
                && let Some(position) = consumer.position(self.topic.input(), *partition)
            {
                records.extend(self.topic.changes(*partition, state, position));
            }
        }
        records
    }

    /// Checks that the state still fits its input, so that no wrong result is committed.
    pub(crate) async fn check(&self) -> Result<()> {
        self.topic.check().await
    }

    pub(crate) fn on_committed(&mut self) {
        self.ready.values_mut().for_each(State::keep_transaction);
        self.count();
    }

    pub(crate) fn on_aborted(&mut self) {
        self.ready.values_mut().for_each(State::undo_transaction);
        self.count();
    }

    /// Restores the changed states, because only their topic shows whether the changes count.
    pub(crate) fn on_unknown_outcome(&mut self, consumer: &mut GroupConsumer) -> Result<()> {
        let changed = (self.ready.iter()).filter(|(_, it)| it.changed_keys().next().is_some());
        for partition in Vec::from_iter(changed.map(|it| *it.0)) {
            self.discard(partition, consumer)?;
        }
        self.on_aborted();
        Ok(())
    }

    fn count(&self) {
        self.counters.update(|it| {
            it.state_keys = self.ready.values().map(|it| it.len() as u64).sum();
            it.restoring_partitions = self.restoring.len() as u64;
        });
    }
}
