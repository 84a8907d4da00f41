//! A member of a queue. It settles its messages in all possible ways, too late, or not at all.

use std::time::Duration;

use quipu_coordinator::{
    group::MemberId,
    queue::{
        Acquire, AcquireMode, Attributes, KeyHash, MessageId, QueueError, ReadRange, Retries,
        ScanKind, ScannedRecord, SettleAction, Settlement,
    },
};
use quipu_model::Offset;
use tokio::time::{Instant, sleep};

use super::{
    POLL_INTERVAL, PROGRESS_TIMEOUT,
    coordinator::{Client, Context, MAX_LOCKS},
    history::{EventKind, Message, Queue},
};
use crate::{
    invariants::{Check, queues::check_priorities, violated},
    mutants::Mutant,
};

const LOCK_DURATION: Duration = Duration::from_secs(4);
/// The duration of a lock that outlasts every run.
const MAX_LOCK_DURATION: Duration = Duration::from_secs(30 * 86_400);
/// The maximum number of new messages that one request reads.
const MAX_READ_MESSAGES: u64 = 64;
/// Each message whose offset is a multiple of this number always fails.
const POISON_INTERVAL: u64 = 41;

/// The offset of a message and the number of its delivery.
type Receipt = (Offset, u16);

pub(super) struct Member {
    client: Client,
    queue: Queue,
    id: MemberId,
}

impl Member {
    pub(super) fn new(client: Client, queue: Queue) -> Self {
        Self {
            client,
            queue,
            id: MemberId::generate("member"),
        }
    }

    /// Locks the first message for the whole run.
    pub(super) async fn hold_first(&mut self) -> Check {
        let started = Instant::now();
        while self.receive(1, MAX_LOCK_DURATION).await.is_empty() {
            if started.elapsed() > PROGRESS_TIMEOUT {
                return violated("kept", "the first message is not delivered".to_owned());
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Runs until the task is aborted.
    pub(super) async fn run(mut self) {
        let mut held = Vec::new();
        loop {
            let max_records = self.client.rng.within(1..30) as u32;
            held.extend(self.receive(max_records, LOCK_DURATION).await);
            let rng = &mut self.client.rng;
            let pause = if rng.per_mille(10) { 0..8000 } else { 10..400 };
            sleep(rng.millis(pause)).await;
            let requests: Vec<_> = held.drain(..).filter_map(|it| self.decide(it)).collect();
            let extended = requests
                .iter()
                .filter(|it| matches!(it.action, SettleAction::Extend(_)));
            held.extend(extended.map(|it| (it.receipt.offset, it.receipt.delivery)));
            // A repeated request often reaches the next leader.
            while !self.settle(requests.clone()).await && self.client.rng.per_mille(800) {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    fn decide(&mut self, (offset, delivery): Receipt) -> Option<Settlement> {
        let rng = &mut self.client.rng;
        let is_poison = offset.get().is_multiple_of(POISON_INTERVAL);
        let action = match rng.within(0..if is_poison { 10 } else { 100 }) {
            0..2 => return None,
            2..10 => SettleAction::Retry {
                delay: rng.per_mille(500).then(|| rng.millis(1..3000)),
                cause: format!("retry {delivery}"),
            },
            10..13 => SettleAction::Reject {
                cause: format!("reject {delivery}"),
            },
            13..18 => SettleAction::Requeue,
            18..25 => SettleAction::Extend(Some(LOCK_DURATION)),
            _ => SettleAction::Accept,
        };
        Some(Settlement {
            receipt: quipu_coordinator::queue::Receipt {
                partition: quipu_model::PartitionId::default(),
                offset,
                delivery,
                stamp: None,
            },
            action,
        })
    }

    async fn receive(&mut self, max_records: u32, lock: Duration) -> Vec<Receipt> {
        let member = self.id.clone();
        let receiving = self.client.call(self.queue, move |event| {
            event
                .queues
                .create(event.now, event.group, Offset::ZERO, event.effects)?;
            let view = event.queues.describe(event.group)?;
            let end = event.history.end().min(match event.mutant {
                Some(Mutant::LimitsOffsetWindow) if event.queue == Queue::Plain => {
                    view.start.plus(MAX_LOCKS.into())
                }
                _ => view.next.plus(MAX_READ_MESSAGES),
            });
            scan(event, end)?;
            acquire(event, &member, max_records, lock, end)
        });
        receiving.await.unwrap_or_default()
    }

    /// Returns whether the coordinator has responded.
    pub(super) async fn settle(&mut self, requests: Vec<Settlement>) -> bool {
        let member = self.id.clone();
        let settling = self.client.call(self.queue, move |event| {
            let mut applied = requests.clone();
            if event.mutant == Some(Mutant::ShortensUnconfirmedDelays) && !event.now.confirmed {
                applied.iter_mut().for_each(halve_delay);
            }
            let results =
                event
                    .queues
                    .settle(event.now, event.group, &member, &applied, event.effects)?;
            // Further records would belong to a snapshot.
            if event.mutant == Some(Mutant::ForgetsAccepts)
                && event.effects.records.len() == 1
                && requests.iter().all(|it| it.action == SettleAction::Accept)
            {
                event.effects.records.clear();
            }
            for (request, _) in requests.into_iter().zip(results).filter(|it| it.1.is_ok()) {
                event.record(
                    request.receipt.offset,
                    request.receipt.delivery,
                    EventKind::Settled(request.action),
                );
            }
            Ok(())
        });
        settling.await.is_some()
    }
}

fn halve_delay(request: &mut Settlement) {
    if let SettleAction::Retry { delay, .. } = &mut request.action {
        *delay = delay.map(|delay| delay / 2);
    }
}

fn scan(event: &mut Context<'_>, end: Offset) -> Result<(), QueueError> {
    let Some(mut plan) = event
        .queues
        .plan_scan(event.now, event.group, end, event.effects)?
    else {
        return Ok(());
    };
    let offsets = plan.ranges.iter().flat_map(|range| range.offsets());
    let records = offsets.map(|offset| {
        inspect(
            event.queue,
            offset,
            event.history.messages[offset.get() as usize],
        )
    });
    let mut records: Vec<_> = records.collect();
    match event.mutant {
        Some(Mutant::IgnoresClockSetBack) => {
            plan.time = event
                .history
                .times
                .iter()
                .copied()
                .fold(plan.time, Ord::max);
        }
        Some(Mutant::IgnoresBusyKey) => {
            if let Some(record) = records.first_mut() {
                record.attributes.key = None;
            }
        }
        Some(Mutant::ForgetsIds) if event.queues.describe(event.group)?.waiting > 100 => {
            records.iter_mut().for_each(|record| record.id = None);
        }
        Some(Mutant::IgnoresLatePriorities) if plan.kind != ScanKind::Rest => {
            records.iter_mut().for_each(|it| it.attributes.priority = 0);
        }
        Some(Mutant::DropsScheduled) => {
            let next = event.queues.describe(event.group)?.next;
            records.retain(|record| record.offset >= next);
        }
        _ => {}
    }
    event
        .queues
        .scan(event.now, event.group, &plan, &records, event.effects)
        .map(drop)
}

fn inspect(queue: Queue, offset: Offset, message: Message) -> ScannedRecord {
    ScannedRecord {
        offset,
        attributes: Attributes {
            key: KeyHash::new(message.key + 1).filter(|_| queue == Queue::Ordered),
            priority: message.priority,
            expires_at: None,
        },
        deliver_at: message.deliver_at,
        id: message.id.map(|first| MessageId {
            hash: u128::from(first.get()).to_le_bytes(),
            timestamp: message.timestamp,
        }),
        moved: None,
    }
}

fn acquire(
    event: &mut Context<'_>,
    member: &MemberId,
    max_records: u32,
    lock: Duration,
    end: Offset,
) -> Result<Vec<Receipt>, QueueError> {
    let (now, group) = (event.now, event.group);
    let mut request = Acquire {
        member,
        max_records,
        mode: AcquireMode::Strict,
        // The separation of failed messages would reorder the others.
        retries: match event.queue {
            Queue::Urgent => Retries::Together,
            _ => Retries::Separated,
        },
        lock_duration: Some(lock),
        read: &[],
    };
    let wanted = event
        .queues
        .deliverable(now, group, &request, end, event.effects)?;
    let read = wanted.into_iter().flatten().map(|range| ReadRange {
        range,
        batches: vec![range],
    });
    let read: Vec<_> = read.collect();
    request.read = &read;
    let mut receipts = Vec::new();
    for run in event.queues.acquire(now, group, &request, event.effects)? {
        for offset in run.range.offsets() {
            let failures = run.failures;
            event.record(
                offset,
                run.deliveries,
                EventKind::Delivered { failures, lock },
            );
            receipts.push((offset, run.deliveries));
        }
    }
    if event.queue == Queue::Urgent {
        let first = receipts.iter().filter(|it| it.1 == 1).map(|it| it.0);
        let checked = check_priorities((event.queues, now, group), event.history, first);
        event.invariants.note(checked);
    }
    Ok(receipts)
}
