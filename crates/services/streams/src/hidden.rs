//! Counts the entries of a log in which markers, aborted records or compaction leave offsets empty.

use quipu_metadata::{BrokerError, Reason};
use quipu_model::{Isolation, Offset, TopicName, batch::split_batches};
use quipu_node::{LogEnds, read_visible};

use crate::{
    cursor::Cursor,
    extent::{Extent, Hidden},
    led::Led,
    ledger::Kept,
};

const READ_BYTES: usize = 1 << 20;
/// The largest log that each request for its length may read.
const MAX_COUNTED_BYTES: u64 = 16 << 20;

/// The reason to read the entries for their number.
#[derive(Clone, Copy)]
enum Counting {
    CompactedLength,
    CompactedTrim,
    Transactions,
}

impl Counting {
    fn refusal(self, name: &TopicName) -> BrokerError {
        let cause = match self {
            Self::CompactedLength | Self::CompactedTrim => "is compacted",
            Self::Transactions => "has transactions",
        };
        let advice = match self {
            Self::CompactedLength => "read them with XRANGE",
            Self::CompactedTrim => "trim with MINID",
            Self::Transactions => "read them with XRANGE, or set redis.stream.enable=true",
        };
        let mebibytes = MAX_COUNTED_BYTES >> 20;
        let message = format!(
            "topic {name} {cause} and exceeds {mebibytes} MiB, so its entries cannot be counted: {advice}; `quipu topic describe {name}` shows its offsets"
        );
        BrokerError::new(Reason::InvalidRequest, message)
    }
}

impl Led {
    /// Returns the part of the stream that has its last `count` entries below `end`.
    pub(crate) async fn last_entries(&self, count: u64, end: u64) -> Result<Kept, BrokerError> {
        let extent = match self.without_hidden(end).await? {
            Some(visible) => visible,
            None if !self.is_compacted_past(self.log.start()) => return Ok(Kept::Last(count)),
            None => self.peek(|it| it.extent()).await?.as_ref().clone(),
        };
        let excess = extent.count(0, end).saturating_sub(count);
        if excess == 0 {
            return Ok(Kept::From(0));
        }
        let first = extent.after(excess);
        if count == 0 || !self.is_compacted_past(first) {
            return Ok(Kept::From(first));
        }
        let length = self
            .count_by_reading(&extent, end, Counting::CompactedTrim)
            .await?;
        let mut cursor = Cursor::default();
        for _ in count..length {
            cursor.next(&self.log, &extent, end).await?;
            tokio::task::consume_budget().await;
        }
        Ok(Kept::From(cursor.position()))
    }

    /// Returns the number of entries.
    pub(crate) async fn length(&self) -> Result<u64, BrokerError> {
        let log = self.log.clone();
        let (end, all) = self
            .answer(move |it, _, _| (log.end(), it.extent()))
            .await?;
        if self.is_compacted_past(all.start()) {
            return Box::pin(self.count_by_reading(&all, end, Counting::CompactedLength)).await;
        }
        // A stream also needs its hidden offsets for each trim, so it keeps them.
        if !self.topic.enables_stream() && self.log.partition.last_marker().is_some() {
            return Box::pin(self.count_by_reading(&all, end, Counting::Transactions)).await;
        }
        let visible = Box::pin(self.without_hidden(end)).await?;
        Ok(visible.as_ref().unwrap_or(&all).count(0, end))
    }

    fn is_compacted_past(&self, offset: u64) -> bool {
        self.log.partition.is_compacted_past(Offset::new(offset))
    }

    async fn count_by_reading(
        &self,
        extent: &Extent,
        end: u64,
        counting: Counting,
    ) -> Result<u64, BrokerError> {
        let partition = &self.log.partition;
        let remote_bytes = partition.tiers().remote.data_bytes();
        if partition.size_bytes().max(remote_bytes) > MAX_COUNTED_BYTES {
            return Err(counting.refusal(&self.topic.name));
        }
        let (mut cursor, mut count) = (Cursor::default(), 0);
        while cursor.next(&self.log, extent, end).await?.is_some() {
            count += 1;
            tokio::task::consume_budget().await;
        }
        Ok(count)
    }

    /// Returns the offsets of the entries below `end`, or `None` if the log hides none.
    async fn without_hidden(&self, end: u64) -> Result<Option<Extent>, BrokerError> {
        let mut hidden = self.state.hidden.lock().await;
        hidden.visible.trim(self.log.start());
        let Some(last_marker) = self.log.partition.last_marker() else {
            return Ok(None);
        };
        self.find_hidden(&mut hidden, end.min(last_marker.get() + 1))
            .await?;
        let mut extent = self.peek(|it| it.extent()).await?.as_ref().clone();
        extent.trim(hidden.visible.start());
        hidden.visible.gaps().for_each(|it| extent.delete(it));
        Ok(Some(extent))
    }

    async fn find_hidden(&self, hidden: &mut Hidden, end: u64) -> Result<(), BrokerError> {
        loop {
            let mut next = hidden.end.max(self.log.start());
            if next >= end {
                return Ok(());
            }
            let (partition, from) = (&self.log.partition, Offset::new(next));
            let ends = LogEnds::of(partition);
            let visible =
                read_visible(partition, from, READ_BYTES, Isolation::ReadCommitted, ends).await?;
            let visible_end = visible.next_offset.get();
            if visible_end <= next {
                return Ok(());
            }
            let mut skip_to = |from: u64, to: u64| {
                if from < to {
                    hidden.visible.delete(from..to);
                }
            };
            for batch in split_batches(visible.bytes) {
                let header = *batch?.header();
                skip_to(next, header.base_offset.get());
                next = header.next_offset().get();
            }
            skip_to(next, visible_end);
            hidden.end = visible_end;
            tokio::task::consume_budget().await;
        }
    }
}
