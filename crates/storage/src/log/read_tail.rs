//! Reads that need no disk. Each returns `None` if its data is not in memory.

use quipu_model::{LogId, Offset, RaftIndex};

use super::{
    PartitionLog, ReadError,
    read::LogView,
    types::{EntryInfo, EntryKind, LogEntry, Payload, ReadBatches},
};

impl PartitionLog {
    /// Like [`Self::read`], but returns `None` instead of blocking.
    ///
    /// # Errors
    /// Returns an error if the log does not contain the offset, or is damaged.
    pub fn try_read(
        &self,
        from: Offset,
        max_bytes: usize,
        up_to: Offset,
    ) -> Result<Option<ReadBatches>, ReadError> {
        self.check_undamaged()?;
        Ok(match self.segment_of(from, up_to)? {
            Some(segment) => {
                segment.readers.consumers.renew(segment.len());
                segment.tail.read(from, max_bytes, up_to)
            }
            None => Some(ReadBatches::empty(from)),
        })
    }

    /// Returns whether [`Self::try_read`] would have a result at the moment.
    pub fn is_cached(&self, from: Offset) -> bool {
        let core = &self.inner.lock().core;
        let segment = core.segment_at(from).filter(|_| from < core.end_offset);
        !core.is_evicted(from) && segment.is_none_or(|it| it.tail.reaches_back_to(from))
    }

    /// Like [`Self::entries`], but ends before the first batch that is not in memory. Returns
    /// `None` if that leaves no entry.
    ///
    /// # Errors
    /// Returns an error if the log is damaged.
    pub fn try_entries(
        &self,
        first: RaftIndex,
        end: RaftIndex,
        max_bytes: usize,
    ) -> Result<Option<Vec<LogEntry>>, ReadError> {
        let (entries, is_complete) = self.entries_in_memory(first, end, max_bytes)?;
        Ok((is_complete || !entries.is_empty()).then_some(entries))
    }

    /// Like [`Self::entry_infos`], but returns `None` instead of blocking.
    ///
    /// # Errors
    /// Returns an error if the log is damaged.
    pub fn try_entry_infos(
        &self,
        first: RaftIndex,
        end: RaftIndex,
    ) -> Result<Option<Vec<EntryInfo>>, ReadError> {
        {
            let recent = &self.inner.lock().recent_entries;
            if let Some(front) = recent.front()
                && front.id.index <= first
            {
                let skip = (first.get() - front.id.index.get()) as usize;
                let take = end.get().saturating_sub(first.get()) as usize;
                return Ok(Some(recent.iter().skip(skip).take(take).cloned().collect()));
            }
        }
        let (entries, is_complete) = self.entries_in_memory(first, end, usize::MAX)?;
        Ok(is_complete.then(|| entries.into_iter().map(info_of).collect()))
    }

    /// Also returns whether no batch was missing.
    fn entries_in_memory(
        &self,
        first: RaftIndex,
        end: RaftIndex,
        max_bytes: usize,
    ) -> Result<(Vec<LogEntry>, bool), ReadError> {
        self.check_undamaged()?;
        let (view, end) = {
            let inner = self.inner.lock();
            let view = LogView::new(&inner, first..end);
            (view, end.min(inner.core.next_index()))
        };
        let (mut entries, mut left) = (Vec::new(), max_bytes);
        let mut index = first.max(view.first_index());
        while index < end
            && let Some(term) = view.term_of(index)
        {
            let payload = match view.raft.control(index) {
                Some(control) => Payload::Control(control.clone()),
                None if left == 0 => break,
                None => {
                    let segment = view
                        .segment_of(index)
                        .inspect(|it| it.readers.followers.renew(it.len()));
                    let Some(batch) = segment.and_then(|it| it.tail.batch_at(index)) else {
                        return Ok((entries, false));
                    };
                    left = left.saturating_sub(batch.bytes().len());
                    Payload::Stamped(batch)
                }
            };
            let id = LogId { term, index };
            entries.push(LogEntry { id, payload });
            index = index.next();
        }
        Ok((entries, true))
    }
}

fn info_of(LogEntry { id, payload }: LogEntry) -> EntryInfo {
    let kind = match payload {
        Payload::Control(control) => EntryKind::Control(control),
        Payload::Batch(batch) | Payload::Stamped(batch) => EntryKind::Batch {
            base: batch.header().base_offset,
            next: batch.header().next_offset(),
        },
    };
    EntryInfo { id, kind }
}
