//! Reads the entries of a stream.

use std::{collections::VecDeque, ops::Range};

use bytes::Bytes;
use quipu_metadata::{BrokerError, Reason};
use quipu_model::{
    Holder, Isolation, Offset, RecordBatch,
    batch::{BatchHeader, Record, RecordPieces},
};
use quipu_node::{LogEnds, read_visible};
use quipu_proto::{internal::v1::EntryId, peer::v1::StreamEntry};

use crate::{
    extent::Extent,
    fields::fields_of,
    id::{IdExt, id_at},
    log::{Log, time_of},
    page::{Room, page_bytes},
};

const READ_BYTES: usize = 64 << 10;
/// A group keeps its cursor, and so this much of a compressed batch.
const PIECE_BYTES: usize = 1 << 20;
/// The maximum number of offsets that one step of a reversed read covers.
const REVERSE_STEP: u64 = 1024;

/// A position in a log, with the rest of its last read.
#[derive(Debug, Default)]
pub(crate) struct Cursor {
    position: u64,
    /// The rest of the current batch, with its time.
    records: Option<(RecordPieces, u64)>,
    batches: Bytes,
    /// The offset after `batches`.
    read_end: u64,
}

impl Cursor {
    pub(crate) fn position(&self) -> u64 {
        self.position
    }

    pub(crate) fn seek(&mut self, offset: u64) {
        if !(self.position..self.read_end).contains(&offset) {
            (self.records, self.batches, self.read_end) = (None, Bytes::new(), offset);
        }
        self.position = offset;
    }

    /// Returns the next entry below `end`.
    pub(crate) async fn next(
        &mut self,
        log: &Log,
        extent: &Extent,
        end: u64,
    ) -> Result<Option<StreamEntry>, BrokerError> {
        loop {
            self.seek(extent.first_from(self.position));
            if self.position >= end {
                return Ok(None);
            }
            let buffered = self.buffered(log).await;
            match buffered.inspect_err(|_| *self = Self::default())? {
                Some((ms, record)) if record.offset.get() < end => {
                    let offset = record.offset.get();
                    self.position = offset + 1;
                    if extent.contains(offset) {
                        let (id, fields) = (Some(id_at(ms, offset)), fields_of(record));
                        return Ok(Some(StreamEntry { id, fields }));
                    }
                }
                Some(_) => (self.position, self.read_end) = (end, end),
                None if self.position < self.read_end => self.position = self.read_end,
                None => self.read(log).await?,
            }
        }
    }

    async fn buffered(&mut self, log: &Log) -> Result<Option<(u64, Record)>, BrokerError> {
        loop {
            if let Some((records, ms)) = &mut self.records {
                records.skip_to(Offset::new(self.position));
                log.decompression.load(&Holder::Streams, records).await?;
                if let Some(record) = records.next() {
                    return Ok(Some((*ms, record?)));
                }
                self.records = None;
            }
            if self.batches.is_empty() {
                return Ok(None);
            }
            let header = BatchHeader::parse(&self.batches)?;
            let bytes = self
                .batches
                .split_to(header.total_len().min(self.batches.len()));
            if header.next_offset().get() > self.position {
                let records = RecordBatch::from_bytes(bytes)?.into_pieces(PIECE_BYTES);
                self.records = Some((records, time_of(&header)));
            }
        }
    }

    async fn read(&mut self, log: &Log) -> Result<(), BrokerError> {
        let (from, ends) = (Offset::new(self.position), LogEnds::of(&log.partition));
        match read_visible(
            &log.partition,
            from,
            READ_BYTES,
            Isolation::ReadCommitted,
            ends,
        )
        .await
        {
            Ok(read) if read.next_offset <= from => {
                let message = format!("offset {from} of the stream is not readable: retry shortly");
                return Err(BrokerError::new(Reason::NotLeader, message));
            }
            Ok(visible) => {
                (self.batches, self.read_end) = (visible.bytes, visible.next_offset.get());
                // A group keeps its cursor. The kernel can drop a mapped page meanwhile, and would
                // read it again on this thread and without a check.
                if !log.partition.is_cached(from) {
                    self.batches = Bytes::copy_from_slice(&self.batches);
                }
            }
            // A trim has removed the records meanwhile.
            Err(_) if self.position < log.start() => self.seek(log.start()),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Returns the entries up to `end` that fit into a page, except those up to `skipped`.
    pub(crate) async fn page(
        &mut self,
        (log, extent): (&Log, &Extent),
        end: u64,
        room: &mut Room,
        skipped: Option<EntryId>,
    ) -> Result<Vec<StreamEntry>, BrokerError> {
        if let Some(id) = skipped {
            self.seek(log.offset_after(id, end).await?.max(self.position));
        }
        let mut entries = Vec::new();
        while !room.is_full()
            && let Some(entry) = self.next(log, extent, end).await?
        {
            room.take(page_bytes(&entry));
            entries.push(entry);
        }
        Ok(entries)
    }

    /// Returns the last entries of a range that fit into a page, the newest first.
    pub(crate) async fn reversed_page(
        &mut self,
        (log, extent): (&Log, &Extent),
        mut range: Range<u64>,
        room: &mut Room,
    ) -> Result<Vec<StreamEntry>, BrokerError> {
        let (mut entries, mut step) = (Vec::new(), room.count.min(REVERSE_STEP));
        range.start = extent.first_from(range.start);
        while !room.is_full() && !range.is_empty() {
            let end = extent.end_before(range.end);
            range.end = end.saturating_sub(step).max(range.start);
            self.seek(range.end);
            let (mut tail, mut bytes) = (VecDeque::new(), 0);
            while let Some(entry) = self.next(log, extent, end).await? {
                bytes += page_bytes(&entry);
                tail.push_front(entry);
                while let Some(oldest) = tail.pop_back_if(|it| bytes - page_bytes(it) >= room.bytes)
                {
                    bytes -= page_bytes(&oldest);
                }
            }
            for entry in tail.into_iter().take(room.count as usize) {
                room.take(page_bytes(&entry));
                entries.push(entry);
            }
            // The step had too few entries, for example because a transaction was aborted.
            step = REVERSE_STEP;
        }
        Ok(entries)
    }

    /// Returns an entry, without fields if the stream does not have it.
    pub(crate) async fn entry(
        &mut self,
        (log, extent): (&Log, &Extent),
        id: EntryId,
    ) -> Result<StreamEntry, BrokerError> {
        self.seek(id.offset());
        let found = self.next(log, extent, id.sequence.min(log.end())).await?;
        let (id, fields) = (Some(id), Vec::new());
        Ok(found
            .filter(|it| it.id == id)
            .unwrap_or(StreamEntry { id, fields }))
    }
}
