//! Finds the batches of a key: with the index where it reaches, and with a scan elsewhere.

use std::{io, ops::Range, sync::Arc};

use quipu_model::{Offset, batch::split_batches};

use super::{
    hit::{Hit, HitBatch},
    stretch::Stretch,
};
use crate::log::{
    PartitionLog, ReadError,
    key_index::{
        entry::{RECORD_COST_BYTES, hash_of},
        query::{Direction, EvictedBlock, KeySearch, Reach, offsets_of, overlap},
        run::Run,
    },
    segment::{Segment, SegmentError},
};

/// The work after which a search leaves an async thread, and after which it returns.
const MAX_WORK_IN_MEMORY_BYTES: usize = 256 << 10;
const MAX_WORK_BYTES: usize = 8 << 20;
/// The work that a step counts beside its batches.
const STEP_BYTES: usize = 4 << 10;
const SCANNED_PIECE_BYTES: usize = 192 << 10;
/// After so many visits of a run, the upkeep checks whether they have paid for a merge.
const VISITS_PER_CHECK: u64 = 256;

impl Reach {
    fn allows(self, search: &KeySearch) -> bool {
        let max_work_bytes = match self {
            Self::Memory => MAX_WORK_IN_MEMORY_BYTES,
            Self::Disk => MAX_WORK_BYTES,
        };
        search.can_continue() && search.evicted.is_none() && search.work_bytes < max_work_bytes
    }
}

/// The next offsets of a search, and how to search them.
struct Step {
    offsets: Range<Offset>,
    method: Method,
}

enum Method {
    Hits(Vec<Hit>),
    Run(Arc<Run>),
    Scan(Option<Arc<Segment>>),
    Download,
}

impl PartitionLog {
    /// Continues a search by key as far as it need not wait for the disk.
    ///
    /// # Errors
    /// Returns an error if the log is damaged, if the offsets end after the log, or if the first
    /// offset to search is deleted.
    pub fn try_search_key(&self, search: &mut KeySearch) -> Result<(), ReadError> {
        self.advance_search(search, Reach::Memory)
    }

    /// Continues a search by key for a bounded time, or until it needs the bucket. Blocks.
    ///
    /// # Errors
    /// Returns the errors of [`Self::try_search_key`], and an error if the disk cannot be read.
    pub fn search_key(&self, search: &mut KeySearch) -> Result<(), ReadError> {
        self.advance_search(search, Reach::Disk)
    }

    /// Continues a search in the block that has [`KeySearch::evicted_offset`]. Blocks.
    ///
    /// # Errors
    /// Returns an error if a batch is invalid.
    pub fn search_key_in_block(
        &self,
        search: &mut KeySearch,
        block: &EvictedBlock,
    ) -> Result<(), ReadError> {
        let Some(evicted) = search.evicted.take() else {
            return Ok(());
        };
        let batches: Result<Vec<_>, _> = split_batches(block.bytes.clone()).collect();
        let mut batches = batches.map_err(|error| ReadError::Io {
            path: self.key.to_string().into(),
            error: io::Error::other(error),
        })?;
        self.index_evicted(search.edge(), &block.offsets, &batches);
        let offsets = overlap(&evicted, &block.offsets);
        batches.retain(|it| !overlap(&offsets_of(it), &offsets).is_empty() && search.may_match(it));
        search.add_all(offsets, batches);
        Ok(())
    }

    fn advance_search(&self, search: &mut KeySearch, reach: Reach) -> Result<(), ReadError> {
        self.check_undamaged()?;
        let hash = hash_of(&search.query.key);
        while reach.allows(search)
            && let Some(Step { offsets, method }) = self.next_step(search, hash)?
        {
            let before = search.query.offsets.clone();
            search.work_bytes += STEP_BYTES;
            match method {
                Method::Hits(hits) => self.read_hits(search, offsets, &hits, reach)?,
                Method::Run(run) => self.search_run(search, hash, offsets, &run, reach)?,
                Method::Scan(None) => search.pass(offsets),
                Method::Scan(Some(segment)) => self
                    .scan(search, offsets, &segment, reach)
                    .map_err(|error| self.read_error(&segment, error))?,
                Method::Download => search.evicted = Some(offsets),
            }
            if reach == Reach::Memory && search.query.offsets == before {
                break;
            }
        }
        Ok(())
    }

    /// Returns `None` if the search has come to deleted offsets, so that the next one fails.
    fn next_step(&self, search: &mut KeySearch, hash: u32) -> Result<Option<Step>, ReadError> {
        let core = &mut self.inner.lock().core;
        core.close_outdated_keys();
        let (edge, retained) = (search.edge(), core.log_start()..core.end_offset);
        let refuse = |offset| Err(self.out_of_range(offset, retained.start, retained.end));
        if search.query.offsets.end > retained.end {
            return refuse(search.query.offsets.end);
        }
        if edge < retained.start {
            search.is_stopped = true;
            return if search.has_moved() {
                Ok(None)
            } else {
                refuse(edge)
            };
        }
        search.floor = retained.start;
        let mut offsets = overlap(&search.query.offsets, &retained);
        if let Some(index) = &core.keys {
            let table = &index.table;
            let in_table = overlap(&table.offsets, &(index.adopted_end..retained.end));
            if in_table.contains(&edge) {
                let offsets = overlap(&offsets, &in_table);
                let found = table.find(hash, &offsets, search.query.direction, search.max_hits());
                let method = Method::Hits(Hit::all(core, &found, None));
                return Ok(Some(Step { offsets, method }));
            }
            match edge < in_table.start {
                true => offsets.end = offsets.end.min(in_table.start),
                false => offsets.start = offsets.start.max(in_table.end),
            }
            match index.parts.at(edge) {
                Ok(part) => {
                    offsets = overlap(&offsets, &part.offsets);
                    if !part.run.is_damaged() {
                        let method = Method::Run(Arc::clone(&part.run));
                        return Ok(Some(Step { offsets, method }));
                    }
                }
                Err(gap) => offsets = overlap(&offsets, &gap),
            }
        }
        if core.config.has_key_index {
            self.context.indexing.request(self.key);
        }
        if edge < core.local_start() {
            offsets.end = offsets.end.min(core.local_start());
            let method = Method::Download;
            return Ok(Some(Step { offsets, method }));
        }
        let stretch = Stretch::at(core, edge);
        offsets.start = offsets.start.max(core.local_start());
        Ok(Some(Step {
            offsets: overlap(&offsets, &stretch.offsets),
            method: Method::Scan(stretch.segment),
        }))
    }

    /// Without a result, the run needs the disk, or the next step finds that it is damaged or that
    /// the log has changed.
    fn search_run(
        &self,
        search: &mut KeySearch,
        hash: u32,
        offsets: Range<Offset>,
        run: &Arc<Run>,
        reach: Reach,
    ) -> Result<(), ReadError> {
        let (direction, limit) = (search.query.direction, search.max_hits());
        let found = match run.find(hash, &offsets, direction, limit, reach) {
            Ok(found) => found,
            Err(_) if run.is_damaged() || reach == Reach::Memory => return Ok(()),
            Err(error) => {
                let path = run.path.clone();
                return Err(ReadError::Io { path, error });
            }
        };
        if run.count_visit().is_multiple_of(VISITS_PER_CHECK) {
            self.context.indexing.request(self.key);
        }
        let hits = {
            let core = &self.inner.lock().core;
            let is_used = core.keys.as_ref().is_some_and(|it| it.parts.uses(run));
            if !is_used || offsets.start < core.log_start() {
                return Ok(());
            }
            Hit::all(core, &found, Some(run))
        };
        self.read_hits(search, offsets, &hits, reach)
    }

    fn read_hits(
        &self,
        search: &mut KeySearch,
        offsets: Range<Offset>,
        hits: &[Hit],
        reach: Reach,
    ) -> Result<(), ReadError> {
        for hit in hits {
            let offset = hit.entry.offset;
            // The batch of an earlier hit can have this record too.
            if !search.query.offsets.contains(&offset) {
                continue;
            }
            search.skip_to(offset);
            let Some(segment) = &hit.segment else {
                search.evicted = Some(offset..offset.plus(1));
                return Ok(());
            };
            let found = match hit.read(segment, reach) {
                Some(found) => Some(found),
                None if reach == Reach::Memory => return Ok(()),
                None => self
                    .read_checked(offset, segment)
                    .map_err(|error| self.read_error(segment, error))?,
            };
            segment.readers.consumers.renew(segment.len());
            let bytes = found.as_ref().map_or(0, |it| it.batch.bytes().len());
            search.work_bytes += bytes.max(RECORD_COST_BYTES);
            match found {
                Some(HitBatch { batch, offsets }) => search.add_for(offsets, batch),
                None => search.pass(offset..offset.plus(1)),
            }
            if !reach.allows(search) {
                return Ok(());
            }
        }
        if hits.len() < search.max_hits() {
            search.pass(offsets);
        }
        Ok(())
    }

    /// Reads the batch with an offset like any other read, which reports damage. Returns `None` if
    /// compaction has removed it. Blocks.
    fn read_checked(
        &self,
        offset: Offset,
        segment: &Segment,
    ) -> Result<Option<HitBatch>, SegmentError> {
        let mut found = None;
        self.prepare_index(segment);
        segment.visit_batches(offset..offset.plus(1), |batch, _| {
            found = Some(batch.into());
            false
        })?;
        Ok(found)
    }

    /// Scans the batches in memory, or else one piece of the file.
    fn scan(
        &self,
        search: &mut KeySearch,
        mut offsets: Range<Offset>,
        segment: &Segment,
        reach: Reach,
    ) -> Result<(), SegmentError> {
        segment.readers.consumers.renew(segment.len());
        let edge = search.edge();
        while reach.allows(search)
            && offsets.contains(&search.edge())
            && let Some(found) = segment.tail.batch_with(search.edge())
        {
            search.work_bytes += found.batch.bytes().len();
            match search.may_match(&found.batch) {
                true => search.add(found.batch),
                false => search.pass(offsets_of(&found.batch)),
            }
        }
        if reach == Reach::Memory || !reach.allows(search) || search.edge() != edge {
            return Ok(());
        }
        self.prepare_index(segment);
        let is_forward = search.query.direction == Direction::Forward;
        if !is_forward {
            let last = segment.search_from(|it| it.offset <= edge)?.position;
            let first =
                segment.search_from(|it| it.position.plus(SCANNED_PIECE_BYTES as u64) <= last)?;
            offsets.start = offsets.start.max(first.offset);
        }
        let (mut batches, mut bytes) = (Vec::new(), 0);
        offsets.end = segment.visit_batches(offsets.clone(), |batch, _| {
            bytes += batch.bytes().len();
            batches.extend(Some(batch).filter(|it| search.may_match(it)));
            !is_forward || bytes < SCANNED_PIECE_BYTES
        })?;
        search.work_bytes += bytes;
        search.add_all(offsets, batches);
        Ok(())
    }
}
