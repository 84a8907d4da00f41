//! Keeps one fetch in flight to each broker of the source, within the memory and the rate limit.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures::future::BoxFuture;
use quipu_metadata::MetadataImage;
use quipu_model::{Isolation, PartitionKey};
use quipu_node::MemoryPermit;
use quipu_proto::v1::MirrorState;
use tokio::time::{Instant, sleep_until};

use crate::{
    board::{Board, Copies},
    host::{Host, Known},
    source::{BrokerId, Fetch, FetchFrom, Fetched, Fetcher, Source, SourceError},
};

/// One round trip of 100 ms for so many bytes leaves a link of 200 Mbit/s idle for 7 %.
const MAX_FETCH_BYTES: usize = 32 << 20;
/// The memory that a fetch takes while it waits for new records.
const IDLE_FETCH_BYTES: usize = 1 << 20;
const MIN_FETCH_BYTES: usize = 16 << 10;
const MAX_WAIT: Duration = Duration::from_millis(500);
/// The wait of a fetch that has left out partitions, which need the next one soon.
const SHORT_WAIT: Duration = Duration::from_millis(10);
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

struct Lane {
    source: Arc<dyn Source>,
    /// `None` during a fetch.
    fetcher: Option<Box<dyn Fetcher>>,
    used_at: Instant,
    last_bytes: usize,
}

/// The partitions for the next fetch from one broker.
#[derive(Default)]
struct Demand {
    partitions: Vec<(PartitionKey, FetchFrom)>,
    suspect: Option<(PartitionKey, FetchFrom)>,
    behind: usize,
    is_partial: bool,
}

pub(super) struct Answered {
    broker: BrokerId,
    fetcher: Box<dyn Fetcher>,
    keys: Vec<PartitionKey>,
    request: Fetch,
    sent_at: Instant,
    result: Result<Vec<Fetched>, SourceError>,
    memory: Arc<MemoryPermit>,
}

pub(super) struct Lanes {
    host: Arc<Host>,
    lanes: BTreeMap<BrokerId, Lane>,
    /// This node's part of the rate limit, in bytes per second.
    rate: Option<f64>,
    ready_at: Instant,
}

impl Lanes {
    pub(super) fn new(host: Arc<Host>) -> Self {
        Self {
            host,
            lanes: BTreeMap::new(),
            rate: None,
            ready_at: Instant::now(),
        }
    }

    /// The nodes share the limit by their numbers of partitions, which needs no messages.
    pub(super) fn share_rate(&mut self, image: &MetadataImage, mirror: &Known, copies: &Copies) {
        let pulls = |state| matches!(state, MirrorState::Mirroring | MirrorState::Promoting);
        let rate = Some(mirror.spec.bytes_per_second)
            .filter(|it| *it > 0)
            .map(|limit| {
                let topics = image.topics().filter(|it| {
                    it.mirrored()
                        .is_some_and(|it| it.mirror == mirror.spec.name && pulls(it.state()))
                });
                let all: usize = topics.map(|it| it.assignments.len()).sum();
                let own = copies.values().filter(|it| pulls(it.state)).count();
                limit as f64 * own.max(1) as f64 / all.max(1) as f64
            });
        // The debt from a tiny limit must not outlast it.
        let (now, before) = (Instant::now(), std::mem::replace(&mut self.rate, rate));
        if before != rate {
            let factor = before.zip(rate).map_or(0.0, |it| it.0 / it.1);
            self.ready_at = now + self.ready_at.saturating_duration_since(now).mul_f64(factor);
        }
    }

    pub(super) fn start(
        &mut self,
        source: &Arc<dyn Source>,
        copies: &Copies,
    ) -> Vec<BoxFuture<'static, Answered>> {
        let now = Instant::now();
        self.lanes.retain(|_, it| {
            it.fetcher.is_none()
                || Arc::ptr_eq(&it.source, source) && now < it.used_at + IDLE_TIMEOUT
        });
        if self.ready_at > now + MAX_WAIT {
            return Vec::new();
        }
        let mut demands = BTreeMap::<_, Demand>::new();
        for (key, copy) in copies {
            let is_free = |it: &BrokerId| self.lanes.get(it).is_none_or(|it| it.fetcher.is_some());
            let Some(broker) = copy.broker().filter(is_free) else {
                continue;
            };
            let demand = demands.entry(broker).or_default();
            demand.behind += usize::from(copy.is_behind());
            match copy.next_fetch() {
                Some(from) if copy.is_suspect => demand.suspect = Some((*key, from)),
                Some(from) => demand.partitions.push((*key, from)),
                None => demand.is_partial = true,
            }
        }
        for broker in demands.keys() {
            self.lanes.entry(*broker).or_insert_with(|| Lane {
                source: Arc::clone(source),
                fetcher: Some(source.fetcher(*broker)),
                used_at: now,
                last_bytes: 0,
            });
        }
        let fetches = demands.into_iter();
        fetches
            .filter_map(|(broker, demand)| self.fetch(broker, demand))
            .collect()
    }

    /// Each lane needs memory for a fetch, and for the answer before it.
    fn max_fetch_bytes(&self) -> usize {
        let by_rate = self.rate.map_or(usize::MAX, |it| it as usize);
        let shared = self.host.memory.total().min(by_rate) / (2 * self.lanes.len().max(1));
        shared.clamp(MIN_FETCH_BYTES, MAX_FETCH_BYTES)
    }

    fn fetch(
        &mut self,
        broker: BrokerId,
        mut demand: Demand,
    ) -> Option<BoxFuture<'static, Answered>> {
        if let Some(suspect) = demand.suspect.take() {
            (demand.partitions, demand.is_partial) = (vec![suspect], true);
        }
        let (limit, lane) = (self.max_fetch_bytes(), self.lanes.get_mut(&broker)?);
        let mut fetcher = lane.fetcher.take_if(|_| !demand.partitions.is_empty())?;
        let (keys, partitions): (Vec<_>, Vec<_>) = demand.partitions.into_iter().unzip();
        let request = Fetch {
            partitions,
            max_bytes: match demand.behind {
                0 => (2 * lane.last_bytes).max(IDLE_FETCH_BYTES).min(limit),
                _ => limit,
            },
            // A session sends all partitions again if this changes.
            max_partition_bytes: MAX_FETCH_BYTES,
            max_wait: if demand.is_partial {
                SHORT_WAIT
            } else {
                MAX_WAIT
            },
            isolation: Isolation::ReadUncommitted,
        };
        let (host, ready_at) = (Arc::clone(&self.host), self.ready_at);
        Some(Box::pin(async move {
            if ready_at > Instant::now() {
                sleep_until(ready_at).await;
            }
            let mut memory = host.reserve(request.max_bytes).await;
            let sent_at = Instant::now();
            let result = fetcher.fetch(&request).await;
            let bytes = result.as_deref().map_or(0, size_of_answer);
            if bytes > request.max_bytes {
                // Two lanes that wait for more while they hold some could block each other.
                drop(memory);
                memory = host.reserve(bytes).await;
            }
            let memory = Arc::new(memory);
            Answered {
                broker,
                fetcher,
                keys,
                request,
                sent_at,
                result,
                memory,
            }
        }))
    }

    pub(super) fn finish(
        &mut self,
        answered: Answered,
        mirror: &Known,
        board: &Board,
        copies: &mut Copies,
    ) {
        let Answered {
            broker,
            keys,
            request,
            memory,
            ..
        } = answered;
        let Some(lane) = self.lanes.get_mut(&broker) else {
            return;
        };
        let bytes = answered.result.as_deref().map_or(0, size_of_answer);
        (lane.fetcher, lane.used_at, lane.last_bytes) =
            (Some(answered.fetcher), Instant::now(), bytes);
        board.fetched_bytes.fetch_add(bytes as u64, Relaxed);
        if let Some(rate) = self.rate {
            self.ready_at =
                self.ready_at.max(answered.sent_at) + Duration::from_secs_f64(bytes as f64 / rate);
        }
        let mut results = vec![answered.result.as_ref().err().cloned().map(Err); keys.len()];
        let is_broken = answered.result.is_err();
        for fetched in answered.result.into_iter().flatten() {
            if let Some(result) = results.get_mut(fetched.index) {
                *result = Some(fetched.result);
            }
        }
        let now = self.host.node.now();
        for ((key, asked), result) in keys.iter().zip(&request.partitions).zip(results) {
            let Some(copy) = copies.get_mut(key).filter(|it| it.awaits(asked)) else {
                continue;
            };
            match result.transpose() {
                Ok(records) => {
                    copy.fetched(records, &memory, mirror.spec.skips_deleted, now);
                }
                Err(error) => copy.fetch_failed(&error, keys.len() == 1),
            }
        }
        if is_broken {
            // The broker can also have lost the records of the partitions that were left out.
            for copy in copies.values_mut().filter(|it| it.broker() == Some(broker)) {
                copy.lose_route();
            }
        }
    }
}

fn size_of_answer(answer: &[Fetched]) -> usize {
    let records = answer.iter().flat_map(|it| &it.result);
    records.map(|it| it.batches.len()).sum()
}
