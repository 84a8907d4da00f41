//! Conditional writers race for a few keys beside a producer and transactions, while one machine
//! after another fails. Most writers share two Rust clients, so their calls form bundles. The
//! others give up an attempt early, and repeat it on a random machine, which forwards it.
//!
//! The offsets order the calls for a key. So its history is linearizable if each result fits the
//! final log, and no read ends before a record that was known when it began.
//!
//! | Invariant | Promise |
//! |---|---|
//! | `served` | A repeated call succeeds in time |
//! | `conditional` | No record of the key is between the offset of a condition and its append |
//! | `once` | The records of an append are stored once, or not at all after a definite error |
//! | `conflict` | A conflict names the first committed record from the offset of the condition on |
//! | `linearizable` | A read returns the records of its range, which includes all known ones |
//! | `raced` | The run has had appends, conflicts, repetitions and bundles |

use std::{
    cell::{Cell, RefCell},
    time::Duration,
};

use bytes::Bytes;
use futures::future::try_join_all;
use quipu_broker::{
    BrokerError,
    api::{
        Acks, KeyAppend, KeyCondition, KeyRange, KeyRead, PartitionRead, Payload, Produce,
        ReadFrom, Session, TopicKey, TransactionVersion, TransactionalProducer,
    },
};
use quipu_client::{Client, Condition, KeyStart, Outcome};
use quipu_model::{
    Baseline, Decision, Isolation, Offset, PartitionId, Sequence, TransactionalId,
    batch::{BatchBuilder, Compression, Record, split_batches},
    partition_for_key,
};
use quipu_storage::io::Clock;
use tokio::time::{sleep, timeout};

use super::{
    Operator,
    key_history::{Appended, Call, Page, Values, check},
    key_port::{PAGE_BYTES, Ports},
    plain::{fail_machines, install, repeat},
    site::Site,
    until,
};
use crate::{
    cluster::Cluster,
    invariants::{Check, Violation, violated},
    mutants::Mutant,
    trace::note,
};

const TOPIC: &str = "keys";
const PARTITIONS: u32 = 2;
const KEYS: [&str; 4] = ["ada", "bob", "cy", "dee"];
const WRITERS_OF_A_CLIENT: usize = 5;
const FORWARDED_WRITERS: usize = 2;
/// The second client gives up within many outages.
const REQUEST_TIMEOUTS: [Duration; 2] = [Duration::from_secs(30), Duration::from_secs(2)];
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(15);

struct Stream {
    key: &'static str,
    known: Cell<Offset>,
    calls: RefCell<Vec<Call>>,
}

struct Race<'a> {
    site: &'a Site,
    streams: [Stream; KEYS.len()],
    goes_on: Cell<bool>,
}

pub(crate) async fn run(cluster: &Cluster, seed: u64) -> Check {
    let mut operator = Operator::new(cluster, seed);
    let index = (
        "quipu.key.index.enable",
        ["true", "false"][seed as usize % 2],
    );
    let settings = [index, ("segment.bytes", "16384")];
    install(&mut operator, TOPIC, PARTITIONS, &settings).await?;
    let ports = Ports::open(&operator.site);
    let clients = REQUEST_TIMEOUTS.map(|it| ports.client(it));
    let writers = clients
        .iter()
        .flat_map(|it| [Some(it); WRITERS_OF_A_CLIENT]);
    let writers = writers.chain([None; FORWARDED_WRITERS]);
    let race = Race {
        site: &operator.site.clone(),
        streams: KEYS.map(|key| Stream {
            key,
            known: Cell::default(),
            calls: RefCell::default(),
        }),
        goes_on: Cell::new(true),
    };
    futures::try_join!(
        fail_machines(&mut operator, &race.goes_on),
        try_join_all(Vec::from_iter(writers.map(|it| race.write(it)))),
        race.produce(),
        race.run_transactions(),
    )?;
    for stream in &race.streams {
        let log = race.final_log(stream).await?;
        for call in stream.calls.borrow().iter() {
            check(call, &log).or_else(|(invariant, fact)| {
                violated(invariant, format!("key {}: {fact}", stream.key))
            })?;
        }
    }
    race.check_coverage(ports.bundles())
}

impl Stream {
    fn name(&self) -> TopicKey<'static> {
        TopicKey {
            topic: TOPIC,
            topic_id: None,
            key: self.key.into(),
        }
    }

    fn partition(&self) -> PartitionId {
        PartitionId::new(partition_for_key(self.key.as_bytes(), PARTITIONS))
    }

    async fn read(&self, client: &Client, range: KeyRange) -> quipu_client::Result<Page> {
        let key = client.key(TOPIC, self.key);
        let (records, next_offset, has_more) = match range {
            KeyRange::Last => {
                let last = key.last().await?;
                (Vec::from_iter(last.record), last.next_offset, false)
            }
            KeyRange::From(from) | KeyRange::Retained(from) => {
                let page = key.read_page(KeyStart::Offset(from)).await?;
                (page.records, page.next_offset, page.has_more)
            }
        };
        Ok(Page {
            records: Vec::from_iter(records.into_iter().map(|it| (it.offset, it.value))),
            next_offset,
            has_more,
        })
    }

    fn learn(&self, record: Offset) {
        self.known.set(self.known.get().max(record.plus(1)));
    }
}

impl Race<'_> {
    fn any_stream(&self) -> &Stream {
        &self.streams[self.site.random() as usize % KEYS.len()]
    }

    fn record(&self, stream: &Stream) -> Record {
        Record {
            offset: Offset::ZERO,
            timestamp: self.site.clock.now(),
            key: Some(stream.key.into()),
            value: Some(self.site.random().to_string().into()),
            headers: Vec::new(),
        }
    }

    /// Pauses end at the same instants, so that the calls meet. Some let the groups fall asleep.
    async fn pause(&self, ticks: u64) {
        let now = self.site.clock.now().get().unsigned_abs();
        let tick = if now % 60_000 > 50_000 { 10_000 } else { 250 };
        let rest = tick - now % tick + self.site.random() % ticks * 250;
        sleep(Duration::from_millis(rest)).await;
    }

    async fn read(
        &self,
        client: Option<&Client>,
        stream: &Stream,
        range: KeyRange,
    ) -> Result<Page, Violation> {
        let known = stream.known.get();
        let page = match client {
            Some(client) => {
                let read = async || {
                    stream
                        .read(client, range)
                        .await
                        .map_err(|it| it.to_string())
                };
                until("served", read).await?
            }
            None => self.read_anywhere(stream, range).await?,
        };
        if let Some((last, _)) = page.records.last() {
            stream.learn(*last);
        }
        let read = page.clone();
        let call = Call::Read { range, known, read };
        stream.calls.borrow_mut().push(call);
        Ok(page)
    }

    async fn read_anywhere(&self, stream: &Stream, range: KeyRange) -> Result<Page, Violation> {
        let request = KeyRead {
            range,
            max_bytes: PAGE_BYTES,
            partition: None,
        };
        let read = async |it: Session| it.plain().read_key(stream.name(), request).await;
        let read = repeat(self.site, read).await?.result;
        let records = read.records.into_iter();
        Ok(Page {
            records: Vec::from_iter(records.map(|it| (Offset::new(it.offset), it.value))),
            next_offset: read.next_offset,
            has_more: read.has_more,
        })
    }

    async fn write(&self, client: Option<&Client>) -> Check {
        while self.goes_on.get() {
            self.pause(3).await;
            let stream = self.any_stream();
            let recent = Offset::new(stream.known.get().get().saturating_sub(40));
            let read = |range| self.read(client, stream, range);
            let since = match self.site.random() % 8 {
                0 => Offset::ZERO,
                1..4 => read(KeyRange::Last).await?.next_offset,
                _ => read(KeyRange::From(recent)).await?.next_offset,
            };
            let records = (0..=self.site.random() % 3).map(|_| self.record(stream));
            let records = Vec::from_iter(records);
            let values = Vec::from_iter(records.iter().filter_map(|it| it.value.clone()));
            let result = match (self.site.mutant, client) {
                (Some(Mutant::ChecksOnlyCommitted), _) => {
                    self.check_then_append(client, stream, since, records)
                        .await?
                }
                (_, Some(client)) => self.append(client, stream, since, &values).await?,
                (_, None) => self.append_anywhere(stream, since, records).await?,
            };
            match &result {
                Appended::Stored { offsets, .. } => {
                    stream.learn(offsets.start);
                    self.site.invariants.count_acknowledged(values.len() as _);
                }
                Appended::Conflict(offset) => stream.learn(*offset),
                Appended::Failed(_) => {}
            }
            stream.calls.borrow_mut().push(Call::Append {
                since,
                values,
                result,
            });
        }
        Ok(())
    }

    /// Either leaves all attempts to the client, or cancels and repeats the call with an own id.
    async fn append(
        &self,
        client: &Client,
        stream: &Stream,
        since: Offset,
        values: &[Bytes],
    ) -> Result<Appended, Violation> {
        let key = client.key(TOPIC, stream.key);
        let records = || values.iter().map(|it| key.record().value(it));
        let condition = match since {
            Offset::ZERO => Condition::NoRecord,
            since => Condition::UnchangedSince(since),
        };
        if self.site.random().is_multiple_of(2) {
            return Ok(key.append(records(), condition).await.into());
        }
        let id = self.site.random().to_string();
        until("served", async || {
            let patience = [0, 2, 5, 3000, 3000, 3000, 3000][self.site.random() as usize % 7];
            let appending = key.append_with_id(&id, records(), condition);
            let answer = timeout(Duration::from_millis(patience), appending).await;
            match answer.map_err(|it| it.to_string())? {
                Err(error) if error.outcome() == Outcome::Indefinite => Err(error.to_string()),
                result => Ok(result.into()),
            }
        })
        .await
    }

    async fn append_anywhere(
        &self,
        stream: &Stream,
        since: Offset,
        records: Vec<Record>,
    ) -> Result<Appended, Violation> {
        let append = KeyAppend {
            records,
            condition: match since {
                Offset::ZERO => KeyCondition::NoRecord,
                since => KeyCondition::UnchangedSince(since),
            },
            id: self.site.random().to_string(),
            is_first_attempt: false,
        };
        let call = async |it: Session| {
            let calls = it.plain();
            let appended = calls.append_to_key(stream.name(), append.clone()).await;
            match appended.map(|it| it.result) {
                Ok(it) => Ok(Appended::Stored {
                    offsets: it.offset..it.next_offset,
                    is_duplicate: it.is_duplicate,
                }),
                Err(error) => error.conflict.map(Appended::Conflict).ok_or(error),
            }
        };
        repeat(self.site, call).await
    }

    /// The mutant of an append. It does not see the records in flight.
    async fn check_then_append(
        &self,
        client: Option<&Client>,
        stream: &Stream,
        since: Offset,
        records: Vec<Record>,
    ) -> Result<Appended, Violation> {
        let committed = self.read(client, stream, KeyRange::From(since)).await?;
        if let Some((other, _)) = committed.records.first() {
            return Ok(Appended::Conflict(*other));
        }
        let count = records.len() as u64;
        let offset = self.append_always(records).await?;
        Ok(Appended::Stored {
            offsets: offset..offset.plus(count),
            is_duplicate: false,
        })
    }

    async fn append_always(&self, records: Vec<Record>) -> Result<Offset, Violation> {
        let token = repeat(self.site, async |it| it.plain().open_producer(TOPIC).await).await?;
        let append = async |it: Session| it.plain().append(&token, records.clone()).await;
        Ok(repeat(self.site, append).await?.1[0].offset)
    }

    async fn produce(&self) -> Check {
        while self.goes_on.get() {
            self.pause(4).await;
            let stream = self.any_stream();
            stream.learn(self.append_always(vec![self.record(stream)]).await?);
        }
        Ok(())
    }

    async fn run_transactions(&self) -> Check {
        while self.goes_on.get() {
            self.pause(4).await;
            if let Err(error) = self.run_producer().await {
                note!(self.site.trace, "transactions: {error}");
            }
        }
        Ok(())
    }

    /// Runs until the first error. The next producer with the id then aborts its transaction.
    async fn run_producer(&self) -> Result<(), String> {
        let id = TransactionalId::new(TOPIC).map_err(|it| it.to_string())?;
        let init = async |it: Session| {
            it.transactions().find_transaction_coordinator(&id).await?;
            let calls = it.transactions();
            calls
                .init_transactions(&id, TRANSACTION_TIMEOUT, None)
                .await
        };
        let mut producer = TransactionalProducer {
            identity: self.on_each(init).await?,
            id,
            version: TransactionVersion::V2,
        };
        while self.goes_on.get() {
            self.pause(4).await;
            let stream = self.any_stream();
            let offset = self.write_in(&producer, stream).await?;
            self.pause(3).await;
            let decision = [Decision::Commit, Decision::Abort][self.site.random() as usize % 2];
            let end =
                async |it: Session| it.transactions().end_transaction(&producer, decision).await;
            producer.identity = self.on_each(end).await?;
            if decision == Decision::Commit {
                stream.learn(offset);
            }
        }
        Ok(())
    }

    async fn write_in(
        &self,
        producer: &TransactionalProducer,
        stream: &Stream,
    ) -> Result<Offset, String> {
        let (record, identity) = (self.record(stream), producer.identity);
        let (key, value) = (record.key.as_deref(), record.value.as_deref());
        let append = async |it: Session| {
            let mut batch = BatchBuilder::new(Compression::None);
            batch.append(record.timestamp, key, value, &[]);
            batch.set_producer(identity.id, identity.epoch, Sequence::new(0));
            batch.set_transactional();
            let request = Produce {
                topic: TOPIC,
                partition: stream.partition(),
                acks: Acks::All,
                timeout: None,
                payload: Payload::Built(batch.build()?),
            };
            let charged = it.records().charge_produce(0);
            let prepared = charged.prepare_transactional(request, &producer.id, producer.version);
            prepared?.append().await
        };
        Ok(self.on_each(append).await?.base_offset.unwrap_or_default())
    }

    /// Tries the machines in turn, because only one of them accepts the call.
    async fn on_each<T>(
        &self,
        call: impl AsyncFn(Session) -> Result<T, BrokerError>,
    ) -> Result<T, String> {
        let mut errors = Vec::new();
        for place in self.site.serving() {
            match self.site.on(place, |it| call(it)).await {
                Ok(result) => return Ok(result),
                Err(error) => errors.push(error),
            }
        }
        Err(errors.join("; "))
    }

    /// Reads the whole partition, which shares no code with the search for a key.
    async fn final_log(&self, stream: &Stream) -> Result<Values, Violation> {
        let (mut log, mut next) = (Values::new(), Offset::ZERO);
        loop {
            let request = PartitionRead {
                from: ReadFrom::Offset(next),
                baseline: Some(Baseline::default()),
                isolation: Isolation::ReadCommitted,
                max_bytes: 1 << 20,
                max_wait: Duration::from_secs(1),
            };
            let read = async |it: Session| {
                let calls = it.plain();
                let (_, read) = calls
                    .read((TOPIC, None), stream.partition(), request)
                    .await?;
                let mut records = Vec::new();
                for batch in split_batches(read.batches.clone()) {
                    records.extend(batch?.records()?.collect::<Result<Vec<_>, _>>()?);
                }
                Ok((read, records))
            };
            let (read, mut records) = repeat(self.site, read).await?;
            records.retain(|it| it.key.as_deref() == Some(stream.key.as_bytes()));
            log.extend(
                records
                    .into_iter()
                    .filter_map(|it| Some((it.offset, it.value?))),
            );
            next = read.offsets.end;
            if next >= read.end {
                return Ok(log);
            }
        }
    }

    fn check_coverage(&self, bundles: u64) -> Check {
        let (mut stored, mut repeated, mut conflicts, mut failures) = (0, 0, 0, 0);
        for call in self.streams.iter().flat_map(|it| it.calls.take()) {
            let Call::Append { result, .. } = call else {
                continue;
            };
            match result {
                Appended::Stored { is_duplicate, .. } if is_duplicate => repeated += 1,
                Appended::Stored { .. } => stored += 1,
                Appended::Conflict(_) => conflicts += 1,
                Appended::Failed(_) => failures += 1,
            }
        }
        let counts = format!(
            "{stored} appends, {repeated} repetitions, {conflicts} conflicts, {failures} failures, {bundles} bundles"
        );
        note!(self.site.trace, "{counts}");
        match stored.min(repeated).min(conflicts).min(bundles) {
            0 => violated("raced", counts),
            _ => Ok(()),
        }
    }
}
