//! The actions that start, list and cancel message move tasks.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::timeout;
use uuid::Uuid;

use crate::{
    error::{Code, Result, invalid},
    move_task::{MoveTask, Movers, Status, check_destination},
    params::Params,
    queue::{Caller, Queue},
    rights::Rights,
};

/// The number of tasks that a queue remembers.
const MAX_TASKS: usize = 10;
/// The time after which the count of a running task is that of its last report.
const COUNT_TIMEOUT: Duration = Duration::from_secs(2);

fn handle(source: &Queue, task: &MoveTask) -> String {
    format!("{}:{}", source.name(), task.id)
}

/// Returns the tasks of a queue, the newest first. A report can be many seconds old, so the count
/// of an active task comes from the length of the queue.
async fn counted_tasks(caller: &Caller, source: &Queue) -> Vec<MoveTask> {
    let mut tasks = MoveTask::all(source, caller.session.now());
    for task in tasks.iter_mut().filter(|it| it.is_active()) {
        let measuring = caller.session.queues().queue_length(&source.id);
        if let Ok(Ok(length)) = timeout(COUNT_TIMEOUT, measuring).await {
            task.count_by(&length);
        }
    }
    tasks
}

pub(super) async fn start(caller: &Caller, movers: &Movers, params: Params<'_>) -> Result<Value> {
    let source = caller.queue_with_arn(params.required("SourceArn")?, Rights::MOVE)?;
    let destination = params.text("DestinationArn")?.filter(|arn| !arn.is_empty());
    let destination = destination
        .map(|arn| caller.queue_with_arn(arn, Rights::SEND))
        .transpose()?;
    if destination
        .as_ref()
        .is_some_and(|it| it.id == source.id || it.is_fifo() != source.is_fifo())
    {
        return Err(invalid(
            "the destination must be another queue of the same type as the source",
        ));
    }
    if !caller.session.queues().takes_dead_letters(&source.id)? {
        return Err(invalid(format!(
            "queue {} is not a dead-letter queue: name it in the RedrivePolicy of another queue first",
            source.name()
        )));
    }
    if let Some(destination) = &destination {
        check_destination(caller, &destination.id)?;
    }
    let now = caller.session.now();
    let earlier = MoveTask::all(&source, now);
    if earlier.iter().any(MoveTask::is_active) {
        return Err(Code::UnsupportedOperation.error(format!(
            "queue {} has an active move task: wait for it, or cancel it",
            source.name()
        )));
    }
    let mut task = MoveTask {
        id: Uuid::new_v4().to_string(),
        owner: caller.session.caller().principal().to_string(),
        status: Status::Running,
        destination: destination.map(|it| it.name().to_owned()),
        max_per_second: params.number("MaxNumberOfMessagesPerSecond", 1..=500)?,
        moved: 0,
        total: caller
            .session
            .queues()
            .queue_length(&source.id)
            .await?
            .waiting,
        failure: None,
        started_at_ms: now.get(),
        reported_at_ms: now.get(),
        runner: None,
        mandate: None,
        runs: Vec::from_iter(earlier.iter().take(1).flat_map(MoveTask::replaced_runs)),
    };
    task.mandate = Some(caller.login.mandate(&task.purpose(&source.id.group)));
    let obsolete = earlier
        .iter()
        .skip(MAX_TASKS - 1)
        .flat_map(|it| [it.state_setting(), it.cancel_setting()])
        .collect();
    let response = json!({"TaskHandle": handle(&source, &task)});
    movers.start(caller, &source, task, obsolete).await?;
    Ok(response)
}

pub(super) async fn list(caller: &Caller, params: Params<'_>) -> Result<Value> {
    let source = caller.queue_with_arn(params.required("SourceArn")?, Rights::DESCRIBE)?;
    let max = params
        .number("MaxResults", 1..=MAX_TASKS as u64)?
        .unwrap_or(1);
    let tasks = counted_tasks(caller, &source).await;
    let visible = tasks.iter().filter(|task| task.is_visible_to(caller));
    let results = visible.take(max as usize).map(|task| {
        json!({
            "TaskHandle": (task.status == Status::Running).then(|| handle(&source, task)),
            "Status": task.status,
            "SourceArn": caller.arn_of(&source),
            "DestinationArn": task.destination.as_ref().map(|it| caller.arn(it)),
            "MaxNumberOfMessagesPerSecond": task.max_per_second,
            "ApproximateNumberOfMessagesMoved": task.moved,
            "ApproximateNumberOfMessagesToMove": task.total,
            "FailureReason": task.failure,
            "StartedTimestamp": task.started_at_ms,
        })
    });
    Ok(json!({"Results": results.collect::<Value>()}))
}

pub(super) async fn cancel(caller: &Caller, params: Params<'_>) -> Result<Value> {
    let unknown = || Code::ResourceNotFoundException.error("no running task has this handle");
    let (name, id) = params
        .required("TaskHandle")?
        .split_once(':')
        .ok_or_else(unknown)?;
    let source = caller
        .queue_named(name, Rights::CONFIGURE)
        .map_err(|error| match error.code.is_refusal() {
            true => error,
            false => unknown(),
        })?;
    let tasks = counted_tasks(caller, &source).await;
    let task = tasks
        .iter()
        .find(|it| it.id == id && it.status == Status::Running && it.is_visible_to(caller))
        .ok_or_else(unknown)?;
    caller
        .alter(
            &source,
            [(task.cancel_setting(), "true".to_owned())].into(),
            Vec::new(),
        )
        .await?;
    Ok(json!({"ApproximateNumberOfMessagesMoved": task.moved}))
}
