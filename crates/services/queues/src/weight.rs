//! Applies the limit of an AMQP queue for the bodies of its waiting messages.
//!
//! The state of a group has no sizes. The leader therefore keeps a sum, and reads the records that
//! have begun or ceased to wait since its last look.

use quipu_coordinator::{
    group::GroupId,
    queue::{OffsetRange, push_range},
};
use quipu_metadata::{BrokerError, ByteLimit};
use quipu_model::{Offset, batch::Record};

use crate::{led::LedQueue, partition::Weight};

const MAX_READ_BYTES: usize = 4 << 20;

fn body_bytes(record: &Record) -> u64 {
    record.value.as_ref().map_or(0, |it| it.len() as u64)
}

/// Returns the offsets of `all` that are not in `others`. All lists are in ascending order.
fn without(all: &[OffsetRange], others: &[OffsetRange]) -> Vec<OffsetRange> {
    let mut rest = Vec::new();
    for range in all {
        let later = &others[others.partition_point(|it| it.end <= range.first)..];
        let mut first = range.first;
        for other in later.iter().take_while(|it| it.first < range.end) {
            push_range(&mut rest, OffsetRange::new(first, other.first.max(first)));
            first = other.end.min(range.end);
        }
        push_range(&mut rest, OffsetRange::new(first, range.end));
    }
    rest
}

impl LedQueue<'_> {
    /// Applies the limit of a group to its messages before `end`, and returns the size of those
    /// that stay. That is 0 for a group without a limit.
    pub(crate) async fn limit_bytes(
        &self,
        group: &GroupId,
        end: Offset,
    ) -> Result<u64, BrokerError> {
        let Some(limit) = self.queues.group_config(group).byte_limit else {
            return Ok(0);
        };
        let mut weights = self.queue.weights.lock().await;
        let weight = weights.entry(group.clone()).or_default();
        Box::pin(self.weigh(group, end, weight)).await?;
        let ByteLimit::DropBeyond(max) = limit else {
            return Ok(weight.bytes);
        };
        let (mut bytes, mut cut) = (weight.bytes, Offset::ZERO);
        let mut rest = weight.offsets.clone();
        while bytes > max && !rest.is_empty() {
            let wanted = (bytes - max).min(MAX_READ_BYTES as u64) as usize;
            let read = self.read(group, &rest, wanted).await?;
            if read.ranges.is_empty() {
                break;
            }
            for record in &read.records {
                if bytes > max {
                    bytes = bytes.saturating_sub(body_bytes(record));
                    cut = record.offset.plus(1);
                }
            }
            rest = without(&rest, &read.ranges);
        }
        if cut > Offset::ZERO {
            let own = group.clone();
            let dropping = self
                .queue
                .call(move |queues, now, effects| queues.push_out_before(now, &own, cut, effects));
            dropping.await??;
        }
        Ok(bytes)
    }

    /// Makes `weight` that of the waiting messages. Each read leaves it true for its offsets, so a
    /// call that is cancelled keeps its progress.
    async fn weigh(
        &self,
        group: &GroupId,
        end: Offset,
        weight: &mut Weight,
    ) -> Result<(), BrokerError> {
        let own = group.clone();
        let listing = self
            .queue
            .prepare(move |queues, _, _| queues.waiting_before(&own, end));
        let (waiting, start) = (listing.await??, self.data.start_offset());
        let waiting = without(&waiting, &[OffsetRange::new(Offset::ZERO, start)]);
        let is_deleted = weight.offsets.first().is_some_and(|it| it.first < start);
        let gone = without(&weight.offsets, &waiting);
        let count = |ranges: &[OffsetRange]| ranges.iter().map(|it| it.len()).sum::<u64>();
        if is_deleted || 2 * count(&gone) >= count(&weight.offsets) {
            *weight = Weight::default();
        }
        loop {
            let gone = without(&weight.offsets, &waiting);
            let new = without(&waiting, &weight.offsets);
            let wanted = if gone.is_empty() { &new } else { &gone };
            if wanted.is_empty() {
                return Ok(());
            }
            let read = self.read(group, wanted, MAX_READ_BYTES).await?;
            if read.ranges.is_empty() {
                return Ok(());
            }
            let bytes: u64 = read.records.iter().map(body_bytes).sum();
            let unread = without(wanted, &read.ranges);
            if gone.is_empty() {
                weight.offsets = without(&waiting, &unread);
                weight.bytes += bytes;
            } else {
                weight.offsets = without(&weight.offsets, &without(&gone, &unread));
                weight.bytes = weight.bytes.saturating_sub(bytes);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ranges_of(bits: u64) -> Vec<OffsetRange> {
        let mut ranges = Vec::new();
        for offset in (0..7).filter(|it| bits >> it & 1 == 1) {
            push_range(&mut ranges, Offset::new(offset).into());
        }
        ranges
    }

    #[test]
    fn the_difference_of_all_small_sets_is_exact() {
        for (all, others) in (0..128).flat_map(|a| (0..128).map(move |b| (a, b))) {
            let rest = without(&ranges_of(all), &ranges_of(others));
            assert_eq!(rest, ranges_of(all & !others), "{all:b} without {others:b}");
        }
    }
}
