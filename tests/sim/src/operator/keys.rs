//! Conditional writers race for a few keys beside a producer and transactions, while one machine
//! after another fails. They give up an attempt early, and repeat it on a random machine.
//!
//! The offsets order the calls for a key. So its history is linearizable if each result fits the
//! final log, and no read ends before a record that was known when it began.
//!
//! | Invariant | Promise |
//! |---|---|
//! | `served` | A repeated call succeeds in time |
//! | `conditional` | No record of the key is between the offset of a condition and its append |
//! | `once` | The records of an append are stored once, or not at all after a conflict |
//! | `conflict` | A conflict names the first committed record from the offset of the condition on |
//! | `linearizable` | A read returns the records of its range, which includes all known ones |
//! | `raced` | The run has had appends, conflicts and repetitions |

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    time::Duration,
};

use bytes::Bytes;
use futures::future::try_join_all;
use quipu_broker::{
    BrokerError,
    api::{
        Acks, KeyAppend, KeyAppended, KeyCondition, KeyRange, KeyRead, KeyRecords, PartitionRead,
        Payload, Produce, ReadFrom, Session, TopicKey, TransactionVersion, TransactionalProducer,
    },
};
use quipu_model::{
    Baseline, Decision, Isolation, Offset, PartitionId, Sequence, TransactionalId,
    batch::{BatchBuilder, Compression, Record, split_batches},
    partition_for_key,
};
use quipu_storage::io::Clock;
use tokio::time::sleep;

use super::{
    Operator,
    plain::{fail_machines, install, repeat},
    site::Site,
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
const WRITERS: usize = 5;
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(15);

/// The values of a key's records.
type Values = BTreeMap<Offset, Bytes>;

enum Call {
    Read {
        range: KeyRange,
        /// The end of the records that some client knew when the call began.
        known: Offset,
        read: KeyRecords,
    },
    Append {
        since: Offset,
        values: Vec<Bytes>,
        /// The error is the offset of a conflict.
        result: Result<KeyAppended, Offset>,
    },
}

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
        try_join_all((0..WRITERS).map(|_| race.write())),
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
    race.check_coverage()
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

    async fn read(&self, stream: &Stream, range: KeyRange) -> Result<KeyRecords, Violation> {
        let (known, max_bytes) = (stream.known.get(), 2000);
        let request = KeyRead {
            range,
            max_bytes,
            partition: None,
        };
        let read = async |it: Session| it.plain().read_key(stream.name(), request).await;
        let result = repeat(self.site, read).await?.result;
        if let Some(last) = result.records.last() {
            stream.learn(Offset::new(last.offset));
        }
        let read = result.clone();
        let call = Call::Read { range, known, read };
        stream.calls.borrow_mut().push(call);
        Ok(result)
    }

    async fn write(&self) -> Check {
        while self.goes_on.get() {
            self.pause(3).await;
            let stream = self.any_stream();
            let recent = Offset::new(stream.known.get().get().saturating_sub(40));
            let since = match self.site.random() % 8 {
                0 => Offset::ZERO,
                1..4 => self.read(stream, KeyRange::Last).await?.next_offset,
                _ => self.read(stream, KeyRange::From(recent)).await?.next_offset,
            };
            let records = (0..=self.site.random() % 3).map(|_| self.record(stream));
            let records = Vec::from_iter(records);
            let values = Vec::from_iter(records.iter().filter_map(|it| it.value.clone()));
            let result = match self.site.mutant {
                Some(Mutant::ChecksOnlyCommitted) => {
                    self.check_then_append(stream, since, records).await?
                }
                _ => self.append(stream, since, records).await?,
            };
            stream.learn(result.map_or_else(|conflict| conflict, |it| it.offset));
            if result.is_ok() {
                self.site.invariants.count_acknowledged(values.len() as _);
            }
            stream.calls.borrow_mut().push(Call::Append {
                since,
                values,
                result,
            });
        }
        Ok(())
    }

    async fn append(
        &self,
        stream: &Stream,
        since: Offset,
        records: Vec<Record>,
    ) -> Result<Result<KeyAppended, Offset>, Violation> {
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
            let appended = it
                .plain()
                .append_to_key(stream.name(), append.clone())
                .await;
            match appended {
                Ok(answer) => Ok(Ok(answer.result)),
                Err(error) => error.conflict.map(Err).ok_or(error),
            }
        };
        repeat(self.site, call).await
    }

    /// The mutant of [`Self::append`]. It does not see the records in flight.
    async fn check_then_append(
        &self,
        stream: &Stream,
        since: Offset,
        records: Vec<Record>,
    ) -> Result<Result<KeyAppended, Offset>, Violation> {
        let committed = self.read(stream, KeyRange::From(since)).await?;
        if let Some(other) = committed.records.first() {
            return Ok(Err(Offset::new(other.offset)));
        }
        let count = records.len() as u64;
        let offset = self.append_always(records).await?;
        Ok(Ok(KeyAppended {
            offset,
            next_offset: offset.plus(count),
            is_duplicate: false,
        }))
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

    fn check_coverage(&self) -> Check {
        let (mut stored, mut repeated, mut conflicts) = (0, 0, 0);
        for call in self.streams.iter().flat_map(|it| it.calls.take()) {
            match call {
                Call::Append { result: Ok(it), .. } if it.is_duplicate => repeated += 1,
                Call::Append { result: Ok(_), .. } => stored += 1,
                Call::Append { .. } => conflicts += 1,
                Call::Read { .. } => {}
            }
        }
        let counts = format!("{stored} appends, {repeated} repetitions, {conflicts} conflicts");
        note!(self.site.trace, "{counts}");
        match stored.min(repeated).min(conflicts) {
            0 => violated("raced", counts),
            _ => Ok(()),
        }
    }
}

/// Compares the result of a call with the final log of its key. Returns the broken invariant.
fn check(call: &Call, log: &Values) -> Result<(), (&'static str, String)> {
    match call {
        Call::Read { range, known, read } => {
            let entry = |(offset, value): (&Offset, &Bytes)| (offset.get(), Some(value.clone()));
            let end = read.next_offset;
            let expected = match *range {
                KeyRange::From(from) | KeyRange::Retained(from) => {
                    Vec::from_iter(log.range(from..end).map(entry))
                }
                KeyRange::Last => Vec::from_iter(log.range(..end).next_back().map(entry)),
            };
            let found = Vec::from_iter(read.records.iter().map(|it| (it.offset, it.value.clone())));
            if found != expected || !read.has_more && end < *known {
                let fact =
                    format!("{range:?} is {found:?} up to {end}, not {expected:?} up to {known}");
                return Err(("linearizable", fact));
            }
        }
        Call::Append {
            since,
            values,
            result,
        } => {
            let first = log.range(since..).next().map(|it| *it.0);
            let stored = log.iter().filter(|it| values.contains(it.1));
            let stored = Vec::from_iter(stored.map(|it| it.0.get()));
            let expected = result.map_or(0..0, |it| it.offset.get()..it.next_offset.get());
            if !stored.iter().copied().eq(expected) {
                return Err(("once", format!("{result:?} has stored {stored:?}")));
            }
            let fact = format!("{result:?} since {since}, but the next record is {first:?}");
            match result {
                Ok(it) if first != Some(it.offset) => return Err(("conditional", fact)),
                Err(conflict) if first != Some(*conflict) => return Err(("conflict", fact)),
                _ => {}
            }
        }
    }
    Ok(())
}
