//! Producers whose transactions write one record to each partition of a topic.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use quipu_broker::{
    Outcome,
    api::{Acks, Payload, Produce, Session, TransactionVersion, TransactionalProducer},
};
use quipu_model::{
    Decision, NodeId, PartitionId, Sequence, TransactionalId,
    batch::{BatchBuilder, Compression},
};
use tokio::time::Instant;

use super::{
    bucket::PointTimes,
    client::{Client, Result, error},
    operator::new_topic,
    queues::count,
};
use crate::{
    invariants::{Check, violated},
    trace::note,
};

const TOPIC: &str = "ledger";
const PARTITIONS: u32 = 3;
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) async fn create(client: &mut Client) -> Check {
    let create = async |client: &mut Client| {
        let node = client.any_node();
        let session = client.session(node)?;
        if session.topics().describe_topic(TOPIC).is_err() {
            session
                .topics()
                .create_topic(new_topic(TOPIC, PARTITIONS))
                .await?;
        }
        Ok(())
    };
    client.until("progress", create).await
}

/// The transactions by their numbers.
#[derive(Clone, Debug, Default)]
pub(super) struct Ledger(Arc<Mutex<Vec<State>>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// No commit was requested.
    Open,
    Committing,
    Committed(Instant),
    /// A restore point can have any part of it.
    Cut,
}

impl Ledger {
    pub(super) async fn produce(self, mut client: Client, number: u32) {
        loop {
            client.pause(50..500).await;
            if let Err(error) = self.run_producer(&mut client, number).await {
                note!(client.cluster.trace, "producer {number}: {error}");
            }
        }
    }

    /// Runs until the first error. The next producer with the id then aborts its transaction.
    async fn run_producer(&self, client: &mut Client, number: u32) -> Result<()> {
        let id = TransactionalId::new(&format!("producer-{number}"))?;
        let (node, own) = (coordinator(client, id.clone()).await?, id.clone());
        let init = async move |it: Session| {
            it.transactions()
                .init_transactions(&own, TRANSACTION_TIMEOUT, None)
                .await
        };
        let mut producer = TransactionalProducer {
            identity: client.on(node, init).await?,
            id,
            version: TransactionVersion::V2,
        };
        loop {
            client.pause(50..800).await;
            let number = self.0.lock().len();
            self.0.lock().push(State::Open);
            for partition in (0..PARTITIONS).map(PartitionId::new) {
                write(client, producer.clone(), partition, number).await?;
            }
            let commits = client.rng.per_mille(750);
            let decision = if commits {
                Decision::Commit
            } else {
                Decision::Abort
            };
            let (node, ending) = (
                coordinator(client, producer.id.clone()).await?,
                producer.clone(),
            );
            if commits {
                self.0.lock()[number] = State::Committing;
            }
            let end =
                async move |it: Session| it.transactions().end_transaction(&ending, decision).await;
            producer.identity = client.on(node, end).await?;
            if commits {
                self.0.lock()[number] = State::Committed(Instant::now());
            }
        }
    }

    /// Keeps only the facts that a restore point must have.
    pub(super) fn rewind(&self, point: PointTimes) {
        for state in self.0.lock().iter_mut() {
            match state {
                State::Open => {}
                State::Committed(at) if *at < point.positions => {}
                _ => *state = State::Cut,
            }
        }
    }

    pub(super) async fn check(&self, client: &mut Client) -> Check {
        for partition in (0..PARTITIONS).map(PartitionId::new) {
            let is_released = async |client: &mut Client| {
                if client.read(TOPIC, partition).await?.has_open_transaction {
                    return Err(error(
                        Outcome::Definite,
                        format!("p{partition} has an open transaction"),
                    ));
                }
                Ok(())
            };
            client.until("released", is_released).await?;
        }
        let read = count(client, TOPIC, PARTITIONS).await?;
        let states = self.0.lock();
        note!(
            client.cluster.trace,
            "{} of {} transactions are committed",
            read.len(),
            states.len()
        );
        client
            .cluster
            .invariants
            .count_acknowledged(read.values().sum());
        for (number, state) in states.iter().enumerate() {
            match (state, read.get(&number).map_or(0, |count| *count as u32)) {
                (State::Open | State::Committing, 0)
                | (State::Committing | State::Committed(_), PARTITIONS)
                | (State::Cut, ..=PARTITIONS) => {}
                (_, count) => {
                    return violated(
                        "atomic",
                        format!("transaction {number} is {state:?}, and has {count} records"),
                    );
                }
            }
        }
        Ok(())
    }
}

pub(super) async fn coordinator(client: &mut Client, id: TransactionalId) -> Result<NodeId> {
    let node = client.any_node();
    let find = async move |it: Session| it.transactions().find_transaction_coordinator(&id).await;
    Ok(client.on(node, find).await?.id)
}

async fn write(
    client: &mut Client,
    producer: TransactionalProducer,
    partition: PartitionId,
    number: usize,
) -> Result<()> {
    let mut batch = BatchBuilder::new(Compression::None);
    batch.append(
        client.cluster.true_time(),
        None,
        Some(number.to_string().as_bytes()),
        &[],
    );
    batch.set_producer(
        producer.identity.id,
        producer.identity.epoch,
        Sequence::new(0),
    );
    batch.set_transactional();
    let request = Produce {
        topic: TOPIC,
        partition,
        acks: Acks::All,
        timeout: None,
        payload: Payload::Built(batch.build()?),
    };
    let leader = client.leader(TOPIC, partition).await?;
    let append = async move |it: Session| {
        let charged = it.records().charge_produce(0);
        charged
            .prepare_transactional(request, &producer.id, producer.version)?
            .append()
            .await
    };
    client.on(leader, append).await.map(drop)
}
