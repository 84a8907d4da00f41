//! Reads and locks the records of a partition that this node leads.

use std::{cmp::Reverse, sync::Arc, time::Duration};

use quipu_coordinator::{
    group::{GroupId, MemberId},
    queue::{
        Acquire, AcquireMode, Acquired, OffsetRange, QueueError, QueueNotification, ReadRange,
        Receipt, Retries, ScanKind, ScanPlan, Stamp, Wanted, push_range,
    },
};
use quipu_metadata::{BrokerError, DeliveryOrder, OffsetReset, Reason};
use quipu_model::{Offset, PartitionKey, TimestampMs, batch::Record, headers};

use crate::{
    batches::read_records,
    led::LedQueue,
    messages::{QueueMember, QueueMessage, Receive, Received},
    pages::DecodedRecords,
    redrive::batches_of,
    scan::MAX_SCANS,
    turn::Turn,
};

/// The maximum number of reads for one request. Another read is necessary if compaction has removed
/// the records that the previous read requested.
const MAX_READS: usize = 32;
/// The maximum number of requests that share a read.
const MAX_SHARERS: usize = 64;
/// The maximum size of the messages that a member takes at once, unless there is only one.
pub(crate) const MAX_TAKE_BYTES: usize = 1 << 20;

/// The parts of a request for records that events need.
#[derive(Clone, Debug)]
struct Demand {
    group: GroupId,
    member: MemberId,
    max_records: u32,
    mode: AcquireMode,
    retries: Retries,
    lock_duration: Option<Duration>,
    /// Whether a missing group is created, as Kafka's clients expect.
    creates_group: bool,
}

impl Demand {
    /// Lowers the demand if the byte limit ended a read at `end`. Returns whether the records must
    /// be selected again: a read keeps the lowest offsets, not the highest priorities.
    fn shrink_to(&mut self, wanted: &[OffsetRange], end: Offset) -> bool {
        let is_cut = wanted.len() > 1 && wanted.last().is_some_and(|last| last.end > end);
        if is_cut {
            let fitting: u64 = wanted
                .iter()
                .map(|range| range.end.min(end).since(range.first))
                .sum();
            self.max_records = (fitting as u32).min(self.max_records / 2).max(1);
        }
        is_cut
    }

    fn acquire<'a>(&'a self, read: &'a [ReadRange]) -> Acquire<'a> {
        Acquire {
            member: &self.member,
            max_records: self.max_records,
            mode: self.mode,
            retries: self.retries,
            lock_duration: self.lock_duration,
            read,
        }
    }
}

/// The next step of a request.
enum Step {
    Scan(ScanPlan),
    /// The records to deliver, or `None` after expired records were removed.
    Read(Option<Wanted>),
}

impl LedQueue<'_> {
    /// Locks records and returns their batches as they are stored.
    pub(crate) async fn receive(&self, request: &Receive<'_>) -> Result<Received, BrokerError> {
        let mut demand = Demand {
            group: request.group.clone(),
            member: request.member.clone(),
            max_records: request.max_records,
            mode: request.mode,
            retries: request.retries,
            lock_duration: None,
            creates_group: true,
        };
        let config = self.queues.group_config(request.group);
        let (scans, isolation) = (config.queue.scans, config.isolation);
        for _ in 0..MAX_READS {
            let turn = self.queue.turn(request.group).await;
            let progress = Some(self.progress());
            let wanted = match self.deliverable(&demand, request.max_bytes).await? {
                Some(Wanted::InLog(wanted)) => wanted,
                Some(Wanted::Redriven(records)) => {
                    let acquired = self.lock_redriven(turn, &demand, &records).await?;
                    if acquired.is_empty() {
                        continue;
                    }
                    return Ok(Received {
                        batches: batches_of(&records, &acquired)?,
                        acquired,
                        progress,
                    });
                }
                None => break,
            };
            let mut read = read_records(&self.data, isolation, &wanted, request.max_bytes).await?;
            let Some(last) = read.ranges.last() else {
                return Ok(Received::nothing(progress));
            };
            if scans && demand.shrink_to(&wanted, last.range.end) {
                continue;
            }
            let ranges = std::mem::take(&mut read.ranges);
            let locking = self.lock(
                demand.clone(),
                if scans {
                    only_wanted(&ranges, &wanted)
                } else {
                    ranges
                },
            );
            // The next request can read while these locks are being stored.
            drop(turn);
            let acquired = locking.await?;
            if !acquired.is_empty() {
                return Ok(Received {
                    batches: read.batches_of(&acquired),
                    acquired,
                    progress,
                });
            }
        }
        Ok(Received::nothing(None))
    }

    /// Locks records and returns them as messages. Returns `None` if the search is incomplete.
    pub(crate) async fn take(
        &self,
        member: &QueueMember,
        max_records: u32,
        retries: Retries,
    ) -> Result<Option<Vec<QueueMessage>>, BrokerError> {
        let group = &member.queue.group;
        let mode = if member.batch_keys {
            AcquireMode::KeyBatches
        } else {
            AcquireMode::Strict
        };
        let mut demand = Demand {
            group: group.clone(),
            member: member.id.clone(),
            max_records,
            mode,
            retries,
            lock_duration: member.lock_duration,
            creates_group: false,
        };
        let may_share = max_records == 1 && self.queues.group_config(group).queue.follows_amqp;
        for round in 0..MAX_READS {
            let mut turn = self.queue.turn(group).await;
            if member
                .id
                .as_str()
                .starts_with(QueueMember::REPEATING_PREFIX)
            {
                let held = Box::pin(self.take_again(member)).await?;
                if !held.is_empty() {
                    return Ok(Some(held));
                }
            }
            if may_share
                && round == 0
                && let Some(record) = self.shared_record(&mut turn, &demand).await?
            {
                let read = DecodedRecords {
                    ranges: vec![record.offset.into()],
                    records: vec![record],
                };
                let messages = self.lock_messages(turn, &demand, read).await?;
                if messages.is_empty() {
                    continue;
                }
                return Ok(Some(messages));
            }
            let mut messages = match self.deliverable(&demand, MAX_TAKE_BYTES).await? {
                Some(Wanted::InLog(wanted)) => {
                    let read = self.read(group, &wanted, MAX_TAKE_BYTES).await?;
                    let Some(last) = read.ranges.last() else {
                        return Ok(Some(Vec::new()));
                    };
                    if demand.shrink_to(&wanted, last.end)
                        || self.finish_outlived(group, &read.records).await?
                    {
                        continue;
                    }
                    self.lock_messages(turn, &demand, read).await?
                }
                Some(Wanted::Redriven(records)) => {
                    if self.finish_outlived(group, &records).await? {
                        continue;
                    }
                    let acquired = self.lock_redriven(turn, &demand, &records).await?;
                    messages(self.data.key(), records, &acquired)
                }
                None => break,
            };
            if messages.len() > 1 && self.queues.group_config(group).order == DeliveryOrder::None {
                messages.sort_by_key(|it| urgency(&it.record));
            }
            if !messages.is_empty() {
                return Ok(Some(messages));
            }
        }
        Ok(None)
    }

    /// Returns the messages that a member holds, and restarts their locks.
    async fn take_again(&self, member: &QueueMember) -> Result<Vec<QueueMessage>, BrokerError> {
        let (group, own) = (&member.queue.group, member.clone());
        let asking = self
            .queue
            .prepare(move |queues, _, _| queues.holds_any(&own.queue.group, &own.id));
        if !asking.await? {
            return Ok(Vec::new());
        }
        let own = member.clone();
        let renewing = self.queue.call(move |queues, now, effects| {
            queues.repeat_deliveries(now, &own.queue.group, &own.id, own.lock_duration, effects)
        });
        let (held, mut records) = (renewing.await??, Vec::new());
        for run in &held {
            for offset in run.range.offsets() {
                records.extend(self.unfinished_record(group, offset).await?);
            }
        }
        Ok(messages(self.data.key(), records, &held))
    }

    /// Returns the record that a group has at an offset, unless it is deleted.
    async fn unfinished_record(
        &self,
        group: &GroupId,
        offset: Offset,
    ) -> Result<Option<Record>, BrokerError> {
        let group = group.clone();
        let asking = self
            .queue
            .prepare(move |queues, _, _| queues.redriven_record(&group, offset));
        match asking.await? {
            Some(redriven) => Ok(Some(redriven)),
            None => match self.queues.pages.record(None, &self.data, offset).await {
                Err(error) if error.reason == Reason::OffsetOutOfRange => Ok(None),
                record => record,
            },
        }
    }

    /// Selects a record for a request that wants one, and one for each request behind it. Consumers
    /// with a prefetch of 1 would otherwise scan, select and read one after the other. Returns
    /// `None` if the request must read for itself.
    async fn shared_record(
        &self,
        turn: &mut Turn,
        demand: &Demand,
    ) -> Result<Option<Record>, BrokerError> {
        let spare = turn.take_spare();
        if spare.is_some() || turn.waiting() == 0 {
            return Ok(spare);
        }
        let shared = Demand {
            max_records: (turn.waiting() + 1).min(MAX_SHARERS) as u32,
            ..demand.clone()
        };
        let Some(Wanted::InLog(wanted)) = self.deliverable(&shared, MAX_TAKE_BYTES).await? else {
            return Ok(None);
        };
        let mut read = self.read(&demand.group, &wanted, MAX_TAKE_BYTES).await?;
        // A shorter read has offsets to skip, or may lack the highest priorities.
        let count: u64 = wanted.iter().map(|it| it.end.since(it.first)).sum();
        if read.records.len() as u64 != count {
            return Ok(None);
        }
        read.records.sort_by_key(urgency);
        Ok(turn.share(read.records))
    }

    /// Ends a turn, and returns the records of its read that are locked for the member.
    async fn lock_messages(
        &self,
        turn: Turn,
        demand: &Demand,
        read: DecodedRecords,
    ) -> Result<Vec<QueueMessage>, BrokerError> {
        let locking = self.lock(demand.clone(), read_ranges(&read));
        drop(turn);
        Ok(messages(self.data.key(), read.records, &locking.await?))
    }

    /// Ends a turn, and locks redriven records for the member.
    async fn lock_redriven(
        &self,
        turn: Turn,
        demand: &Demand,
        records: &[Record],
    ) -> Result<Vec<Acquired>, BrokerError> {
        let read = records.iter().map(|record| ReadRange {
            range: record.offset.into(),
            batches: vec![record.offset.into()],
        });
        let (demand, read) = (demand.clone(), Vec::from_iter(read));
        let locking = self.queue.call(move |queues, now, effects| {
            queues.acquire_redriven(now, &demand.group, &demand.acquire(&read), effects)
        });
        drop(turn);
        Ok(locking.await??)
    }

    /// Returns whether a member holds a message on its last attempt.
    pub(crate) async fn holds_last_attempt(
        &self,
        member: &QueueMember,
    ) -> Result<bool, BrokerError> {
        let (group, member) = (member.queue.group.clone(), member.id.clone());
        let asking = self
            .queue
            .prepare(move |queues, _, _| queues.holds_last_attempt(&group, &member));
        asking.await
    }

    /// Enqueues the event that locks records. The future resolves when the locks are stored.
    fn lock(
        &self,
        demand: Demand,
        read: Vec<ReadRange>,
    ) -> impl Future<Output = Result<Vec<Acquired>, BrokerError>> {
        let locking = self.queue.call(move |queues, now, effects| {
            match queues.acquire(now, &demand.group, &demand.acquire(&read), effects) {
                // The group was deleted in the meantime.
                Err(QueueError::UnknownGroup(_)) => Ok(Vec::new()),
                acquired => acquired,
            }
        });
        async { Ok(locking.await??) }
    }

    /// Returns the records to deliver next. Creates the group and scans records if necessary.
    /// Returns `None` if the search is incomplete.
    async fn deliverable(
        &self,
        demand: &Demand,
        max_bytes: usize,
    ) -> Result<Option<Wanted>, BrokerError> {
        let (log_start, end) = (self.data.start_offset(), self.readable_end(&demand.group));
        if self.queues.group_config(&demand.group).queue.scans {
            self.data.expect_scattered_reads();
        }
        // Further records become due during each scan, and must not hold the first ones back.
        let mut is_current = false;
        for is_last in (0..=MAX_SCANS).map(|round| round == MAX_SCANS) {
            let own = demand.clone();
            let planning = self.queue.prepare(move |queues, now, effects| {
                queues.log_start_moved(now, log_start, effects);
                queues.drop_overflow(now, &own.group, end, own.max_records.into(), effects)?;
                let mut plan = match is_current {
                    true => queues.plan_refill(now, &own.group)?,
                    false => queues.plan_scan(now, &own.group, end, effects)?,
                };
                // The forwarder scans the rest of a large backlog.
                if plan.take_if(|it| it.kind == ScanKind::Ahead).is_some() {
                    effects.notifications.push(QueueNotification::ForwardingDue);
                }
                match plan {
                    Some(plan) if !is_last => Ok(Step::Scan(plan)),
                    _ => {
                        let request = own.acquire(&[]);
                        let wanted = queues.deliverable(now, &own.group, &request, end, effects)?;
                        let locate = |wanted| queues.locate(&own.group, wanted, max_bytes);
                        Ok(Step::Read(wanted.map(locate)))
                    }
                }
            });
            match planning.await? {
                Ok(Step::Scan(plan)) => is_current |= self.scan(&demand.group, plan).await?,
                Ok(Step::Read(Some(Wanted::InLog(wanted)))) if is_last && wanted.is_empty() => {}
                Ok(Step::Read(Some(wanted))) => return Ok(Some(wanted)),
                Ok(Step::Read(None)) => {}
                Err(QueueError::UnknownGroup(_))
                    if self.groups().await?.contains(&demand.group) => {}
                Err(QueueError::UnknownGroup(_)) if demand.creates_group => {
                    self.open(&demand.group, None).await?
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(None)
    }

    /// Creates a group, unless it exists. Without `start`, the settings of the group determine it.
    pub(crate) async fn open(
        &self,
        group: &GroupId,
        start: Option<Offset>,
    ) -> Result<(), BrokerError> {
        let configs = Arc::clone(&self.queues.node.metadata.image().group_configs);
        // All records of an added partition are newer than the group.
        let reset = match configs.is_added_for(group, self.data.key()) {
            true => OffsetReset::Earliest,
            false => configs.config(group).offset_reset,
        };
        if !matches!((start, reset), (None, OffsetReset::Earliest)) {
            // The state has its own Raft group, which would store the end of a deposed leader.
            self.queues.node.confirmed_end(&self.data).await?;
        }
        let (log_start, end) = (self.data.start_offset(), self.readable_end(group));
        let start = match (start, reset) {
            (Some(start), _) => start.max(log_start).min(self.high_watermark()),
            (None, OffsetReset::Earliest) => {
                log_start.max(self.topic.queue_start(group, self.data.key().partition))
            }
            (None, OffsetReset::Latest) => end,
            (None, OffsetReset::MaxAge(age)) => {
                let age = i64::try_from(age.as_millis()).unwrap_or(i64::MAX);
                let oldest = TimestampMs::new(self.queues.node.now().get().saturating_sub(age));
                let record = self.data.offset_for_timestamp(oldest).await?;
                record.map_or(end, |record| record.offset.min(end))
            }
        };
        let group = group.clone();
        let creating = self.queue.call(move |queues, now, effects| {
            // The task that forwards records follows the settings of each group that it knows.
            if queues.groups().all(|(id, _)| *id != group) {
                effects.notifications.push(QueueNotification::ForwardingDue);
            }
            queues.create(now, &group, start, effects)
        });
        Ok(creating.await??)
    }

    /// Locks a pending record for a member.
    pub(crate) async fn claim(
        &self,
        member: QueueMember,
        offset: Offset,
    ) -> Result<Vec<QueueMessage>, BrokerError> {
        let record = self.unfinished_record(&member.queue.group, offset).await?;
        let Some(record) = record else {
            // A deposed leader lacks the newest records.
            self.queue.answer(|_, _, _| ()).await?;
            return Err(QueueError::NotPending(offset).into());
        };
        let claiming = self.queue.answer(move |queues, now, effects| {
            queues.claim(
                now,
                &member.queue.group,
                (&member.id, member.lock_duration),
                offset,
                effects,
            )
        });
        Ok(messages(self.data.key(), vec![record], &claiming.await??))
    }
}

/// Sorts the highest priority first.
fn urgency(record: &Record) -> Reverse<u64> {
    Reverse(headers::parse(&record.headers, headers::PRIORITY).unwrap_or(0))
}

/// Removes the neighbors of the wanted records from whole batches.
fn only_wanted(read: &[ReadRange], wanted: &[OffsetRange]) -> Vec<ReadRange> {
    let mut parts = Vec::new();
    for whole in read {
        let wanted = &wanted[wanted.partition_point(|it| it.end <= whole.range.first)..];
        for range in wanted
            .iter()
            .map(|it| it.intersection(whole.range))
            .take_while(|it| !it.is_empty())
        {
            let batches = whole.batches.iter().map(|batch| batch.intersection(range));
            parts.push(ReadRange {
                range,
                batches: batches.filter(|batch| !batch.is_empty()).collect(),
            });
        }
    }
    parts
}

/// Describes which of the offsets that were read have a record.
fn read_ranges(read: &DecodedRecords) -> Vec<ReadRange> {
    let mut offsets = read.records.iter().map(|record| record.offset).peekable();
    let ranges = read.ranges.iter().map(|range| {
        let mut batches = Vec::new();
        while let Some(offset) = offsets.next_if(|offset| range.contains(*offset)) {
            push_range(&mut batches, offset.into());
        }
        ReadRange {
            range: *range,
            batches,
        }
    });
    ranges.collect()
}

/// Returns the acquired records as messages.
fn messages(key: PartitionKey, records: Vec<Record>, acquired: &[Acquired]) -> Vec<QueueMessage> {
    let messages = records.into_iter().filter_map(|record| {
        let offset = record.offset;
        let run = acquired.get(acquired.partition_point(|run| run.range.end <= offset))?;
        run.range.contains(offset).then_some(QueueMessage {
            receipt: Receipt {
                partition: key.partition,
                offset,
                delivery: run.deliveries,
                stamp: Some(Stamp::of(key.topic)),
            },
            record,
            failures: run.failures,
            first_failed_at: run.first_failed_at,
        })
    });
    messages.collect()
}
