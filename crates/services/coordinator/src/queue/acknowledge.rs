//! The events with which members end or extend their deliveries.

use std::{num::NonZeroU64, time::Duration};

use quipu_model::{Offset, PartitionId, TopicId};

use super::{
    coordinator::{Effects, QueueCoordinator},
    error::QueueError,
    group::Group,
    range::OffsetRange,
    settlement::Settling,
};
use crate::{
    Now,
    group::{GroupId, MemberId},
};

const RELEASED: &str = "the consumer released the record";
const REJECTED: &str = "the consumer rejected the record";

/// The acknowledgement of records that a member holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Acknowledgement {
    pub range: OffsetRange,
    pub kind: AcknowledgeKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AcknowledgeKind {
    /// There is no record at these offsets.
    Gap,
    /// The records are processed.
    Accept,
    /// The delivery has failed. The records are delivered again.
    Release,
    /// The records cannot be processed. They are never delivered again.
    Reject,
    /// The member needs more time. The lock begins again.
    Renew,
}

/// How the session of a member ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionEnd {
    /// The member closed the session. The deliveries of its records did not fail.
    Closed,
    /// The connection broke. A record may have crashed the member, so its delivery has failed.
    Lost,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SettleAction {
    /// The record is processed. This also succeeds if the record is already finished, or if its
    /// lock has expired and it was not delivered again.
    Accept,
    /// The delivery has failed. Without a delay, the backoff of the group applies.
    Retry {
        delay: Option<Duration>,
        cause: String,
    },
    /// The record cannot be processed and becomes a dead letter.
    Reject { cause: String },
    /// The member did not try to process the record. This does not count as a failure.
    Requeue,
    /// The lock restarts, with this duration or that of the group.
    Extend(Option<Duration>),
}

/// A short form of a topic's id. The next topic with the same name has the same offsets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stamp(NonZeroU64);

impl Stamp {
    pub fn of(topic: TopicId) -> Self {
        let id = u128::from_be_bytes(*topic.as_bytes());
        Self(NonZeroU64::MIN | ((id >> 64) ^ id) as u64)
    }

    /// Returns `None` for 0.
    pub fn new(number: u64) -> Option<Self> {
        NonZeroU64::new(number).map(Self)
    }

    pub fn get(self) -> u64 {
        self.0.get()
    }
}

/// Identifies one delivery of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Receipt {
    pub partition: PartitionId,
    pub offset: Offset,
    /// The number of the delivery, from 1.
    pub delivery: u16,
    /// The caller checks it. `None` if a client or a node does not know stamps.
    pub stamp: Option<Stamp>,
}

/// The outcome of a delivery. A delay is at most 366 days, and a lock lasts at most 12 hours.
#[derive(Clone, Debug)]
pub struct Settlement {
    pub receipt: Receipt,
    pub action: SettleAction,
}

impl QueueCoordinator {
    /// Applies a member's acknowledgements: all of them or, after an error, none. Those for offsets
    /// before the start of the group are ignored.
    ///
    /// # Errors
    /// Returns an error if the group does not exist, the ranges are not in ascending order, or the
    /// member does not hold a record.
    pub fn acknowledge(
        &mut self,
        now: Now,
        group: &GroupId,
        member: &MemberId,
        acknowledgements: &[Acknowledgement],
        effects: &mut Effects,
    ) -> Result<(), QueueError> {
        self.settle_with(now, group, effects, |settlement| {
            let start = settlement.group.start();
            let mut end = Offset::ZERO;
            for Acknowledgement { range, kind } in acknowledgements {
                if range.is_empty() || range.first < end {
                    return Err(QueueError::InvalidRange(range.first));
                }
                end = range.end;
                let range = range.starting_at(start);
                settlement.group.check_held(range, member)?;
                match kind {
                    AcknowledgeKind::Gap => settlement.skip(range),
                    AcknowledgeKind::Accept => settlement.accept(range),
                    AcknowledgeKind::Reject => settlement.reject(range, REJECTED),
                    AcknowledgeKind::Renew => settlement.renew(range, None),
                    AcknowledgeKind::Release => settlement.retry(range, None, RELEASED),
                }
            }
            Ok(())
        })
    }

    /// Releases all records that a member holds, because its session has ended. Records that are
    /// locked only for the delay of a retry stay locked.
    pub fn end_session(
        &mut self,
        now: Now,
        group: &GroupId,
        member: &MemberId,
        end: SessionEnd,
        effects: &mut Effects,
    ) {
        // A group that does not exist has no records to release.
        let _ = self.settle_with(now, group, effects, |settlement| {
            for range in settlement.group.unsettled_by(member) {
                match end {
                    SessionEnd::Closed => settlement.requeue(range),
                    SessionEnd::Lost => {
                        settlement.take_away(range, "the connection of the consumer broke")
                    }
                }
            }
            Ok(())
        });
    }

    /// Settles single deliveries of a member. Returns one result for each, in the same order.
    ///
    /// # Errors
    /// Returns an error if the group does not exist.
    pub fn settle(
        &mut self,
        now: Now,
        group: &GroupId,
        member: &MemberId,
        requests: &[Settlement],
        effects: &mut Effects,
    ) -> Result<Vec<Result<(), QueueError>>, QueueError> {
        let mut results = vec![Ok(()); requests.len()];
        let mut sorted: Vec<_> = requests.iter().zip(&mut results).collect();
        sorted.sort_by_key(|(request, _)| request.receipt.offset);
        // A second request for a record must see the effect of the first.
        for distinct in sorted.chunk_by_mut(|a, b| a.0.receipt.offset < b.0.receipt.offset) {
            self.settle_with(now, group, effects, |settlement| {
                for (request, result) in distinct {
                    **result = settle_one(settlement, member, request);
                }
                Ok(())
            })?;
        }
        Ok(results)
    }
}

fn settle_one(
    settlement: &mut Settling<'_>,
    member: &MemberId,
    request: &Settlement,
) -> Result<(), QueueError> {
    let (group, offset) = (settlement.group, request.receipt.offset);
    let range = OffsetRange::from(offset);
    let accepts = request.action == SettleAction::Accept;
    match group.counts(offset) {
        Some(counts)
            if counts.deliveries == request.receipt.delivery && request.receipt.delivery > 0 => {}
        None if accepts
            && offset < group.next
            && !group.awaits_scan(offset)
            && group.dead.get(offset).is_none() =>
        {
            return Ok(());
        }
        _ => return Err(QueueError::NotHeld(offset)),
    }
    if !accepts || group.locks.overlapping(range).next().is_some() {
        group.check_held(range, member)?;
    } else {
        // The receipt of an earlier group with this name can have the same offset and delivery.
        let is_own = group.former_holders.was_holder(offset, member);
        if !is_own.unwrap_or(request.receipt.stamp.is_some()) {
            return Err(QueueError::NotHeld(offset));
        }
    }
    match &request.action {
        SettleAction::Accept => settlement.accept(range),
        SettleAction::Retry { delay, cause } if cause.is_empty() => {
            settlement.retry(range, *delay, RELEASED)
        }
        SettleAction::Retry { delay, cause } => settlement.retry(range, *delay, cause),
        SettleAction::Reject { cause } if cause.is_empty() => settlement.reject(range, REJECTED),
        SettleAction::Reject { cause } => settlement.reject(range, cause),
        SettleAction::Requeue => settlement.requeue(range),
        SettleAction::Extend(duration) => settlement.renew(range, *duration),
    }
    Ok(())
}

impl Group {
    /// Checks that a member holds all records of a range.
    fn check_held(&self, range: OffsetRange, member: &MemberId) -> Result<(), QueueError> {
        let holder = self.locks.holder(member);
        let mut position = range.first;
        for (run, lock) in self.locks.overlapping(range) {
            if run.first != position || Some(lock.holder) != holder {
                break;
            }
            position = run.end;
        }
        match position < range.end {
            true => Err(QueueError::NotHeld(position)),
            false => Ok(()),
        }
    }
}
