//! Transactional producers of both protocol versions. They commit, abort, exceed their timeouts,
//! crash, and continue as zombies. Half of their transactions copy inputs and store the offset.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use futures::future::join_all;
use quipu_coordinator::transaction::{
    Reply, Request, TransactionError,
    TransactionVersion::{self, V1, V2},
};
use quipu_model::{
    Decision, Offset, PartitionKey, ProducerIdentity, RecordBatch, Sequence,
    batch::{BatchBuilder, Compression},
};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    OFFSETS_PARTITION, STATE_PARTITION,
    coordinator::Envelope,
    endpoint::Endpoint,
    history::{Application, SentRecord, Transaction},
    participant::Refused,
};
use crate::{rng::Rng, trace::note};

/// The longest transaction timeout.
pub(super) const MAX_TIMEOUT_MS: u64 = 4000;
/// The number of keys that several records have. Compaction keeps the records of all other keys.
const SHARED_KEYS: u64 = 4;

/// Starts one producer after another, until the task is aborted.
pub(super) async fn run(client: Endpoint, application: Application, mut rng: Rng) {
    let mut producers = JoinSet::new();
    loop {
        let Some(mut producer) = Producer::start(&client, application, &mut rng).await else {
            continue;
        };
        producer.is_faulty = true;
        let newest = producers.spawn(producer.run());
        let fenced =
            async { while producers.join_next().await.is_some() && !newest.is_finished() {} };
        // A producer that neither stops nor crashes becomes a zombie.
        if timeout(rng.millis(0..10_000), fenced).await.is_err() && rng.per_mille(400) {
            newest.abort();
            sleep(rng.millis(0..1500)).await;
        }
    }
}

pub(super) struct Producer {
    client: Endpoint,
    rng: Rng,
    application: Application,
    version: TransactionVersion,
    timeout: Duration,
    identity: ProducerIdentity,
    sequences: BTreeMap<PartitionKey, Sequence>,
    /// The next input, if it is known.
    position: Option<Offset>,
    is_faulty: bool,
}

impl Producer {
    async fn start(client: &Endpoint, application: Application, rng: &mut Rng) -> Option<Self> {
        let timeout = rng.millis(500..MAX_TIMEOUT_MS);
        Some(Self {
            identity: init(client, application, timeout, None).await?,
            client: client.clone(),
            rng: Rng::new(rng.next()),
            application,
            version: *rng.pick(&[V1, V2]),
            timeout,
            sequences: BTreeMap::new(),
            position: None,
            is_faulty: false,
        })
    }

    /// Starts producers without faults until one has committed a transaction.
    pub(super) async fn commit_one(client: &Endpoint, application: Application, mut rng: Rng) {
        loop {
            if let Some(mut producer) = Self::start(client, application, &mut rng).await
                && producer.transact().await == Some(Decision::Commit)
            {
                return;
            }
        }
    }

    /// Runs until the producer is fenced.
    async fn run(mut self) {
        while self.transact().await.is_some() {
            // Without a pause, the next transaction meets the markers of this one.
            while self.rng.per_mille(500) || self.client.cluster.stays_idle(&mut self.rng) {
                sleep(self.rng.millis(0..400)).await;
            }
        }
    }

    fn fault(&mut self, per_mille: u64) -> bool {
        self.is_faulty && self.rng.per_mille(per_mille)
    }

    /// Runs one transaction. Returns `None` if the producer is fenced.
    async fn transact(&mut self) -> Option<Decision> {
        let inputs = self.consume().await;
        let offset = inputs.as_ref().map(|inputs| inputs.end);
        let index = self.begin(inputs);
        let is_written = self.write(index, offset).await.is_ok();
        if self.fault(40) {
            sleep(self.rng.millis(0..MAX_TIMEOUT_MS)).await;
        } else if is_written && self.fault(400) {
            sleep(self.rng.millis(0..300)).await;
        }
        let decision = match is_written && !self.fault(250) {
            true => Decision::Commit,
            false => Decision::Abort,
        };
        let mut reply = self.end(index, decision).await;
        if self.fault(150) {
            reply = self.end(index, decision).await;
        }
        let outcome = reply.map_or(Decision::Abort, |_| decision);
        self.position = offset.filter(|_| outcome == Decision::Commit);
        let identity = match (reply, self.version) {
            (Ok(accepted), version) if is_written || version == V2 => accepted.producer,
            (Err(TransactionError::Aborted), V2) => {
                self.end(index, Decision::Abort).await.ok()?.producer
            }
            // The next sequences are unknown, so the producer needs a new epoch (KIP-360).
            _ => {
                init(
                    &self.client,
                    self.application,
                    self.timeout,
                    Some(self.identity),
                )
                .await?
            }
        };
        if identity != self.identity {
            self.identity = identity;
            self.sequences.clear();
        }
        Some(outcome)
    }

    /// Returns the inputs of the next transaction.
    async fn consume(&mut self) -> Option<Range<Offset>> {
        if self.fault(500) {
            return None;
        }
        let start = match self.position {
            Some(position) if self.rng.per_mille(500) => position,
            _ => self.client.fetch_offset(self.application).await,
        };
        Some(start..start.plus(self.rng.within(1..10)))
    }

    /// Adds a transaction to the history and returns its index.
    fn begin(&self, inputs: Option<Range<Offset>>) -> usize {
        let (application, producer, version) = (self.application, self.identity, self.version);
        let transactions = &mut self.client.history().transactions;
        let index = transactions.len();
        note!(
            self.client.cluster.trace,
            "{application:?} begins transaction {index}: {version:?} {producer:?} {inputs:?}"
        );
        transactions.push(Transaction {
            application,
            producer,
            inputs,
            number: None,
            requested_commit: false,
            is_fenced: false,
            answers: Vec::new(),
            was_read: false,
        });
        index
    }

    /// Sends records and the input offset. After an error, some of them may still be in flight.
    async fn write(&mut self, index: usize, offset: Option<Offset>) -> Result<(), Refused> {
        let mut keys: Vec<_> = self.client.cluster.producer_partitions().collect();
        let certain = *self.rng.pick(&keys);
        keys.retain(|key| *key == certain || self.rng.per_mille(700));
        let (producer, waiting) = (self.identity, Arc::new(()));
        if self.version == V1 {
            let partitions = keys
                .iter()
                .copied()
                .chain(offset.map(|_| OFFSETS_PARTITION))
                .collect();
            let add = self.envelope(
                Request::Add {
                    producer,
                    partitions,
                },
                Some(&waiting),
            );
            let adding = self
                .client
                .retry(STATE_PARTITION, |server| server.coordinate(add));
            adding.await.map_err(|_| Refused)?;
        }
        let patience = match self.fault(150) {
            true => self.rng.millis(0..15),
            false => self.timeout,
        };
        let (client, registration) = (
            self.client.clone(),
            self.registration(OFFSETS_PARTITION, Some(&waiting)),
        );
        let storing = join_all(offset.map(|offset| {
            client.retry(OFFSETS_PARTITION, move |server| {
                server.store_offset(index, producer.id, offset, registration)
            })
        }));
        let producing = join_all(keys.into_iter().map(|key| {
            let batches = (0..self.rng.within(1..3))
                .map(|_| self.batch(index, key, offset.is_some()))
                .collect();
            // Sequences protect both versions against late batches.
            let registration = self.registration(key, None);
            client.retry(key, move |server| {
                server.produce(key, batches, registration)
            })
        }));
        let (stored, produced) = timeout(patience, futures::future::join(storing, producing))
            .await
            .map_err(|_| Refused)?;
        stored.into_iter().chain(produced).collect()
    }

    /// Builds the next batch of a partition. Copies have unique keys, so readers can count them.
    fn batch(
        &mut self,
        transaction: usize,
        partition: PartitionKey,
        is_copy: bool,
    ) -> (SentRecord, RecordBatch) {
        let key = match is_copy {
            true => self.rng.next(),
            false => self.rng.within(0..SHARED_KEYS),
        };
        let mut value = transaction.to_be_bytes().to_vec();
        value.resize(self.rng.within(8..800) as usize, 0);
        let mut builder = BatchBuilder::new(Compression::None);
        builder.append(
            self.client.cluster.record_timestamp(),
            Some(&key.to_be_bytes()),
            Some(&value),
            &[],
        );
        let sequence = self.sequences.entry(partition).or_insert(Sequence::new(0));
        builder.set_producer(self.identity.id, self.identity.epoch, *sequence);
        builder.set_transactional();
        *sequence = sequence.plus(1);
        (
            SentRecord { transaction, key },
            builder.build().expect("the batch has one small record"),
        )
    }

    async fn end(&mut self, index: usize, decision: Decision) -> Reply {
        if decision == Decision::Commit {
            self.record_commit_request(index);
        }
        let waiting = Arc::new(());
        let request = Request::End {
            producer: self.identity,
            decision,
            version: self.version,
            spare_id: None,
        };
        let mut envelope = self.envelope(request, Some(&waiting));
        let serve = |envelope| {
            move |server: Endpoint| async move {
                let reply = server.clone().coordinate(envelope).await?;
                record_answer(&mut server.history().transactions[index], decision, reply);
                Some(reply)
            }
        };
        if self.fault(20) {
            envelope.crashes = true;
            self.client
                .call(STATE_PARTITION, serve(envelope.clone()))
                .await;
            envelope.crashes = false;
            // The next coordinator may time the transaction out before the request is repeated.
            sleep(self.rng.millis(0..MAX_TIMEOUT_MS)).await;
        }
        self.client.retry(STATE_PARTITION, serve(envelope)).await
    }

    fn record_commit_request(&self, index: usize) {
        let history = &mut *self.client.history();
        let transaction = &mut history.transactions[index];
        if !transaction.requested_commit {
            transaction.requested_commit = true;
            transaction.is_fenced = history.initialized[&self.application] > self.identity;
        }
    }

    fn registration(&self, partition: PartitionKey, waiting: Option<&Arc<()>>) -> Envelope {
        let producer = self.identity;
        let request = match self.version {
            V1 => Request::Verify {
                producer,
                partition,
            },
            V2 => Request::Add {
                producer,
                partitions: vec![partition],
            },
        };
        self.envelope(request, waiting)
    }

    /// Wraps a request. In version 1, it is valid only until `waiting` is dropped.
    fn envelope(&self, request: Request, waiting: Option<&Arc<()>>) -> Envelope {
        Envelope {
            application: self.application,
            request,
            sender: waiting.filter(|_| self.version == V1).map(Arc::downgrade),
            crashes: false,
        }
    }
}

/// Requests a new epoch. Returns `None` if `current` is fenced.
async fn init(
    client: &Endpoint,
    application: Application,
    timeout: Duration,
    current: Option<ProducerIdentity>,
) -> Option<ProducerIdentity> {
    let request = Request::Init {
        timeout,
        current,
        spare_id: None,
    };
    let envelope = Envelope {
        application,
        request,
        sender: None,
        crashes: false,
    };
    let identity = client
        .retry(STATE_PARTITION, |server| server.coordinate(envelope))
        .await
        .ok()?
        .producer;
    let mut history = client.history();
    let newest = history.initialized.entry(application).or_insert(identity);
    *newest = identity.max(*newest);
    Some(identity)
}

fn record_answer(transaction: &mut Transaction, requested: Decision, reply: Reply) {
    let answer = match reply {
        Ok(_) => Ok(requested),
        Err(TransactionError::Aborted) => Ok(Decision::Abort),
        // The coordinator no longer knows the outcome.
        Err(TransactionError::Fenced | TransactionError::UnknownId) => return,
        Err(error) => Err(error),
    };
    if !transaction.answers.contains(&answer) {
        transaction.answers.push(answer);
    }
}
