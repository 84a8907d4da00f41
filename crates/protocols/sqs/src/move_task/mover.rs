//! Runs one move task.
//!
//! All steps of a task are the same member of the source queue, on whichever node they run. After
//! an interruption, the first step therefore gets the messages of the last one again.

use std::time::Duration;

use quipu_broker::{
    Reason,
    api::{
        GroupId, MemberId, MoveId, MoveLabels, PendingRecords, PendingState, QueueMember,
        SettleAction, Settlement,
    },
};
use quipu_model::{Offset, PartitionId};
use tokio::time::{Instant, sleep, sleep_until};

use super::{
    copy::copy,
    state::{MoveTask, Status},
};
use crate::{
    error::{Result, invalid},
    queue::{Caller, Queue, repeating_member},
    rights::Rights,
};

pub(super) const REPORT_INTERVAL: Duration = Duration::from_secs(5);
const IDLE_BACKOFF: Duration = Duration::from_millis(200);
/// It outlasts the time after which another node continues the task.
const LOCK_DURATION: Duration = Duration::from_secs(120);
const TAKEN: &str = "another node has taken the task, or its queue was deleted";

#[derive(Debug)]
pub(super) struct Mover {
    pub(super) task: MoveTask,
    pub(super) source: GroupId,
    pub(super) caller: Caller,
    /// Whether the task may hold messages that it has already copied.
    pub(super) is_interrupted: bool,
    /// Whether it has moved the messages that the former run held. Only then may the destination
    /// skip all copies of that run, which could otherwise accept a message that has no copy.
    pub(super) has_caught_up: bool,
    /// The time at which the last stored report was made.
    pub(super) reported: Instant,
}

impl Mover {
    /// Runs the task until it ends, its queue is deleted, or another node has taken it.
    pub(super) async fn run(mut self, labels: MoveLabels) {
        while self.task.status == Status::Running {
            match self.step(&labels).await {
                Ok(()) => {}
                Err(error) if error.code.is_passing() => sleep(IDLE_BACKOFF).await,
                Err(error) => self.task.fail(error.message),
            }
            if !self.report_if_due(&labels).await {
                return;
            }
        }
    }

    /// Stores the state. Returns `false` if the task no longer belongs to this node.
    async fn report_if_due(&mut self, labels: &MoveLabels) -> bool {
        if self.task.status == Status::Running && self.reported.elapsed() < REPORT_INTERVAL {
            return true;
        }
        let runner = self.task.runner.clone();
        let is_own =
            |state: &str| MoveTask::parse(state).is_some_and(|it| it.is_run_by(runner.as_ref()));
        loop {
            let label = self.task.report(&self.source, self.caller.session.now());
            self.reported = Instant::now();
            match labels.replace(label, &is_own).await {
                Ok(is_stored) => return is_stored,
                Err(error) if error.reason.is_retryable() => sleep(IDLE_BACKOFF).await,
                Err(error) => {
                    tracing::warn!(queue = %self.source, %error, "a move task could not store its state");
                    return false;
                }
            }
        }
    }

    /// Fails if this node was so slow that it has lost the task. The destination skips its copies
    /// then, so it must neither make more nor accept their originals.
    async fn check_own(&mut self, labels: &MoveLabels) -> Result<()> {
        match self.report_if_due(labels).await {
            true => Ok(()),
            false => Err(invalid(TAKEN)),
        }
    }

    async fn step(&mut self, labels: &MoveLabels) -> Result<()> {
        let source = self
            .caller
            .queue_named(self.source.as_str(), Rights::MOVE)?;
        let task = &mut self.task;
        let stored = source.settings.get(&task.state_setting());
        let stored = stored.and_then(|it| MoveTask::parse(it));
        if !stored.is_some_and(|it| it.is_run_by(task.runner.as_ref())) {
            // The report finds the same, and stores nothing.
            task.fail(TAKEN.to_owned());
            return Ok(());
        }
        let is_cancelled = source.settings.contains_key(&task.cancel_setting());
        if is_cancelled && !self.is_interrupted {
            task.status = Status::Cancelled;
            return Ok(());
        }
        let length = self
            .caller
            .session
            .queues()
            .queue_length(&source.id)
            .await?;
        if self.is_interrupted {
            // The last report can be some seconds older than the interruption.
            task.count_by(&length);
        } else if task.moved >= task.total || length.waiting == 0 {
            task.status = Status::Completed;
            return Ok(());
        }
        let (started, rate) = (Instant::now(), task.max_per_second);
        let max = task
            .total
            .saturating_sub(task.moved)
            .min(rate.unwrap_or(u64::MAX));
        let max = max.clamp(1, MoveId::MAX_UNSETTLED as u64);
        match (self.move_messages(&source, max as u32, labels).await?, rate) {
            (0, _) => sleep(IDLE_BACKOFF).await,
            (count, Some(rate)) => {
                sleep_until(started + Duration::from_secs(count) / rate as u32).await
            }
            (_, None) => {}
        }
        Ok(())
    }

    /// Moves up to `max` messages and returns their number. After an error, it requeues the rest.
    async fn move_messages(
        &mut self,
        source: &Queue,
        max: u32,
        labels: &MoveLabels,
    ) -> Result<u64> {
        let (caller, destination) = (&self.caller.clone(), self.task.destination.clone());
        let member = repeating_member(&format!("move {}", self.task.id))?;
        let mut receiver = caller.session.queues().queue_receiver(QueueMember {
            queue: source.id.clone(),
            id: member.clone(),
            lock_duration: Some(LOCK_DURATION),
            batch_keys: true,
        })?;
        self.is_interrupted = true;
        let taken = receiver.take(max).await?.unless_damaged()?;
        let (mut settlements, mut copied, mut result) = (Vec::new(), 0, Ok(()));
        let runs = match self.has_caught_up {
            true => self.task.runs.join(" "),
            false => self.task.runs.first().cloned().unwrap_or_default(),
        };
        // Single appends keep the order of each key, and fit the size limit of the destination.
        for message in &taken.messages {
            if result.is_ok() {
                self.check_own(labels).await?;
                result = copy(caller, source, destination.as_deref(), message, &runs).await;
            }
            copied += usize::from(result.is_ok());
            let action = match result {
                Ok(()) => SettleAction::Accept,
                Err(_) => SettleAction::Requeue,
            };
            let receipt = message.receipt;
            settlements.push(Settlement { receipt, action });
        }
        self.check_own(labels).await?;
        let settling = caller
            .session
            .queues()
            .settle(&source.id, &member, settlements);
        for (index, settled) in settling.await?.into_iter().enumerate() {
            match settled {
                Ok(()) => self.task.moved += u64::from(index < copied),
                // The message has returned to the source, where a later step finds it.
                Err(error) if error.reason == Reason::NotLocked => {}
                Err(error) => return Err(error.into()),
            }
        }
        // An empty result can also mean that the source has no leader.
        self.is_interrupted =
            taken.messages.is_empty() && self.holds_messages(source, &member).await?;
        self.has_caught_up |= result.is_ok() && copied > 0;
        result.map(|()| copied as u64)
    }

    async fn holds_messages(&self, source: &Queue, member: &MemberId) -> Result<bool> {
        let queues = self.caller.session.queues();
        for partition in (0..source.topic.assignments.len() as u32).map(PartitionId::new) {
            let pending = queues
                .list_pending(&source.id, partition, Offset::ZERO)
                .await?;
            let is_held = |it: &PendingRecords| matches!(&it.state, PendingState::Locked(holder, _) if holder == member);
            if pending.iter().any(is_held) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
