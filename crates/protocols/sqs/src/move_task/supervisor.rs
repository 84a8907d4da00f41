//! Owns the move tasks of a node, and continues those whose node has stopped.
//!
//! Two nodes can run a task for a moment, which does no harm: they get the same messages in the
//! same order, and the destination skips the second copies. The former node starts no copy once its
//! report is due.

use std::{collections::HashMap, sync::Arc, time::Duration};

use quipu_broker::api::{BrokerApi, GroupId, MoveLabel, MoveLabels};
use tokio::{
    sync::mpsc,
    task::{AbortHandle, JoinSet},
    time::{Instant, MissedTickBehavior, interval},
};
use uuid::Uuid;

use super::{
    mover::{Mover, REPORT_INTERVAL},
    state::{MoveTask, Runner, Status},
};
use crate::{
    error::{Code, Result},
    queue::{Caller, Queue},
};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The time without a report after which another node continues a task.
const TAKE_OVER_TIMEOUT: Duration = REPORT_INTERVAL.saturating_mul(4);

/// The handle with which requests start tasks.
#[derive(Clone, Debug)]
pub(crate) struct Movers {
    runner: Runner,
    started: mpsc::UnboundedSender<Mover>,
}

impl Movers {
    /// Stores a new task and runs it. `obsolete` has the settings of earlier tasks to reset.
    pub(crate) async fn start(
        &self,
        caller: &Caller,
        source: &Queue,
        mut task: MoveTask,
        obsolete: Vec<String>,
    ) -> Result<()> {
        let (session, source) = (&caller.session, source.id.group.clone());
        task.begin_run(self.runner.clone());
        let (label, reported) = (task.report(&source, session.now()), Instant::now());
        session.queues().add_move_label(label, obsolete).await?;
        // If this node is stopping, another one continues the task.
        let _ = self.started.send(Mover {
            task,
            source,
            caller: caller.clone(),
            is_interrupted: false,
            has_caught_up: true,
            reported,
        });
        Ok(())
    }
}

/// A task that some node should be running.
#[derive(Clone, Debug)]
struct Unfinished {
    source: GroupId,
    task: MoveTask,
}

/// The move tasks of a node.
#[derive(Debug)]
pub struct Supervisor {
    api: BrokerApi,
    labels: MoveLabels,
    movers: Movers,
    started: mpsc::UnboundedReceiver<Mover>,
    unfinished: Vec<Unfinished>,
    tasks: JoinSet<()>,
    /// The members of `tasks`, by the id of their move task.
    running: HashMap<String, AbortHandle>,
}

impl Supervisor {
    pub fn new(api: BrokerApi) -> Self {
        let (sender, started) = mpsc::unbounded_channel();
        let runner = Runner {
            node: api.node().get(),
            start: Uuid::new_v4().to_string(),
        };
        Self {
            labels: api.move_labels(),
            api,
            movers: Movers {
                runner,
                started: sender,
            },
            started,
            unfinished: Vec::new(),
            tasks: JoinSet::new(),
            running: HashMap::new(),
        }
    }

    pub(crate) fn movers(&self) -> Movers {
        self.movers.clone()
    }

    /// Runs tasks until the node stops. They can be interrupted at any point.
    pub async fn run(mut self) {
        let mut checks = interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                () = self.api.stopping() => return self.tasks.shutdown().await,
                Some(mover) = self.started.recv() => {
                    let id = mover.task.id.clone();
                    let handle = self.tasks.spawn(mover.run(self.labels.clone()));
                    self.running.insert(id, handle);
                }
                Some(_) = self.tasks.join_next() => self.running.retain(|_, it| !it.is_finished()),
                _ = checks.tick() => self.continue_abandoned(),
            }
        }
    }

    fn continue_abandoned(&mut self) {
        if !self.api.is_ready() {
            return;
        }
        if let Some(labels) = self.labels.changed() {
            let parse = |MoveLabel { group, state, .. }| {
                let task = MoveTask::parse(&state).filter(|it| it.status == Status::Running)?;
                Some(Unfinished {
                    source: group,
                    task,
                })
            };
            self.unfinished = labels.into_iter().filter_map(parse).collect();
        }
        let own = &self.movers.runner;
        for unfinished in &self.unfinished {
            let task = &unfinished.task;
            let is_abandoned = task.runner.as_ref().is_some_and(|runner| {
                let has_restarted = runner.node == own.node && runner != own;
                has_restarted || task.silence(self.api.now()) > TAKE_OVER_TIMEOUT
            });
            if is_abandoned && !self.running.contains_key(&task.id) {
                let taking = unfinished.clone().take_over(self.api.clone(), own.clone());
                self.running
                    .insert(task.id.clone(), self.tasks.spawn(taking));
            }
        }
    }
}

impl Unfinished {
    /// Runs the task unless another node was faster. After an error, the next check repeats this.
    async fn take_over(self, api: BrokerApi, runner: Runner) {
        let caller = self.caller(&api).await;
        let Self { source, mut task } = self;
        match &caller {
            Ok(_) => {}
            Err(error) if error.code.is_passing() => return,
            Err(_) => task.fail(
                "the task has lost its node, and no other can continue it without the access key that has started it: start a new task".to_owned(),
            ),
        }
        let (reported_at_ms, former) = (task.reported_at_ms, task.begin_run(runner));
        let is_unchanged = |state: &str| {
            MoveTask::parse(state).is_some_and(|it| {
                it.is_run_by(former.as_ref()) && it.reported_at_ms == reported_at_ms
            })
        };
        let (labels, label) = (api.move_labels(), task.report(&source, api.now()));
        let reported = Instant::now();
        let is_taken = labels.replace(label, &is_unchanged).await.unwrap_or(false);
        if let Some(caller) = caller.ok().filter(|_| is_taken) {
            let mover = Mover {
                task,
                source,
                caller,
                is_interrupted: true,
                has_caught_up: false,
                reported,
            };
            mover.run(labels).await;
        }
    }

    /// Logs in as the owner of the task.
    async fn caller(&self, api: &BrokerApi) -> Result<Caller> {
        let unknown = || Code::InvalidClientTokenId.error("the task has no valid mandate");
        let mandate = self.task.mandate.as_ref().ok_or_else(unknown)?;
        let session = mandate
            .session(api, &self.task.purpose(&self.source))
            .await?;
        if session.caller().principal().as_str() != self.task.owner {
            return Err(unknown());
        }
        // A task builds no URL and no ARN.
        Ok(Caller {
            session: Arc::new(session),
            login: mandate.login(),
            endpoint: String::new(),
            region: None,
        })
    }
}
