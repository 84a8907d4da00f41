//! Clients that write and delete records.

use std::{ops::Range, sync::atomic::Ordering::Relaxed, time::Duration};

use quipu_broker::api::{
    Acks, Appended, OffsetQuery, Payload, Produce, Session, TransactionVersion,
    TransactionalProducer,
};
use quipu_metadata::MetadataImage;
use quipu_model::{
    Decision, Isolation, Offset, PartitionKey, ProducerEpoch, ProducerId, RecordBatch, Sequence,
    TransactionalId,
};

use super::{Log, Workload, history::Transaction};
use crate::{
    brokers::{
        client::{Client, Result},
        transactions::coordinator,
    },
    invariants::violated,
    mutants::Mutant,
    trace::note,
    workloads::keyspace::commands::execute,
};

const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(15);
/// The number of times that a producer looks whether its batch is evicted.
const MAX_EVICTION_POLLS: u32 = 30;

impl Workload {
    fn is_writing(&self) -> bool {
        !self.stops_writers.load(Relaxed)
    }

    /// A position can also depend on a write to the keyspace.
    pub(super) async fn write_keys(self, mut client: Client) {
        let log = Log::new("__redis_keys", 0);
        let key = PartitionKey {
            topic: MetadataImage::KEYS_TOPIC_ID,
            partition: log.partition,
        };
        while self.is_writing() {
            client.pause(20..200).await;
            let node = client.any_node();
            let write = |it| execute(it, vec!["INCR outputs".to_owned()]);
            if client.on(node, write).await.is_ok()
                && let Some(replica) = client.cluster.network.partition(node, key)
            {
                let end = *replica.high_watermark().borrow();
                client.cluster.bucket.contents().note_acknowledged(log, end);
            }
        }
    }

    /// Repeats each batch until it is acknowledged, and once more after its eviction if asked to.
    pub(super) async fn produce(self, mut client: Client, log: Log, repeats: bool) {
        let id = loop {
            client.pause(50..500).await;
            let node = client.any_node();
            let reserve = async |it: Session| it.records().next_producer_id().await;
            if let Ok(id) = client.on(node, reserve).await {
                break id;
            }
        };
        let mut sequence = 0;
        while self.is_writing() {
            let now = client.cluster.true_time();
            let (mut batch, numbers) = self.history().new_batch(log, None, now, &mut client.rng);
            let (epoch, first) = (ProducerEpoch::new(0), Sequence::new(sequence));
            batch.set_producer(id, epoch, first);
            sequence += numbers.len() as i32;
            let Ok(mut batch) = batch.build() else {
                let detail = "a batch cannot be built".to_owned();
                return client.cluster.invariants.note(violated("panic", detail));
            };
            let base = self.insist(&mut client, log, &batch, &numbers).await;
            client.cluster.invariants.count_acknowledged(numbers.len());
            if repeats && self.is_evicted_soon(&mut client, log, base).await {
                note!(client.cluster.trace, "REPEAT {log} at {base}");
                if client.cluster.mutant == Some(Mutant::ForgetsEvictedProducers) {
                    let other = ProducerId::new(1_000_000 + numbers.start as i64);
                    batch = batch.with_producer(other, epoch, Sequence::new(0));
                }
                self.insist(&mut client, log, &batch, &numbers).await;
            }
            client.pause(50..600).await;
        }
    }

    async fn insist(
        &self,
        client: &mut Client,
        log: Log,
        batch: &RecordBatch,
        numbers: &Range<usize>,
    ) -> Offset {
        loop {
            match append(client, log, batch.clone(), None).await {
                Ok(appended) => return self.acknowledge(client, log, numbers.clone(), appended),
                Err(error) => note!(client.cluster.trace, "producer of {log}: {error}"),
            }
            client.pause(50..500).await;
        }
    }

    fn acknowledge(
        &self,
        client: &Client,
        log: Log,
        numbers: Range<usize>,
        appended: Appended,
    ) -> Offset {
        let base = appended.base_offset.unwrap_or_default();
        let end = base.plus(numbers.len() as u64);
        client.cluster.bucket.contents().note_acknowledged(log, end);
        let check = self.history().acknowledge(numbers, base);
        client.cluster.invariants.note(check);
        base
    }

    async fn is_evicted_soon(&self, client: &mut Client, log: Log, offset: Offset) -> bool {
        for _ in (0..MAX_EVICTION_POLLS).take_while(|_| self.is_writing()) {
            client.pause(500..1500).await;
            let (query, isolation) = (OffsetQuery::EarliestLocal, Isolation::ReadUncommitted);
            let start = log.look_up(client, query, isolation).await;
            if start.is_ok_and(|it| it.offset > offset) {
                return true;
            }
        }
        false
    }

    pub(super) async fn transact(self, mut client: Client, number: u32) {
        while self.is_writing() {
            client.pause(50..500).await;
            if let Err(error) = self.run_transactions(&mut client, number).await {
                note!(client.cluster.trace, "archiver {number}: {error}");
            }
        }
    }

    /// Runs until the first error. Some transactions span several segments and restore points.
    async fn run_transactions(&self, client: &mut Client, number: u32) -> Result<()> {
        let id = TransactionalId::new(&format!("archiver-{number}"))?;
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
        while self.is_writing() {
            let number = self.history().transactions.len();
            self.history().transactions.push(Transaction::Hidden);
            let mut sequences = [0; 3];
            for _ in 0..client.rng.within(1..6) {
                let at = client.rng.within(0..3) as usize;
                let log = [Log::ARCHIVE, Log::PRUNED, Log::TABLE][at];
                let (now, identity) = (client.cluster.true_time(), producer.identity);
                let (mut batch, numbers) =
                    self.history()
                        .new_batch(log, Some(number), now, &mut client.rng);
                batch.set_producer(identity.id, identity.epoch, Sequence::new(sequences[at]));
                batch.set_transactional();
                sequences[at] += numbers.len() as i32;
                let appended = append(client, log, batch.build()?, Some(producer.clone())).await?;
                self.acknowledge(client, log, numbers, appended);
                let most = if client.rng.per_mille(100) { 5000 } else { 500 };
                client.pause(10..most).await;
                // A restore point does not wait that long.
                if client.rng.per_mille(30) {
                    client.pause(11_000..14_000).await;
                }
            }
            let node = coordinator(client, producer.id.clone()).await?;
            let commits = client.rng.per_mille(600);
            let decision = match commits {
                true => Decision::Commit,
                false => Decision::Abort,
            };
            if commits {
                self.history().transactions[number] = Transaction::Committing;
            }
            let ending = producer.clone();
            let end =
                async move |it: Session| it.transactions().end_transaction(&ending, decision).await;
            producer.identity = client.on(node, end).await?;
            if commits {
                let check = self.history().decide(number, Transaction::Committed);
                client.cluster.invariants.note(check);
            }
        }
        Ok(())
    }

    /// Deletes up to any record, so the log can start within an object or a batch.
    pub(super) async fn delete_records(self, mut client: Client) {
        let log = Log::PRUNED;
        loop {
            client.pause(3000..25_000).await;
            let chosen = self.history().any_record(log, &mut client.rng);
            let leader = client.leader(log.topic, log.partition).await;
            let (Some((before, _)), Ok(leader)) = (chosen, leader) else {
                continue;
            };
            self.history().log(log).deleting = before;
            let delete = async move |it: Session| {
                it.records()
                    .delete_records(log.topic, log.partition, Some(before))
                    .await
            };
            let result = client.on(leader, delete).await;
            note!(client.cluster.trace, "TRIM {log} at {before}: {result:?}");
            if result.is_ok() {
                self.history().log(log).note_deleted(before);
            }
        }
    }
}

pub(super) async fn append(
    client: &mut Client,
    log: Log,
    batch: RecordBatch,
    producer: Option<TransactionalProducer>,
) -> Result<Appended> {
    let request = Produce {
        topic: log.topic,
        partition: log.partition,
        acks: Acks::All,
        timeout: None,
        payload: Payload::Built(batch),
    };
    let leader = client.leader(log.topic, log.partition).await?;
    let append = async move |it: Session| {
        let charged = it.records().charge_produce(0);
        let prepared = match &producer {
            Some(it) => charged.prepare_transactional(request, &it.id, it.version)?,
            None => charged.prepare(request)?,
        };
        prepared.append().await
    };
    client.on(leader, append).await
}
