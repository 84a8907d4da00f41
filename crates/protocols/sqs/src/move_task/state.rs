//! The stored state of a move task.

use std::{cmp::Reverse, time::Duration};

use quipu_broker::api::{GroupId, MOVE_LABEL_PREFIX, MoveLabel, MovedCopy, QueueLength, Resource};
use quipu_model::{TimestampMs, acl::Operation};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{
    login::Mandate,
    queue::{Caller, Queue, label},
};

/// A cancellation has its own label, so that a report of progress cannot overwrite it.
const CANCEL_PREFIX: &str = "cancel-move.";
/// The time without a report after which a task of release 0.6 counts as failed.
const REPORT_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub(crate) enum Status {
    Running,
    Completed,
    Cancelling,
    Cancelled,
    Failed,
}

/// The server that runs a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Runner {
    pub(super) node: u64,
    /// It differs for each start of the node.
    pub(super) start: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct MoveTask {
    pub(crate) id: String,
    /// The principal that has started the task. Empty for tasks of older versions.
    #[serde(default)]
    pub(crate) owner: String,
    pub(crate) status: Status,
    /// `None` returns each message to the queue from which it came.
    pub(crate) destination: Option<String>,
    pub(crate) max_per_second: Option<u64>,
    pub(crate) moved: u64,
    /// The number of messages at the start. It ends the task even if moved messages fail again.
    pub(crate) total: u64,
    pub(crate) failure: Option<String>,
    pub(crate) started_at_ms: i64,
    pub(crate) reported_at_ms: i64,
    /// Release 0.6 stores neither of these, so no node continues its tasks.
    pub(crate) runner: Option<Runner>,
    pub(crate) mandate: Option<Mandate>,
    /// The id of the present run, and then those of the last runs that have lost their tasks.
    #[serde(default)]
    pub(crate) runs: Vec<String>,
}

impl MoveTask {
    pub(super) fn parse(state: &str) -> Option<Self> {
        serde_json::from_str(state).ok()
    }

    /// Returns the tasks of a queue, the newest first.
    pub(crate) fn all(source: &Queue, now: TimestampMs) -> Vec<Self> {
        let labels = source.settings.iter();
        let states = labels.filter(|(name, _)| name.starts_with(MOVE_LABEL_PREFIX));
        let mut tasks: Vec<_> = states.filter_map(|(_, state)| Self::parse(state)).collect();
        for task in tasks.iter_mut().filter(|it| it.status == Status::Running) {
            if task.runner.is_none() && task.silence(now) > REPORT_TIMEOUT {
                task.fail("the task has lost its node or its rights: start a new task".to_owned());
            } else if source.settings.contains_key(&task.cancel_setting()) {
                task.status = Status::Cancelling;
            }
        }
        tasks.sort_by_key(|task| Reverse(task.started_at_ms));
        tasks
    }

    pub(crate) fn is_active(&self) -> bool {
        matches!(self.status, Status::Running | Status::Cancelling)
    }

    /// Counts the messages that have left the source since the last report.
    pub(crate) fn count_by(&mut self, source: &QueueLength) {
        let left = source.waiting + source.locked + source.delayed;
        self.moved = self.moved.max(self.total.saturating_sub(left));
    }

    /// Returns whether a caller has started the task or administers the cluster.
    pub(crate) fn is_visible_to(&self, Caller { session, .. }: &Caller) -> bool {
        self.owner == session.caller().principal().as_str()
            || session.may(Operation::Alter, Resource::Cluster)
    }

    pub(crate) fn state_setting(&self) -> String {
        format!("{MOVE_LABEL_PREFIX}{}", self.id)
    }

    pub(crate) fn cancel_setting(&self) -> String {
        label(CANCEL_PREFIX) + &self.id
    }

    /// Describes what the owner has asked for, which its mandate signs.
    pub(crate) fn purpose(&self, source: &GroupId) -> String {
        let destination = self.destination.as_deref().unwrap_or_default();
        format!("move {} from {source} to {destination}", self.id)
    }

    /// Returns the time since the last report.
    pub(super) fn silence(&self, now: TimestampMs) -> Duration {
        now.since(TimestampMs::new(self.reported_at_ms))
    }

    /// Gives the task to a node. Returns the former one.
    pub(super) fn begin_run(&mut self, runner: Runner) -> Option<Runner> {
        self.runs.insert(0, Uuid::new_v4().simple().to_string());
        self.runs.truncate(MovedCopy::MAX_RUNS);
        self.runner.replace(runner)
    }

    /// Returns the runs that may still send a copy, although they have lost their tasks.
    pub(crate) fn replaced_runs(&self) -> Vec<String> {
        self.runs.iter().skip(1).cloned().collect()
    }

    pub(super) fn is_run_by(&self, runner: Option<&Runner>) -> bool {
        self.status == Status::Running && self.runner.as_ref() == runner
    }

    pub(super) fn fail(&mut self, reason: String) {
        (self.status, self.failure) = (Status::Failed, Some(reason));
    }

    /// Returns the label that reports the present state.
    pub(super) fn report(&mut self, source: &GroupId, now: TimestampMs) -> MoveLabel {
        self.reported_at_ms = now.get();
        MoveLabel {
            group: source.clone(),
            task: self.id.clone(),
            state: serde_json::json!(self).to_string(),
        }
    }
}
