//! The task of a worker that consumes, transforms and produces records exactly once.
//!
//! The task collects output in memory, and opens a transaction only to write it. A slow handler
//! therefore neither blocks the consumers of the output nor reaches the transaction timeout.
//!
//! A broker rejects whole batches. To find the input whose output is at fault, the task halves its
//! transactions until one with a single input fails. Ticks have transactions of their own, so that
//! no input is blamed for them.
//!
//! The changes of a handler's state are further output. The transaction has the offsets of all
//! partitions of the member, so it commits only while the member owns each state that it writes.

mod config;
mod dead_letter;
mod handler;
mod redriven;
mod rejected;
mod state;

use std::{collections::BTreeSet, future::poll_fn, pin::pin, sync::Arc};

use futures::{FutureExt, StreamExt};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep},
};

pub(super) use self::handler::Stateless;
pub use self::{
    config::TransformConfig,
    handler::{StatefulHandler, Tick},
    rejected::RejectedOutput,
    state::State,
};
use self::{
    handler::{Call, Caller},
    redriven::RedriveTopics,
    rejected::{is_fault_of_record, is_rejection, name_input, with_way_on},
    state::{StateTopic, Store},
};
use super::{
    statistics::{Counters, WorkerStatistics},
    work::{Failure, Work},
};
use crate::{
    Client, ConsumerRecord, GroupConsumer, NewTopic, OwnedRecord, Result, StartOffset,
    StatisticsHandle, TransactionError, TransactionalProducer,
    backoff::backoff,
    dead_letter_topic,
    dead_letters::ensure_topic,
    error::{Error, ErrorReason},
    producer::now,
    retry::{INITIAL_BACKOFF, MAX_BACKOFF},
};

/// The content of the next transaction.
#[derive(Default)]
struct Output {
    records: Vec<OwnedRecord>,
    bytes: usize,
    dead_letter_topics: BTreeSet<String>,
    /// The number of input records that have output, or that can have changed the state.
    inputs: usize,
    last_input: Option<Arc<Work>>,
}

impl Output {
    fn add(&mut self, input: Arc<Work>, records: Vec<OwnedRecord>) {
        self.inputs += 1;
        self.last_input = Some(input);
        self.extend(records);
    }

    fn extend(&mut self, records: Vec<OwnedRecord>) {
        self.bytes += records.iter().map(OwnedRecord::size).sum::<usize>();
        self.records.extend(records);
    }

    fn add_dead_letter(
        &mut self,
        config: &TransformConfig,
        input: Arc<Work>,
        failure: &Failure,
    ) -> Result<()> {
        let topic = dead_letter_topic(&input.record.topic, &config.group.group)?;
        self.dead_letter_topics.insert(topic.clone());
        let letter = dead_letter::build(topic, config, &input, failure);
        self.add(input, vec![letter]);
        Ok(())
    }
}

/// Why output was not committed.
enum WriteError {
    /// One of its records can never be written.
    Rejected(Error),
    Transaction(TransactionError),
}

impl WriteError {
    fn of_record(error: TransactionError) -> Self {
        match error {
            TransactionError::Aborted(cause) if is_rejection(&cause) => Self::Rejected(cause),
            error => Self::Transaction(error),
        }
    }
}

/// Why the task stopped collecting output.
enum Collected {
    Due,
    /// The worker was closed between two records.
    Closed,
    /// The worker was closed before a retry. The positions include the unfinished record, so they
    /// must not be committed.
    Interrupted,
    /// The handler of a worker with state has failed for a record, which is at the position again.
    /// The worker stops after it has committed the earlier records, so that a skip loses only that
    /// one.
    Failed(Error),
}

/// The kind of worker to start.
#[derive(Clone, Copy)]
pub(super) enum Mode {
    Stateless(RejectedOutput),
    Stateful,
}

/// What differs between the kinds of workers. Only one without state has dead letters: a redriven
/// record would come out of order, and to a member that need not have its state.
enum Kind {
    Stateless {
        on_rejected: RejectedOutput,
        redrive_topics: RedriveTopics,
    },
    Stateful(Store),
}

pub(super) struct TransformTask<H> {
    config: TransformConfig,
    kind: Kind,
    caller: Caller<H>,
    client: Client,
    consumer: GroupConsumer,
    producer: TransactionalProducer,
    output: Output,
    /// The most inputs with output that one transaction may have.
    max_inputs: usize,
    /// Whether ticks have become due while the last records were collected.
    are_ticks_next: bool,
    is_closing: bool,
    closed: oneshot::Receiver<()>,
}

impl<H: StatefulHandler> TransformTask<H> {
    pub(super) async fn start(
        client: &Client,
        mut config: TransformConfig,
        mode: Mode,
        handler: H,
        closed: oneshot::Receiver<()>,
    ) -> Result<Self> {
        config.group.auto_commit_interval = None;
        config.check()?;
        let producer = client
            .transactional_producer(&config.transactional_id, config.producer.clone())
            .await?;
        let counters = Counters::default();
        let (consumer, kind) = match mode {
            Mode::Stateless(on_rejected) => {
                let redrive_topics = RedriveTopics::of(&config.group.group);
                let group = redrive_topics.subscribe(client.admin(), config.group.clone());
                let kind = Kind::Stateless {
                    on_rejected,
                    redrive_topics,
                };
                (client.group_consumer(group)?, kind)
            }
            Mode::Stateful => {
                let topic = StateTopic::open(client, &config.group).await?;
                let mut consumer = client.group_consumer(config.group.clone())?;
                let store =
                    Store::new(topic, &mut consumer, config.tick_interval, counters.clone());
                (consumer, Kind::Stateful(store))
            }
        };
        Ok(Self {
            config,
            kind,
            caller: Caller { handler, counters },
            client: client.clone(),
            consumer,
            producer,
            output: Output::default(),
            max_inputs: usize::MAX,
            are_ticks_next: false,
            is_closing: false,
            closed,
        })
    }

    pub(super) fn statistics_handle(&self) -> StatisticsHandle<WorkerStatistics> {
        let (counters, reads) = (
            self.caller.counters.clone(),
            self.consumer.statistics_handle(),
        );
        StatisticsHandle::new(move || WorkerStatistics {
            partitions: reads.get().partitions,
            ..counters.get()
        })
    }

    /// Runs until the worker is closed or cannot continue.
    pub(super) async fn run(mut self) -> Result<()> {
        let result = self.transform().await;
        let ended = self.producer.close().await.map_err(Error::from);
        result.and(ended).and(self.consumer.close().await)
    }

    async fn transform(&mut self) -> Result<()> {
        let mut failures: u32 = 0;
        let mut max_bytes = self.config.commit_bytes;
        loop {
            let mut result = match self.collect(max_bytes).await? {
                Collected::Due => self.commit().await,
                Collected::Interrupted => return Ok(()),
                Collected::Failed(error) => match self.commit().await {
                    Ok(()) => return Err(error),
                    failed => failed,
                },
                Collected::Closed => {
                    self.is_closing = true;
                    return match self.commit().await {
                        // The next owner of the partitions continues at the committed offsets.
                        Err(error) if can_recover(&error) => Ok(()),
                        result => Ok(result?),
                    };
                }
            };
            if result.is_ok() {
                failures = 0;
                self.max_inputs = self.max_inputs.saturating_add(self.max_inputs / 8 + 1);
                max_bytes = max_bytes
                    .saturating_add(max_bytes / 8 + 1)
                    .min(self.config.commit_bytes);
            } else {
                // Under a low quota, the same amount of output would time out again.
                max_bytes = max_bytes.div_ceil(2);
                // The ticks must not take the lag from before the rewind for the present one.
                self.are_ticks_next = false;
            }
            while let Err(error) = result {
                if !can_recover(&error) {
                    return Err(error.into());
                }
                tracing::warn!(group = self.config.group.group, %error, "a transaction failed: the worker continues at the committed offsets");
                failures = failures.saturating_add(1);
                let recovery = async {
                    sleep(backoff(failures, INITIAL_BACKOFF, MAX_BACKOFF)).await;
                    self.producer.resolve().await?;
                    self.consumer
                        .rewind()
                        .await
                        .map_err(TransactionError::Aborted)
                };
                result = tokio::select! {
                    recovered = recovery => recovered,
                    _ = &mut self.closed => return Ok(()),
                };
            }
        }
    }

    /// Processes records until a transaction is due, or else the ticks that are due.
    async fn collect(&mut self, max_bytes: usize) -> Result<Collected> {
        if std::mem::take(&mut self.are_ticks_next) {
            return self.tick(max_bytes).await;
        }
        let mut due = pin!(sleep(self.config.commit_interval));
        if let Kind::Stateful(store) = &self.kind {
            let deadline = due.deadline().min(store.ticks_at());
            due.as_mut().reset(deadline);
        }
        while self.output.bytes < max_bytes && self.output.inputs < self.max_inputs {
            let next = poll_fn(|cx| match &mut self.kind {
                Kind::Stateless { .. } => self.consumer.poll_next_unpin(cx),
                Kind::Stateful(store) => store.poll_record(&mut self.consumer, cx),
            });
            let mut record = tokio::select! {
                biased;
                _ = &mut self.closed => return Ok(Collected::Closed),
                Some(record) = next => record?,
                () = &mut due => break,
            };
            if let Kind::Stateless { redrive_topics, .. } = &self.kind {
                redrive_topics.restore_origin(&mut record);
            }
            if !dead_letter::is_for_other_group(&record, &self.config.group.group)
                && let Some(end) = self.process(Call::first_for(record)).await?
            {
                return Ok(end);
            }
            if Instant::now() >= due.deadline() {
                break;
            }
        }
        self.are_ticks_next =
            matches!(&self.kind, Kind::Stateful(store) if Instant::now() >= store.ticks_at());
        Ok(Collected::Due)
    }

    /// Runs the ticks that are due, until they have `max_bytes` of output.
    ///
    /// The commit must follow without a read. A read can release a partition, and the transaction
    /// would not notice that if only a tick has used it.
    async fn tick(&mut self, max_bytes: usize) -> Result<Collected> {
        let Kind::Stateful(store) = &self.kind else {
            return Ok(Collected::Due);
        };
        let caught_up = store.caught_up(&self.consumer);
        while self.output.bytes < max_bytes
            && let Kind::Stateful(store) = &mut self.kind
            && let Some(partition) = store.next_tick()
        {
            let tick = Tick {
                partition,
                now: now(),
                is_caught_up: caught_up.contains(&partition),
            };
            if let Some(end) = self.process(Call::Tick(tick)).await? {
                return Ok(end);
            }
        }
        Ok(Collected::Due)
    }

    /// Adds the output of a call, or the dead letter of its record. Returns the reason if the
    /// collection ends instead.
    async fn process(&mut self, mut call: Call) -> Result<Option<Collected>> {
        let state = match &mut self.kind {
            Kind::Stateless { .. } => &mut State::empty(),
            Kind::Stateful(store) => store.state(call.partition())?,
        };
        let calling = (self.caller).call(&self.config, &mut call, state, &mut self.closed);
        let Some(outcome) = calling.await else {
            return Ok(Some(Collected::Interrupted));
        };
        self.output.bytes += state.take_added_bytes();
        match (outcome, call, &self.kind) {
            (Ok(records), _, Kind::Stateless { .. }) if records.is_empty() => {}
            (Ok(records), Call::Record(work), _) => self.output.add(work, records),
            (Ok(records), Call::Tick(_), _) => self.output.extend(records),
            (Err(failure), Call::Record(work), Kind::Stateless { .. }) => {
                self.output.add_dead_letter(&self.config, work, &failure)?;
            }
            (Err(failure), call, _) => {
                let error = call.error(&failure);
                let Call::Record(work) = call else {
                    return Err(error);
                };
                if self.return_to(&work.record).await.is_err() {
                    return Err(error);
                }
                let error = with_way_on(error, &self.config.group.group, &work.record);
                return Ok(Some(Collected::Failed(error)));
            }
        }
        Ok(None)
    }

    /// Makes a record the next one of its partition again.
    async fn return_to(&mut self, record: &ConsumerRecord) -> Result<()> {
        let (topic, partition) = (&*record.topic, record.partition);
        let mut cursor = self.consumer.cursor(topic, partition).unwrap_or_default();
        cursor.offset = record.offset;
        let start = StartOffset::Cursor(cursor);
        Box::pin(self.consumer.seek(topic, partition, start)).await
    }

    /// Commits the output, and makes the state agree with the outcome.
    async fn commit(&mut self) -> Result<(), TransactionError> {
        let mut output = std::mem::take(&mut self.output);
        if let Kind::Stateful(store) = &self.kind {
            output.extend(store.changes(&self.consumer));
        }
        let result = match output.records.is_empty() && !self.consumer.has_moved() {
            true => Ok(()),
            false => {
                let result = self.commit_output(output).await;
                self.caller.counters.update(|it| match result {
                    Ok(()) => it.committed_transactions += 1,
                    Err(_) => it.failed_transactions += 1,
                });
                result
            }
        };
        if let Kind::Stateful(store) = &mut self.kind {
            match &result {
                Ok(()) => store.on_committed(),
                Err(TransactionError::Aborted(_) | TransactionError::Fenced(_)) => {
                    store.on_aborted()
                }
                Err(TransactionError::Unknown(_)) => store
                    .on_unknown_outcome(&mut self.consumer)
                    .map_err(TransactionError::Unknown)?,
            }
        }
        result
    }

    async fn commit_output(&mut self, mut output: Output) -> Result<(), TransactionError> {
        if let Kind::Stateful(store) = &self.kind
            && !output.records.is_empty()
        {
            store.check().await.map_err(TransactionError::Aborted)?;
        }
        loop {
            let error = match self.write(&output).await {
                Ok(()) => return Ok(()),
                Err(WriteError::Transaction(error)) => return Err(error),
                Err(WriteError::Rejected(error)) => error,
            };
            output = self
                .replace_rejected(output, error)
                .map_err(TransactionError::Aborted)?;
        }
    }

    /// Returns the dead letter that takes the place of rejected output.
    ///
    /// # Errors
    /// Returns an error that allows a retry if the input at fault is not known yet.
    fn replace_rejected(&mut self, output: Output, error: Error) -> Result<Output> {
        let on_rejected = match self.kind {
            Kind::Stateless { on_rejected, .. } => on_rejected,
            Kind::Stateful(_) if output.inputs == 0 => {
                return Err(error.context("the output or the state of a tick cannot be written"));
            }
            Kind::Stateful(_) => RejectedOutput::Stop,
        };
        let (1, Some(input)) = (output.inputs, output.last_input) else {
            if self.is_closing && on_rejected == RejectedOutput::Stop {
                return Err(error);
            }
            self.max_inputs = (output.inputs / 2).max(1);
            return Err(Error::refused(ErrorReason::TransactionAborted, error));
        };
        let error = name_input(error, &input.record);
        if matches!(self.kind, Kind::Stateful(_)) && is_fault_of_record(&error) {
            return Err(with_way_on(error, &self.config.group.group, &input.record));
        }
        let is_dead_letter = !output.dead_letter_topics.is_empty();
        if on_rejected == RejectedOutput::Stop || is_dead_letter || !is_fault_of_record(&error) {
            return Err(error);
        }
        tracing::warn!(group = self.config.group.group, %error, "a record becomes a dead letter");
        let mut letter = Output::default();
        letter.add_dead_letter(&self.config, input, &Failure::permanent(error))?;
        Ok(letter)
    }

    /// Stores output and the positions of the consumer in one transaction.
    async fn write(&mut self, output: &Output) -> Result<(), WriteError> {
        for topic in &output.dead_letter_topics {
            let ensured = ensure_topic(&self.client, topic, NewTopic::new(topic)).await;
            ensured.map_err(|it| WriteError::Transaction(TransactionError::Aborted(it)))?;
        }
        let transaction = self
            .producer
            .begin()
            .await
            .map_err(WriteError::Transaction)?;
        let mut deliveries = Vec::with_capacity(output.records.len());
        for record in &output.records {
            let enqueued = transaction.enqueue(record.as_record()).await;
            deliveries.push(enqueued.map_err(WriteError::of_record)?);
        }
        let committed = match transaction.send_offsets(&self.consumer.positions()).await {
            Ok(()) => transaction.commit().await,
            failed => failed,
        };
        // The offsets can fail for the same reasons as the records.
        let mut failures = deliveries
            .into_iter()
            .filter_map(|it| it.now_or_never()?.err());
        committed.map_err(|error| match failures.any(|it| is_rejection(&it)) {
            true => WriteError::of_record(error),
            false => WriteError::Transaction(error),
        })
    }
}

fn can_recover(error: &TransactionError) -> bool {
    match error {
        // The worker resumes at the committed offsets. They show whether the transaction committed.
        TransactionError::Unknown(cause) => cause.is_retryable(),
        _ => error.is_retryable(),
    }
}
