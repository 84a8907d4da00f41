//! Applies the limit of an AMQP queue for the bodies of its waiting messages.
//!
//! The leader reads the records that have begun or ceased to wait since its last look. It stores
//! its sums from time to time, and the next leader continues with them.

use quipu_coordinator::{
    group::GroupId,
    queue::{OffsetRange, QueueError},
};
use quipu_metadata::{BrokerError, ByteLimit};
use quipu_model::{Offset, batch::Record};

use crate::{
    led::LedQueue,
    scale::{Log, Scale, Weighed, within, without},
};

const MAX_READ_BYTES: usize = 4 << 20;

fn body_bytes(record: &Record) -> u64 {
    record.value.as_ref().map_or(0, |it| it.len() as u64)
}

/// The records of a partition, as a group sees them.
struct Records<'a> {
    led: &'a LedQueue<'a>,
    group: &'a GroupId,
}

impl Log for Records<'_> {
    async fn weigh(&self, wanted: &[OffsetRange]) -> Result<Option<Weighed>, BrokerError> {
        let read = self.led.read(self.group, wanted, MAX_READ_BYTES).await?;
        Ok(read.ranges.last().map(|last| Weighed {
            end: last.end,
            bytes: read.records.iter().map(body_bytes).sum(),
        }))
    }
}

impl LedQueue<'_> {
    /// Applies the limit of a group to its messages before `end`, and returns the size of all that
    /// stay. That is 0 for a group without a limit.
    pub(crate) async fn limit_bytes(
        &self,
        group: &GroupId,
        end: Offset,
    ) -> Result<u64, BrokerError> {
        let Some(limit) = self.queues.group_config(group).byte_limit else {
            return Ok(0);
        };
        let mut scales = self.queue.scales.lock().await;
        let scale = scales.entry(group.clone()).or_default();
        let waiting = Box::pin(self.weigh(group, scale)).await?;
        let total = scale.bytes();
        let max = match limit {
            ByteLimit::DropBeyond(max) if total > max => max,
            _ => return Ok(total),
        };
        let log = Records { led: self, group };
        let excess = Box::pin(scale.bytes_before(end, &log))
            .await?
            .saturating_sub(max);
        let (mut dropped, mut cut) = (0, Offset::ZERO);
        let mut rest = Vec::from_iter(within(&waiting, OffsetRange::new(Offset::ZERO, end)));
        while dropped < excess && !rest.is_empty() {
            let wanted = (excess - dropped).min(MAX_READ_BYTES as u64) as usize;
            let read = self.read(group, &rest, wanted).await?;
            if read.ranges.is_empty() {
                break;
            }
            for record in &read.records {
                if dropped < excess {
                    dropped += body_bytes(record);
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
        Ok(total.saturating_sub(dropped))
    }

    /// Makes the sum that of the waiting messages, and returns their offsets.
    async fn weigh(
        &self,
        group: &GroupId,
        scale: &mut Scale,
    ) -> Result<Vec<OffsetRange>, BrokerError> {
        let (own, end) = (group.clone(), self.readable_end(group));
        let listing = self.queue.prepare(move |queues, _, _| {
            Ok::<_, QueueError>((queues.waiting_before(&own, end)?, queues.weights(&own)?))
        });
        let (waiting, stored) = listing.await??;
        let start = self.data.start_offset();
        let waiting = Vec::from_iter(within(&waiting, OffsetRange::new(start, end)));
        scale.adopt(stored, &waiting);
        let log = Records { led: self, group };
        scale.update(&waiting, start, &log).await?;
        // An older node could not load a state with weights.
        if scale.needs_storing() && self.queues.use_redrive_level().await.is_ok() {
            let (own, weights) = (group.clone(), scale.store());
            let storing = self.queue.prepare(move |queues, now, effects| {
                queues.set_weights(now, &own, &weights, effects)
            });
            storing.await??;
        }
        Ok(waiting)
    }
}
