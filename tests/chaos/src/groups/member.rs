//! A member of a group. It has its own runtime, so that it can be killed like a process.

use std::{sync::Arc, time::Duration};

use futures::{FutureExt, StreamExt, future::BoxFuture};
use parking_lot::Mutex;
use quipu_client::{
    Client, ClientConfig, ConsumerRecord, GroupConfig, GroupConsumer, RebalanceListener,
    TopicPartition,
};
use tokio::{
    runtime::{Builder, Runtime},
    sync::watch,
    task::JoinHandle,
    time::sleep,
};

use super::history::{GroupPartition, History};
use crate::{gap_timer::GapTimers, load::Shared};

/// The delay before the next attempt to connect to the cluster.
const RECONNECT_BACKOFF: Duration = Duration::from_millis(200);
/// The maximum time for shutting down a member's runtime.
const RUNTIME_STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The data that all members record.
#[derive(Debug)]
pub(crate) struct Observations {
    pub(crate) history: Mutex<History>,
    /// The times between processed records, by group and partition.
    pub(crate) gap_timers: Mutex<GapTimers>,
    pub(crate) load: Arc<Shared>,
}

/// The current task of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Command {
    Process,
    /// Stop polling for this time.
    Stall(Duration),
    Leave,
}

/// The identity of a member.
#[derive(Clone, Debug)]
pub(crate) struct MemberContext {
    pub(crate) group: u16,
    /// The unique number of the member. It is never reused.
    pub(crate) number: u32,
    pub(crate) observations: Arc<Observations>,
}

#[derive(Debug)]
pub(crate) struct Member {
    context: MemberContext,
    runtime: Runtime,
    command: watch::Sender<Command>,
    task: JoinHandle<()>,
}

impl Member {
    /// Starts a member, which connects to the cluster in the background.
    ///
    /// # Errors
    /// Returns an error if the runtime can't be created.
    pub(crate) fn start(
        context: MemberContext,
        client: ClientConfig,
        mut config: GroupConfig,
    ) -> std::io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        let (command, commands) = watch::channel(Command::Process);
        config.listener = Some(Arc::new(context.clone()));
        let task = runtime.spawn(run_member(context.clone(), client, config, commands));
        Ok(Self {
            context,
            runtime,
            command,
            task,
        })
    }

    /// Makes the member stop polling for some time.
    pub(crate) fn stall(&self, time: Duration) {
        self.command.send_replace(Command::Stall(time));
    }

    /// Makes the member leave the group cleanly and waits until it has left.
    pub(crate) fn leave(self) {
        self.command.send_replace(Command::Leave);
        // After a panic, the check of the group reports the missing records.
        let _ = self.runtime.block_on(self.task);
        self.runtime.shutdown_timeout(RUNTIME_STOP_TIMEOUT);
        self.context
            .observations
            .history
            .lock()
            .member_left(self.context.number);
    }

    /// Kills the member without notifying the group.
    pub(crate) fn kill(self) {
        self.runtime.shutdown_timeout(RUNTIME_STOP_TIMEOUT);
        self.context
            .observations
            .history
            .lock()
            .member_left(self.context.number);
    }
}

impl MemberContext {
    fn group_partition(&self, partition: u32) -> GroupPartition {
        GroupPartition {
            group: self.group,
            partition,
        }
    }

    fn end(&self, partitions: &[TopicPartition]) {
        let mut history = self.observations.history.lock();
        for (_, partition) in partitions {
            history.end(self.group_partition(*partition), self.number);
        }
    }

    fn process(&self, record: &ConsumerRecord) {
        let (partition, offset) = (record.partition, record.offset.get());
        let value = record.value.as_deref().unwrap_or_default();
        self.observations.load.read(partition, offset, value);
        let group_partition = self.group_partition(partition);
        let mut history = self.observations.history.lock();
        history.process(group_partition, self.number, offset);
        drop(history);
        self.observations
            .gap_timers
            .lock()
            .record_activity(self.group, partition);
    }
}

impl RebalanceListener for MemberContext {
    fn on_partitions_assigned(&self, partitions: &[TopicPartition]) {
        let mut history = self.observations.history.lock();
        for (_, partition) in partitions {
            history.begin(self.group_partition(*partition), self.number);
        }
    }

    fn on_partitions_revoked<'a>(&'a self, partitions: &'a [TopicPartition]) -> BoxFuture<'a, ()> {
        self.end(partitions);
        futures::future::ready(()).boxed()
    }

    fn on_partitions_lost(&self, partitions: &[TopicPartition]) {
        self.end(partitions);
    }
}

async fn run_member(
    context: MemberContext,
    client: ClientConfig,
    config: GroupConfig,
    mut commands: watch::Receiver<Command>,
) {
    loop {
        let joined = Client::connect(client.clone()).await;
        let joined = joined.and_then(|client| client.group_consumer(config.clone()));
        match joined {
            Ok(consumer) => {
                if run_consumer(&context, consumer, &mut commands).await {
                    return;
                }
            }
            Err(error) => context
                .observations
                .load
                .note(format!("a member failed: {error:#}")),
        }
        tokio::select! {
            () = sleep(RECONNECT_BACKOFF) => {}
            _ = commands.wait_for(|command| *command == Command::Leave) => return,
        }
    }
}

/// Processes records until the member has to leave or the consumer ends. Returns whether the member
/// has left.
async fn run_consumer(
    context: &MemberContext,
    mut consumer: GroupConsumer,
    commands: &mut watch::Receiver<Command>,
) -> bool {
    loop {
        let command = *commands.borrow_and_update();
        match command {
            Command::Process => {}
            Command::Stall(time) => sleep(time).await,
            Command::Leave => {
                if let Err(error) = consumer.close().await {
                    let note = format!("a leaving member failed: {error:#}");
                    context.observations.load.note(note);
                }
                return true;
            }
        }
        if !process(context, &mut consumer, commands).await {
            return false;
        }
    }
}

/// Processes records until the next command. Returns `false` if the consumer has ended.
async fn process(
    context: &MemberContext,
    consumer: &mut GroupConsumer,
    commands: &mut watch::Receiver<Command>,
) -> bool {
    let tracker = consumer.tracker();
    loop {
        tokio::select! {
            biased;
            _ = commands.changed() => return true,
            record = consumer.next() => match record {
                Some(Ok(record)) => {
                    context.process(&record);
                    tracker.finish(&record);
                }
                Some(Err(error)) => context.observations.load.note(format!("a member failed: {error:#}")),
                None => return false,
            },
        }
    }
}
