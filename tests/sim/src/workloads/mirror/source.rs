//! The model of a Kafka cluster with one topic and one group.
//!
//! Its first partition can lose its end once, as in an unclean election. Its second one starts
//! above zero and deletes old records. Both have gaps, and transactions with markers like Kafka's.

use std::{cell::RefCell, ops::Range, sync::Arc, time::Duration};

use parking_lot::Mutex;
use quipu_broker::mirror::{
    Answer, Bound, BrokerId, Catalog, Each, Fetch, FetchFrom, Fetched, Fetcher, GroupOffset,
    MirrorAccess, MirrorSource, QuotaEntity, Setting, Source, SourceError, SourceErrorKind,
    SourceGroup, SourceLeader, SourceOpener, SourcePartition, SourceRecords, SourceTopic,
};
use quipu_model::{
    Decision, LeaderEpoch, Offset, PartitionId, ProducerEpoch, ProducerId, ProducerIdentity,
    RecordBatch, Sequence, TimestampMs, TransactionNumber,
    acl::Acl,
    batch::{BatchBuilder, Compression, Marker},
};
use tokio::time::sleep;

use crate::{mutants::Mutant, rng::Rng};

pub(crate) const MIRRORED_PREFIX: &str = "mirrored-";
const LATENCY: Duration = Duration::from_millis(5);
/// An answer has at most so many batches of a partition, and a piece of the next one.
const MAX_BATCHES: usize = 4;
const TIME: TimestampMs = TimestampMs::new(1);
const PRODUCER: ProducerIdentity = ProducerIdentity {
    id: ProducerId::new(0),
    epoch: ProducerEpoch::new(0),
};

thread_local! {
    /// The source that all brokers of a run reach. Each run has a thread of its own.
    static CURRENT: RefCell<Option<Model>> = const { RefCell::new(None) };
}

#[derive(Clone, Debug, Default)]
pub(super) struct Log {
    pub(super) start: Offset,
    /// Also those before the start.
    pub(super) batches: Vec<RecordBatch>,
    /// The batches before a truncation.
    pub(super) replaced: Vec<RecordBatch>,
    pub(super) epoch: i32,
    pub(super) committed: Offset,
    is_open: bool,
}

impl Log {
    pub(super) fn end(&self) -> Offset {
        self.batches
            .last()
            .map_or(self.start, |it| it.header().next_offset())
    }

    fn push(&mut self, batch: &RecordBatch, gap: u64) {
        self.batches
            .push(batch.stamped(self.end().plus(gap), LeaderEpoch::new(self.epoch)));
    }

    pub(super) fn write(&mut self, rng: &mut Rng, is_transactional: bool) {
        let mut builder = BatchBuilder::new(Compression::None);
        for _ in 0..rng.within(1..4) {
            builder.append(TIME, None, Some(&rng.next().to_be_bytes()), &[]);
        }
        if is_transactional {
            builder.set_producer(PRODUCER.id, PRODUCER.epoch, Sequence::new(7));
            builder.set_transactional();
            self.is_open = true;
        }
        self.push(
            &builder.build().expect("it has records"),
            *rng.pick(&[0, 0, 0, 0, 1, 9]),
        );
    }

    pub(super) fn end_transaction(&mut self, decision: Decision, rng: &mut Rng) {
        if std::mem::take(&mut self.is_open) {
            let marker = Marker {
                producer: PRODUCER,
                number: TransactionNumber::default(),
                decision,
            };
            // As in Kafka, the time tells the markers of a producer apart.
            self.push(
                &marker.to_batch(TimestampMs::new(rng.within(1..1 << 30) as i64)),
                0,
            );
        }
    }

    pub(super) fn truncate(&mut self, rng: &mut Rng) {
        if self.replaced.is_empty() {
            self.replaced.clone_from(&self.batches);
            self.batches
                .truncate(self.batches.len().saturating_sub(rng.within(1..6) as usize));
            (self.epoch, self.committed) = (self.epoch + 1, self.committed.min(self.end()));
            (0..rng.within(0..12)).for_each(|_| self.write(rng, false));
        }
    }

    /// Returns the offsets from the first record of each aborted transaction to after its marker.
    pub(super) fn aborted(&self) -> Vec<Range<Offset>> {
        let (mut aborted, mut first) = (Vec::new(), None);
        for batch in self
            .batches
            .iter()
            .filter(|it| it.header().is_transactional())
        {
            let header = batch.header();
            let since = *first.get_or_insert(header.base_offset);
            if let Some(marker) = Marker::parse(header, batch.bytes()) {
                aborted.extend(
                    (marker.decision == Decision::Abort).then(|| since..header.next_offset()),
                );
                first = None;
            }
        }
        aborted
    }

    fn read(&self, from: &FetchFrom, mutant: Option<Mutant>) -> Result<SourceRecords, SourceError> {
        if from.leader_epoch.get() != self.epoch {
            return Err(SourceError::new(
                SourceErrorKind::Unavailable,
                "another epoch",
            ));
        }
        if !(self.start..=self.end()).contains(&from.offset) {
            return Err(SourceError::new(
                SourceErrorKind::OutOfRange,
                "out of range",
            ));
        }
        let stale = if mutant == Some(Mutant::SkipsComparison) {
            &self.replaced[..]
        } else {
            &[]
        };
        let stale_end = stale.last().map(|it| it.header().next_offset());
        let all = stale.iter().chain(
            self.batches
                .iter()
                .filter(|it| Some(it.header().base_offset) >= stale_end),
        );
        let (mut bytes, mut end) = (Vec::new(), from.offset);
        for (number, batch) in all
            .filter(|it| it.header().next_offset() > from.offset)
            .take(MAX_BATCHES + 1)
            .enumerate()
        {
            let header = batch.header();
            match mutant {
                _ if number == MAX_BATCHES => bytes.extend(&batch.bytes()[..40]),
                Some(Mutant::OmitsFillers) => bytes.extend(
                    batch
                        .stamped(end.min(header.base_offset), header.leader_epoch)
                        .bytes(),
                ),
                Some(Mutant::AppendsAfterFailure) if number == 1 => {}
                _ => bytes.extend(batch.bytes()),
            }
            end = header.next_offset();
        }
        Ok(SourceRecords {
            batches: bytes.into(),
            start: self.start,
            high_watermark: self.end(),
            preferred_replica: None,
            aborted: self
                .aborted()
                .into_iter()
                .filter(|it| it.end > from.offset)
                .map(|it| (PRODUCER.id, it.start))
                .collect(),
        })
    }
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) logs: [Log; 2],
    pub(super) is_down: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Model {
    /// The name of the cluster, of its topic and of its group.
    pub(super) name: String,
    pub(super) state: Arc<Mutex<State>>,
    mutant: Option<Mutant>,
}

impl Model {
    /// Creates the source that replaces the previous one.
    pub(super) fn start(rng: &mut Rng, mutant: Option<Mutant>) -> Self {
        let mut state = State::default();
        state.logs[1].start = Offset::new(*rng.pick(&[3, 5 << 30]));
        let model = Self {
            name: format!("{MIRRORED_PREFIX}{:x}", rng.next()),
            state: Arc::new(Mutex::new(state)),
            mutant,
        };
        CURRENT.set(Some(model.clone()));
        model
    }

    fn answer<'a, T: Send + 'a>(
        &'a self,
        answer: impl FnOnce(&[Log; 2]) -> T + Send + 'a,
    ) -> Answer<'a, T> {
        Box::pin(async move {
            let answer = Some(self.state.lock())
                .filter(|it| !it.is_down)
                .map(|it| answer(&it.logs));
            sleep(LATENCY).await;
            answer.ok_or_else(down)
        })
    }
}

fn down() -> SourceError {
    SourceError::new(SourceErrorKind::Unavailable, "the source is down")
}

/// Gives a broker its sources.
#[derive(Debug)]
pub(crate) struct Sources;

impl SourceOpener for Sources {
    fn open(
        &self,
        source: &MirrorSource,
        _: &MirrorAccess,
        _: &str,
    ) -> Result<Arc<dyn Source>, SourceError> {
        assert!(
            source.secrets.is_some(),
            "a restored mirror calls its source"
        );
        let model = CURRENT
            .with_borrow(Clone::clone)
            .filter(|it| source.addresses.contains(&it.name));
        Ok(Arc::new(model.ok_or_else(down)?))
    }
}

impl Source for Model {
    fn catalog(&self) -> Answer<'_, Catalog> {
        let leader = |it: &Log| {
            Some(SourceLeader {
                broker: it.epoch % 2,
                epoch: LeaderEpoch::new(it.epoch),
            })
        };
        self.answer(move |logs| Catalog {
            cluster_id: self.name.clone(),
            topics: vec![SourceTopic {
                name: self.name.as_str().into(),
                id: None,
                is_internal: false,
                leaders: logs.iter().map(leader).collect(),
            }],
        })
    }

    fn settings<'a>(&'a self, topics: &'a [Arc<str>]) -> Answer<'a, Each<Vec<Setting>>> {
        self.answer(|_| vec![Ok(Vec::new()); topics.len()])
    }

    fn sizes<'a>(&'a self, partitions: &'a [SourcePartition]) -> Answer<'a, Vec<Option<u64>>> {
        self.answer(|_| vec![None; partitions.len()])
    }

    fn offsets<'a>(
        &'a self,
        partitions: &'a [SourcePartition],
        bound: Bound,
    ) -> Answer<'a, Each<Offset>> {
        self.answer(move |logs| {
            let logs = partitions
                .iter()
                .map(|it| &logs[it.partition.get() as usize]);
            logs.map(|it| {
                Ok(if bound == Bound::Start {
                    it.start
                } else {
                    it.end()
                })
            })
            .collect()
        })
    }

    fn fetcher(&self, _: BrokerId) -> Box<dyn Fetcher> {
        Box::new(self.clone())
    }

    fn groups(&self) -> Answer<'_, Vec<SourceGroup>> {
        self.answer(|_| {
            vec![SourceGroup {
                name: self.name.clone(),
                is_share_group: false,
            }]
        })
    }

    fn group_offsets<'a>(
        &'a self,
        groups: &'a [SourceGroup],
        _: bool,
    ) -> Answer<'a, Each<Vec<GroupOffset>>> {
        self.answer(|logs| {
            let offsets = (0..).zip(logs).map(|(number, log)| GroupOffset {
                topic: self.name.clone(),
                partition: PartitionId::new(number),
                offset: log.committed,
                metadata: String::new(),
            });
            vec![Ok(offsets.collect()); groups.len()]
        })
    }

    fn acls(&self) -> Answer<'_, Each<Acl>> {
        self.answer(|_| Vec::new())
    }

    fn have_members<'a>(&'a self, groups: &'a [SourceGroup]) -> Answer<'a, Each<bool>> {
        self.answer(|_| vec![Ok(false); groups.len()])
    }

    fn users(&self) -> Answer<'_, Vec<String>> {
        self.answer(|_| Vec::new())
    }

    fn quotas(&self) -> Answer<'_, Vec<QuotaEntity>> {
        self.answer(|_| Vec::new())
    }
}

impl Fetcher for Model {
    fn fetch<'a>(&'a mut self, request: &'a Fetch) -> Answer<'a, Vec<Fetched>> {
        let mutant = self.mutant;
        let read = move |logs: &[Log; 2]| -> Vec<_> {
            let results = request
                .partitions
                .iter()
                .map(|it| logs[it.partition.partition.get() as usize].read(it, mutant));
            (0..)
                .zip(results)
                .map(|(index, result)| Fetched { index, result })
                .collect()
        };
        Box::pin(async move {
            let answer = self.answer(read).await?;
            if !answer
                .iter()
                .all(|it| it.result.as_ref().is_ok_and(|it| it.batches.is_empty()))
            {
                return Ok(answer);
            }
            sleep(request.max_wait).await;
            self.answer(read).await
        })
    }
}
