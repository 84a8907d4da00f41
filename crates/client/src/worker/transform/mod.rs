//! The task of a worker that consumes, transforms and produces records exactly once.
//!
//! The task collects output in memory, and opens a transaction only to write it. A slow handler
//! therefore neither blocks the consumers of the output nor reaches the transaction timeout.
//!
//! A broker rejects whole batches. To find the input whose output is at fault, the task halves its
//! transactions until one with a single input fails.

mod config;
mod dead_letter;
mod redriven;
mod rejected;

use std::{collections::BTreeSet, panic::AssertUnwindSafe, pin::pin, sync::Arc};

use futures::FutureExt;
use tokio::{
    sync::oneshot,
    time::{Instant, sleep},
};

pub use self::{config::TransformConfig, rejected::RejectedOutput};
use self::{
    redriven::RedriveTopics,
    rejected::{is_fault_of_record, is_rejection, name_input},
};
use super::{
    attempt::{describe_panic, within},
    work::{Failure, Work},
};
use crate::{
    Client, ConsumerRecord, GroupConsumer, NewTopic, OwnedRecord, Result, TransactionError,
    TransactionalProducer,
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
    /// The number of input records that have output.
    inputs: usize,
    last_input: Option<Arc<Work>>,
}

impl Output {
    fn add(&mut self, input: Arc<Work>, records: Vec<OwnedRecord>) {
        if !records.is_empty() {
            self.inputs += 1;
            self.last_input = Some(input);
            self.bytes += records.iter().map(OwnedRecord::size).sum::<usize>();
            self.records.extend(records);
        }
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
}

pub(super) struct TransformTask<F> {
    config: TransformConfig,
    on_rejected: RejectedOutput,
    handler: F,
    client: Client,
    redrive_topics: RedriveTopics,
    consumer: GroupConsumer,
    producer: TransactionalProducer,
    output: Output,
    /// The most inputs with output that one transaction may have.
    max_inputs: usize,
    is_closing: bool,
    closed: oneshot::Receiver<()>,
}

impl<F, Fut> TransformTask<F>
where
    F: Fn(Arc<Work>) -> Fut,
    Fut: Future<Output = Result<Vec<OwnedRecord>, Failure>>,
{
    pub(super) async fn start(
        client: &Client,
        mut config: TransformConfig,
        on_rejected: RejectedOutput,
        handler: F,
        closed: oneshot::Receiver<()>,
    ) -> Result<Self> {
        config.group.auto_commit_interval = None;
        config.check()?;
        let producer = client
            .transactional_producer(&config.transactional_id, config.producer.clone())
            .await?;
        let redrive_topics = RedriveTopics::of(&config.group.group);
        let group = redrive_topics.subscribe(client.admin(), config.group.clone());
        Ok(Self {
            consumer: client.group_consumer(group)?,
            config,
            on_rejected,
            handler,
            client: client.clone(),
            redrive_topics,
            producer,
            output: Output::default(),
            max_inputs: usize::MAX,
            is_closing: false,
            closed,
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

    /// Processes records until a transaction is due.
    async fn collect(&mut self, max_bytes: usize) -> Result<Collected> {
        let mut due = pin!(sleep(self.config.commit_interval));
        while self.output.bytes < max_bytes && self.output.inputs < self.max_inputs {
            let mut record = tokio::select! {
                biased;
                _ = &mut self.closed => return Ok(Collected::Closed),
                Some(record) = self.consumer.recv() => record?,
                () = &mut due => break,
            };
            self.redrive_topics.restore_origin(&mut record);
            if !dead_letter::is_for_other_group(&record, &self.config.group.group)
                && !self.process(record).await?
            {
                return Ok(Collected::Interrupted);
            }
            if Instant::now() >= due.deadline() {
                break;
            }
        }
        Ok(Collected::Due)
    }

    /// Adds the output or the dead letter of a record. Returns `false` if the worker was closed
    /// before that.
    async fn process(&mut self, record: ConsumerRecord) -> Result<bool> {
        let mut work = Arc::new(Work {
            record,
            attempt: 1,
            first_failed_at: None,
        });
        let mut delays = self.config.retry_delays.iter();
        let records = loop {
            let failure = match self.attempt(Arc::clone(&work)).await {
                Ok(records) => break records,
                Err(failure) => failure,
            };
            let (Failure::Transient(_), Some(delay)) = (&failure, delays.next()) else {
                self.output.add_dead_letter(&self.config, work, &failure)?;
                return Ok(true);
            };
            let next = Arc::make_mut(&mut work);
            next.attempt += 1;
            next.first_failed_at.get_or_insert_with(now);
            tokio::select! {
                () = sleep(*delay) => {}
                _ = &mut self.closed => return Ok(false),
            }
        };
        self.output.add(work, records);
        Ok(true)
    }

    async fn attempt(&self, work: Arc<Work>) -> Result<Vec<OwnedRecord>, Failure> {
        #[cfg(feature = "otel")]
        let span = super::attempt::process_span(&self.config.group.group, &work);
        let handling = async { within(self.config.attempt_timeout, (self.handler)(work)).await };
        // The records are sent at the commit, after the span has ended.
        #[cfg(feature = "otel")]
        let handling = async {
            let trace = span.trace();
            let mut records = super::attempt::traced(span, handling).await?;
            if let Some(trace) = trace {
                records.iter_mut().for_each(|record| record.inherit(&trace));
            }
            Ok(records)
        };
        let outcome = AssertUnwindSafe(handling).catch_unwind().await;
        outcome.unwrap_or_else(|panic| Err(describe_panic(&*panic)))
    }

    async fn commit(&mut self) -> Result<(), TransactionError> {
        let mut output = std::mem::take(&mut self.output);
        if output.records.is_empty() && !self.consumer.has_moved() {
            return Ok(());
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
        let (1, Some(input)) = (output.inputs, output.last_input) else {
            if self.is_closing && self.on_rejected == RejectedOutput::Stop {
                return Err(error);
            }
            self.max_inputs = (output.inputs / 2).max(1);
            return Err(Error::refused(ErrorReason::TransactionAborted, error));
        };
        let error = name_input(error, &input.record);
        let is_dead_letter = !output.dead_letter_topics.is_empty();
        if self.on_rejected == RejectedOutput::Stop || is_dead_letter || !is_fault_of_record(&error)
        {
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
