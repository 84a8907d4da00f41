//! Moves messages out of a dead-letter queue.
//!
//! The node that has started a task runs it. The state of the task is a label of the source queue,
//! so that every node can list and cancel it. A message is accepted only after its copy is stored.

use std::{cmp::Reverse, time::Duration};

use quipu_broker::{
    Reason,
    api::{
        Letter, MemberId, QueueMember, QueueMessage, QueueName, Resource, SettleAction, Settlement,
    },
};
use quipu_model::{Offset, PartitionId, TimestampMs, acl::Operation, batch::Record, headers};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, sleep_until};

use crate::{
    error::{Code, Result, invalid},
    queue::{Caller, Queue, label},
    rights::Rights,
};

const STATE_PREFIX: &str = "move.";
/// A cancellation has its own label, so that a report of progress cannot overwrite it.
const CANCEL_PREFIX: &str = "cancel-move.";
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// The time without a report after which a task counts as failed.
const REPORT_TIMEOUT: Duration = Duration::from_secs(60);
const IDLE_BACKOFF: Duration = Duration::from_millis(200);
const MAX_STEP_MESSAGES: u64 = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub(crate) enum Status {
    Running,
    Completed,
    Cancelling,
    Cancelled,
    Failed,
}

#[derive(Debug, Serialize, Deserialize)]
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
}

impl MoveTask {
    /// Returns the tasks of a queue, the newest first.
    pub(crate) fn all(source: &Queue, now: TimestampMs) -> Vec<Self> {
        let states = source.labels(STATE_PREFIX).into_values();
        let mut tasks: Vec<Self> = states
            .filter_map(|it| serde_json::from_str(it).ok())
            .collect();
        for task in tasks.iter_mut().filter(|it| it.status == Status::Running) {
            if now.since(TimestampMs::new(task.reported_at_ms)) > REPORT_TIMEOUT {
                task.fail("the task has lost its node or its rights: start a new task".to_owned());
            } else if source.settings.contains_key(&task.cancel_setting()) {
                task.status = Status::Cancelling;
            }
        }
        tasks.sort_by_key(|task| Reverse(task.started_at_ms));
        tasks
    }

    /// Returns whether a caller has started the task or administers the cluster.
    pub(crate) fn is_visible_to(&self, Caller { session, .. }: &Caller) -> bool {
        self.owner == session.caller().principal().as_str()
            || session.may(Operation::Alter, Resource::Cluster)
    }

    pub(crate) fn state_setting(&self) -> String {
        label(STATE_PREFIX) + &self.id
    }

    pub(crate) fn cancel_setting(&self) -> String {
        label(CANCEL_PREFIX) + &self.id
    }

    fn fail(&mut self, reason: String) {
        (self.status, self.failure) = (Status::Failed, Some(reason));
    }

    /// Stores the state of the task, and resets obsolete settings.
    pub(crate) async fn report(
        &mut self,
        caller: &Caller,
        source: &Queue,
        obsolete: Vec<String>,
    ) -> Result<()> {
        self.reported_at_ms = caller.session.now().get();
        let state = (self.state_setting(), serde_json::json!(self).to_string());
        caller.alter(source, [state].into(), obsolete).await
    }

    /// Runs the task until it ends, the caller loses a right, or the node stops.
    pub(crate) async fn run(mut self, caller: Caller, source: String) {
        tokio::select! {
            () = caller.session.stopping() => {}
            result = self.run_steps(&caller, &source) => if let Err(error) = result {
                tracing::warn!(queue = source, error = error.message, "a move task has stopped");
            }
        }
    }

    async fn run_steps(&mut self, caller: &Caller, source: &str) -> Result<()> {
        let mut next_report = Instant::now() + REPORT_INTERVAL;
        while self.status == Status::Running {
            if let Err(error) = self.step(caller, &self.source(caller, source)?).await {
                match error.code {
                    Code::ServiceUnavailable | Code::RequestThrottled => sleep(IDLE_BACKOFF).await,
                    _ => self.fail(error.message),
                }
            }
            if self.status != Status::Running || Instant::now() >= next_report {
                while let Err(error) = self
                    .report(caller, &self.source(caller, source)?, Vec::new())
                    .await
                {
                    match error.code {
                        Code::ServiceUnavailable | Code::RequestThrottled => {
                            sleep(IDLE_BACKOFF).await
                        }
                        _ => return Err(error),
                    }
                }
                next_report = Instant::now() + REPORT_INTERVAL;
            }
        }
        Ok(())
    }

    /// Returns the source queue, unless another queue has taken its name.
    fn source(&self, caller: &Caller, name: &str) -> Result<Queue> {
        Some(caller.queue_named(name, Rights::DESCRIBE)?)
            .filter(|queue| queue.settings.contains_key(&self.state_setting()))
            .ok_or_else(|| Code::QueueDoesNotExist.error("the queue was deleted"))
    }

    async fn step(&mut self, caller: &Caller, source: &Queue) -> Result<()> {
        if source.settings.contains_key(&self.cancel_setting()) {
            self.status = Status::Cancelled;
            return Ok(());
        }
        Rights::MOVE.check(&caller.session, &source.id)?;
        let remaining = self.total.saturating_sub(self.moved);
        if remaining == 0
            || caller
                .session
                .queues()
                .queue_length(&source.id)
                .await?
                .waiting
                == 0
        {
            self.status = Status::Completed;
            return Ok(());
        }
        let started = Instant::now();
        let max = remaining
            .min(MAX_STEP_MESSAGES)
            .min(self.max_per_second.unwrap_or(u64::MAX));
        match (
            self.move_messages(caller, source, max as u32).await?,
            self.max_per_second,
        ) {
            (0, _) => sleep(IDLE_BACKOFF).await,
            (count, Some(rate)) => {
                sleep_until(started + Duration::from_secs(count) / rate as u32).await
            }
            (_, None) => {}
        }
        Ok(())
    }

    /// Moves up to `max` messages and returns their number. After an error, it requeues the rest.
    async fn move_messages(&mut self, caller: &Caller, source: &Queue, max: u32) -> Result<u64> {
        let member = MemberId::generate("sqs-move");
        let mut receiver = caller.session.queues().queue_receiver(QueueMember {
            queue: source.id.clone(),
            id: member.clone(),
            lock_duration: Some(REPORT_TIMEOUT),
            batch_keys: true,
        })?;
        let taken = receiver.take(max).await?.unless_damaged()?;
        let (mut settlements, mut result) = (Vec::new(), Ok(()));
        // Single appends keep the order of each key, and fit the size limit of the destination.
        for message in &taken.messages {
            if result.is_ok() {
                result = self.copy(caller, source, message).await;
            }
            self.moved += u64::from(result.is_ok());
            let action = if result.is_ok() {
                SettleAction::Accept
            } else {
                SettleAction::Requeue
            };
            settlements.push(Settlement {
                receipt: message.receipt,
                action,
            });
        }
        for settled in caller
            .session
            .queues()
            .settle(&source.id, &member, settlements)
            .await?
        {
            // These messages return to the source, so the task must not report success.
            settled.map_err(|error| Code::InternalFailure.error(error.message))?;
        }
        result.map(|()| taken.messages.len() as u64)
    }

    async fn copy(&self, caller: &Caller, source: &Queue, message: &QueueMessage) -> Result<()> {
        let QueueMessage {
            record, receipt, ..
        } = message;
        let text = |name| headers::text(&record.headers, name);
        let position = format!("{}/{}/{}", source.name(), receipt.partition, receipt.offset);
        if text(headers::VALUE_OMITTED).is_some() {
            return Err(invalid(format!(
                "dead letter {position} has no value: use quipu dlq"
            )));
        }
        let (topic, group) = match &self.destination {
            Some(queue) => (queue.as_str(), queue.as_str()),
            None => text(headers::ORIGIN_TOPIC)
                .zip(text(headers::GROUP))
                .ok_or_else(|| {
                    invalid(format!(
                        "message {position} is not a dead letter: set DestinationArn"
                    ))
                })?,
        };
        let marks = [
            headers::new(headers::REDRIVEN, position),
            headers::new(headers::REDRIVEN_TO, topic.to_owned()),
            headers::new(headers::REDRIVEN_FOR, group.to_owned()),
        ];
        let mut copy = Record {
            timestamp: caller.session.now(),
            ..record.clone()
        };
        copy.headers.retain(|it| {
            !headers::is_failure_metadata(it.key_str())
                && marks.iter().all(|mark| mark.key != it.key)
        });
        let [mark, for_queues @ ..] = marks;
        copy.headers.push(mark);
        let is_origin =
            text(headers::ORIGIN_TOPIC).zip(text(headers::GROUP)) == Some((topic, group));
        if is_origin && redrive(caller, (topic, group), record, &copy).await? {
            return Ok(());
        }
        copy.headers.extend(for_queues);
        for stored in caller.session.queues().send(topic, &[copy]).await? {
            stored?;
        }
        Ok(())
    }
}

/// Returns a dead letter to its queue without a write to the topic, which others can read. Returns
/// `false` if the copy must be sent as a new message.
async fn redrive(
    caller: &Caller,
    (topic, group): (&str, &str),
    letter: &Record,
    copy: &Record,
) -> Result<bool> {
    let given = &letter.headers;
    let (Some(partition), Some(offset), Some(timestamp)) = (
        headers::parse(given, headers::ORIGIN_PARTITION).map(PartitionId::new),
        headers::parse(given, headers::ORIGIN_OFFSET).map(Offset::new),
        headers::parse(given, headers::ORIGIN_TIMESTAMP).map(TimestampMs::new),
    ) else {
        return Ok(false);
    };
    let letters = [Letter {
        record: Record {
            offset,
            ..copy.clone()
        },
        origin_timestamp: timestamp,
    }];
    let queue = QueueName::new(topic, group)?;
    match caller
        .session
        .queues()
        .redrive(&queue, partition, &letters)
        .await
    {
        Ok(accepted) if accepted == [true] => Ok(true),
        // The queue was created again, and its topic has never had the message.
        Ok(_) if topic == group => Ok(false),
        Err(error) if error.reason == Reason::UnknownPartition && topic == group => Ok(false),
        Ok(_) => Err(invalid(format!(
            "queue {group} has another message at offset {offset} of {topic}: set DestinationArn"
        ))),
        Err(error) if error.reason == Reason::UpgradeRequired => Ok(false),
        Err(error) => Err(error.into()),
    }
}
