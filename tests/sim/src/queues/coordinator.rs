//! Runs the queue coordinator beside each replica of its partition, and sends events to it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use quipu_broker::api::StandaloneQueues;
use quipu_coordinator::{
    Now,
    group::GroupId,
    queue::{
        Effects, GroupSettings, PendingState, QueueCoordinator, QueueError, QueueLimits,
        QueueSettings, SessionEnd,
    },
};
use quipu_model::{NodeId, Offset, TimestampMs};
use quipu_replication::Partition;
use quipu_storage::io::Clock;
use tokio::time::{Instant, timeout};

use super::history::{Event, EventKind, History, Queue};
use crate::{
    cluster::Cluster,
    invariants::{Invariants, queues::check_memory},
    mutants::Mutant,
    rng::Rng,
    trace::note,
};

pub(crate) const MAX_FAILURES: u16 = 3;
pub(super) const MAX_LOCKS: u32 = 100;
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const DEDUP_WINDOW: Duration = Duration::from_secs(2);

/// The coordinator of one replica.
#[derive(Debug)]
pub(crate) struct Coordinator {
    queues: StandaloneQueues,
    state: Partition,
    /// Whether no event has arrived since the state was loaded.
    is_fresh: Arc<AtomicBool>,
}

impl Coordinator {
    pub(crate) fn start(cluster: &Cluster, node: NodeId, state: &Partition) -> Option<Arc<Self>> {
        let clock = Arc::new(RecordingClock {
            clock: cluster.clock(node)?,
            history: Arc::clone(&cluster.queue_history),
        });
        let memory_bytes = cluster.queue_history.lock().memory_bytes;
        let limits = match cluster.mutant {
            Some(Mutant::IgnoresMemoryLimit) => QueueLimits::default(),
            _ => QueueLimits::new(memory_bytes),
        };
        let is_fresh = Arc::<AtomicBool>::default();
        let (loads, trace) = (Arc::clone(&is_fresh), cluster.trace.clone());
        let queues = StandaloneQueues::start(node, state.clone(), clock, move || {
            note!(trace, "node {node} loads the queues");
            loads.store(true, Ordering::Relaxed);
            QueueCoordinator::new(limits.clone(), Arc::new(settings()))
        });
        Some(Arc::new(Self {
            queues,
            state: state.clone(),
            is_fresh,
        }))
    }
}

fn settings() -> QueueSettings {
    let plain = GroupSettings {
        max_failures: Some(MAX_FAILURES),
        max_locks: MAX_LOCKS,
        has_dead_letters: true,
        ..GroupSettings::default()
    };
    let ordered = GroupSettings {
        scans: true,
        backoff: [100, 1000].map(Duration::from_millis).into(),
        dedup_window: DEDUP_WINDOW,
        ..plain.clone()
    };
    let urgent = GroupSettings {
        has_strict_priorities: true,
        ..ordered.clone()
    };
    let groups = [
        (Queue::Ordered.group(), ordered),
        (Queue::Urgent.group(), urgent),
    ];
    QueueSettings {
        default: plain,
        groups: groups.into_iter().collect(),
    }
}

/// Records each time of day that a coordinator reads.
#[derive(Debug)]
struct RecordingClock {
    clock: Arc<dyn Clock>,
    history: Arc<Mutex<History>>,
}

impl Clock for RecordingClock {
    fn now(&self) -> TimestampMs {
        let now = self.clock.now();
        self.history.lock().times.push(now);
        now
    }

    fn confirmed(&self) -> Option<TimestampMs> {
        let now = self.clock.confirmed();
        self.history.lock().times.extend(now);
        now
    }

    fn monotonic(&self) -> Duration {
        self.clock.monotonic()
    }
}

/// The state that a request can use while the coordinator applies it.
pub(super) struct Context<'a> {
    pub(super) queues: &'a mut QueueCoordinator,
    pub(super) now: Now,
    pub(super) effects: &'a mut Effects,
    pub(super) queue: Queue,
    pub(super) group: &'a GroupId,
    pub(super) history: &'a mut History,
    /// The high watermark of the state partition when the request was sent.
    pub(super) state_end: Offset,
    pub(super) mutant: Option<Mutant>,
    pub(super) invariants: &'a Invariants,
}

impl Context<'_> {
    pub(super) fn record(&mut self, offset: Offset, delivery: u16, kind: EventKind) {
        self.history.events.push(Event {
            queue: self.queue,
            offset,
            delivery,
            kind,
            at: Instant::now(),
            wall: self.now.wall,
            is_wall_confirmed: self.now.confirmed,
            earlier_times: self.history.times.len(),
            is_confirmed: false,
        });
    }

    fn forget_locks(&mut self) {
        let pending = self
            .queues
            .pending(self.now, self.group, Offset::ZERO, usize::MAX);
        for run in pending.into_iter().flatten() {
            if let PendingState::Locked(member, _) = run.state {
                self.queues.end_session(
                    self.now,
                    self.group,
                    &member,
                    SessionEnd::Closed,
                    self.effects,
                );
            }
        }
    }
}

pub(super) struct Client {
    pub(super) cluster: Cluster,
    pub(super) rng: Rng,
}

impl Client {
    /// Sends a request to any active coordinator, even a deposed one. Confirms the events that
    /// the request records. Returns `None` if the request has failed or its outcome is unknown.
    pub(super) async fn call<T: Send + 'static>(
        &mut self,
        queue: Queue,
        request: impl FnOnce(&mut Context<'_>) -> Result<T, QueueError> + Send + 'static,
    ) -> Option<T> {
        let coordinator = self.find_coordinator()?;
        let (cluster, is_fresh) = (self.cluster.clone(), Arc::clone(&coordinator.is_fresh));
        let state_end = *coordinator.state.high_watermark().borrow();
        let event = move |queues: &mut QueueCoordinator, now, effects: &mut Effects| {
            let history = &mut *cluster.queue_history.lock();
            let (first, group, mutant) = (history.events.len(), &queue.group(), cluster.mutant);
            let mut context = Context {
                queues,
                now,
                effects,
                queue,
                group,
                history,
                state_end,
                mutant,
                invariants: &cluster.invariants,
            };
            if is_fresh.swap(false, Ordering::Relaxed) && mutant == Some(Mutant::ForgetsLocks) {
                context.forget_locks();
            }
            let result = request(&mut context);
            cluster
                .invariants
                .note(check_memory(queues, history.memory_bytes));
            history.full_at = queues.full_at().map(|it| it.offset);
            (result, first..history.events.len())
        };
        let response = match self.cluster.mutant {
            Some(Mutant::AnswersBeforeCommit) => {
                timeout(REQUEST_TIMEOUT, coordinator.queues.prepare(event)).await
            }
            _ => timeout(REQUEST_TIMEOUT, coordinator.queues.call(event)).await,
        };
        let (result, recorded) = response.ok()?.ok()?;
        for event in &mut self.cluster.queue_history.lock().events[recorded] {
            event.is_confirmed = true;
            let Event {
                offset,
                delivery,
                kind,
                ..
            } = event;
            note!(
                self.cluster.trace,
                "{queue:?} {offset} #{delivery}: {kind:?}"
            );
        }
        result.ok()
    }

    fn find_coordinator(&mut self) -> Option<Arc<Coordinator>> {
        let nodes = self.cluster.nodes.iter();
        let all = nodes.filter_map(|node| self.cluster.up(*node)?.queues.lock().clone());
        let active: Vec<_> = all.filter(|it| it.queues.is_active()).collect();
        (!active.is_empty()).then(|| Arc::clone(self.rng.pick(&active)))
    }
}
