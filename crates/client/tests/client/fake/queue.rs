//! The queue of the fake broker. It delivers the oldest messages first, and has locks, backoff,
//! order and a limit on failures.

use std::collections::HashSet;

use tokio::time::Instant;

use super::*;

#[derive(Default)]
pub struct FakeQueue {
    /// `None` until the queue is created.
    pub settings: Option<HashMap<String, String>>,
    pub accepted: usize,
    pub failures: usize,
    /// The cause and the number of failures of each dead letter.
    pub dead: Vec<(String, u32)>,
    pub settle_requests: usize,
    /// A partition whose settlements fail with a retryable error.
    pub leaderless: Option<u32>,
    read_batches: HashMap<u32, usize>,
    unfinished: BTreeMap<(u32, u64), Entry>,
}

struct Entry {
    record: Record,
    deliveries: u32,
    failures: u32,
    is_locked: bool,
    /// The end of the lock or of the backoff.
    until: Instant,
}

impl FakeQueue {
    pub fn locked(&self) -> usize {
        self.unfinished.values().filter(|it| it.is_locked).count()
    }

    fn setting(&self, name: &str) -> &str {
        self.settings
            .as_ref()
            .unwrap()
            .get(name)
            .map_or("", String::as_str)
    }

    /// Reads new records and expires locks.
    pub(super) fn advance(&mut self, partitions: &[Partition]) {
        let until = Instant::now();
        for (number, partition) in (0..).zip(partitions) {
            let read = self.read_batches.insert(number, partition.batches.len());
            let batches = partition.batches.iter().skip(read.unwrap_or(0));
            for record in batches.flat_map(|batch| batch.records().unwrap()) {
                let entry = Entry {
                    record: record.unwrap(),
                    deliveries: 0,
                    failures: 0,
                    is_locked: false,
                    until,
                };
                self.unfinished
                    .insert((number, entry.record.offset.get()), entry);
            }
        }
        let expired = self
            .unfinished
            .iter()
            .filter(|(_, it)| it.is_locked && it.until <= until);
        for id in expired.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.fail(id, "the lock expired".to_owned(), false);
        }
    }

    pub(super) fn next_timer(&self) -> Instant {
        let now = Instant::now();
        let timers = self.unfinished.values().map(|it| it.until);
        timers
            .filter(|at| *at > now)
            .min()
            .unwrap_or(now + Duration::from_secs(60))
    }

    pub(super) fn take(&mut self, credit: usize, lock: Duration) -> Vec<QueueMessage> {
        let (order, now) = (self.setting("quipu.share.order").to_owned(), Instant::now());
        let mut keys = HashSet::new();
        let eligible = self
            .unfinished
            .iter_mut()
            .filter(|((partition, _), entry)| {
                let key = match order.as_str() {
                    "key" => entry.record.key.as_deref().map(<[u8]>::to_vec),
                    "partition" => Some(Vec::new()),
                    _ => None,
                };
                key.is_none_or(|key| keys.insert((*partition, key))) && entry.until <= now
            });
        let messages = eligible.take(credit).map(|(&(partition, offset), entry)| {
            (entry.is_locked, entry.until) = (true, now + lock);
            entry.deliveries += 1;
            let Record {
                key,
                value,
                headers,
                ..
            } = entry.record.clone();
            let headers = headers.into_iter().map(|it| Header {
                key: it.key_str().to_owned(),
                value: it.value,
            });
            QueueMessage {
                receipt: Some(Receipt {
                    partition,
                    offset,
                    delivery: entry.deliveries,
                    stamp: 0,
                }),
                record: Some(PlainRecord {
                    key,
                    value,
                    headers: headers.collect(),
                    timestamp_ms: None,
                }),
                failures: entry.failures,
                first_failed_at_ms: None,
            }
        });
        messages.collect()
    }

    pub(super) fn settle(&mut self, settlement: Settlement) -> Option<Error> {
        let receipt = settlement.receipt.unwrap();
        if self.leaderless == Some(receipt.partition) {
            return Some(error(ErrorReason::NotLeader, true));
        }
        let id = (receipt.partition, receipt.offset);
        let entry = self.unfinished.get_mut(&id);
        let Some(entry) = entry.filter(|it| it.is_locked && it.deliveries == receipt.delivery)
        else {
            return Some(error(ErrorReason::NotLocked, false));
        };
        entry.until = Instant::now() + Duration::from_millis(settlement.duration_ms());
        match settlement.action() {
            SettleAction::Accept => {
                self.unfinished.remove(&id);
                self.accepted += 1;
            }
            SettleAction::Retry => self.fail(id, settlement.cause, false),
            SettleAction::Reject => self.fail(id, settlement.cause, true),
            action => entry.is_locked = action == SettleAction::Extend,
        }
        None
    }

    fn fail(&mut self, id: (u32, u64), cause: String, is_permanent: bool) {
        let mut entry = self.unfinished.remove(&id).unwrap();
        entry.failures += 1;
        self.failures += 1;
        if is_permanent || self.setting("share.delivery.count.limit").parse() == Ok(entry.failures)
        {
            return self.dead.push((cause, entry.failures));
        }
        let delays = self.setting("quipu.share.backoff.ms").split(',');
        let delay = delays.take(entry.failures as usize).last().unwrap();
        entry.until += Duration::from_millis(delay.parse().unwrap_or(0));
        entry.is_locked = false;
        self.unfinished.insert(id, entry);
    }
}
