//! The compaction of a partition, in steps.

use std::{collections::VecDeque, io, sync::Arc, time::Duration};

use quipu_model::{Decision, Offset, RecordBatch};

use super::{
    filter::{BatchFilter, FilteredBatch, batch_io_error},
    markers::NeededMarkers,
    offset_map::OffsetMap,
    plan::CompactionPlan,
    progress::ProgressFile,
    reader::SegmentReader,
    turn::RewriteTurn,
    writer::SegmentWriter,
};
use crate::{
    PartitionDamage, ReadError, StorageFailure,
    io::is_disk_full,
    log::{
        PartitionLog, ProducerTable, marker_index::MAX_INDEXED_MARKERS,
        producer_snapshots::load_producer_snapshot, producers::needs_marker,
        recollection::RemovedTombstone, segment::Segment, state::CompactionInfo,
        transactions::MarkerLookup,
    },
};

/// A short `max.compaction.lag.ms` also hurries the removed records out of the write-ahead log.
/// That rewrites the files of all partitions, so it has a limit.
const MIN_ERASURE_TIME: Duration = Duration::from_secs(60);

/// The reason why a pass ended early. Segments that it has replaced stay replaced, and the next
/// pass continues after them.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CompactionError {
    /// The log was replaced or removed during the pass, or a copy has begun.
    #[error("the log changed during the compaction")]
    Changed,
    #[error("no room to write a compacted segment: {0}")]
    DiskFull(io::Error),
    #[error("a segment could not be read: {0}")]
    Unreadable(io::Error),
    #[error(transparent)]
    Damaged(#[from] Arc<PartitionDamage>),
    #[error(transparent)]
    Failed(#[from] StorageFailure),
}

impl From<ReadError> for CompactionError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Damaged(damage) => damage.into(),
            ReadError::Io { error, .. } => Self::Unreadable(error),
            ReadError::OutOfRange { .. } | ReadError::Evicted { .. } | ReadError::Bucket { .. } => {
                Self::Changed
            }
        }
    }
}

/// The result of a step.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Progress {
    pub(crate) read_bytes: u64,
    pub(crate) written_bytes: u64,
    pub(crate) is_done: bool,
}

/// Segments that are merged into one.
struct MergeGroup {
    /// Only the group holds them, so that their space is free once they are replaced.
    members: Vec<Arc<Segment>>,
    /// The index of the member that is read.
    at: usize,
    reader: SegmentReader,
    /// The writer of the new segment. For a single segment, it is created when the first record is
    /// removed, because a segment that loses no record is kept.
    writer: Option<SegmentWriter>,
    tombstones: u64,
    removed: Option<RemovedTombstone>,
    /// The transaction markers that must remain. The pass creates this value only at the first
    /// transactional batch, because creating it reads a file.
    markers: Option<NeededMarkers>,
}

enum Phase {
    /// Records the keys of a segment, which is identified by its index in the plan.
    Mapping(usize, SegmentReader),
    /// Compacts the first of these groups.
    Cleaning(VecDeque<MergeGroup>),
}

/// A running compaction. It holds no lock between steps.
pub(crate) struct CompactionPass {
    log: Arc<PartitionLog>,
    _turn: RewriteTurn,
    plan: CompactionPlan,
    offset_map: OffsetMap,
    /// The map contains the keys of the records below this offset.
    offset_map_end: Offset,
    /// The producer state at the end of the plan, if it is known.
    producers: Option<ProducerTable>,
    progress: ProgressFile,
    phase: Phase,
}

impl CompactionPass {
    /// Starts a pass. `memory_bytes` limits the size of the key table. In addition, a pass needs
    /// several buffers of 256 KiB, or the uncompressed size of its largest batch.
    pub(crate) fn begin(turn: RewriteTurn, mut plan: CompactionPlan, memory_bytes: usize) -> Self {
        let log = Arc::clone(turn.log());
        let (disk, dir) = (&*log.context.disk, log.inner.lock().core.dir.clone());
        let mut end = plan
            .segments
            .last()
            .map_or(plan.first_dirty_offset, |last| last.next_offset());
        let (progress, remainder) =
            ProgressFile::open(disk, &dir, plan.first_dirty_offset, &plan.segments);
        if let Some(remainder) = remainder {
            // A key replaces only earlier records, so those of finished segments are not needed.
            plan.segments.drain(..remainder.finished_segments);
            end = end.min(remainder.keys_end);
        }
        let first_dirty = plan
            .segments
            .partition_point(|segment| segment.next_offset() <= plan.first_dirty_offset);
        let begin = plan
            .segments
            .get(first_dirty)
            .map_or(end, |segment| segment.base.max(plan.first_dirty_offset))
            .min(end);
        let known = plan
            .segments
            .last()
            .and_then(|last| load_producer_snapshot(disk, last));
        Self {
            offset_map: OffsetMap::new(begin, end.since(begin), memory_bytes),
            offset_map_end: end,
            producers: known,
            progress,
            phase: Phase::Mapping(first_dirty, SegmentReader::default()),
            log,
            _turn: turn,
            plan,
        }
    }

    /// Returns the log that is compacted.
    pub(crate) fn log(&self) -> &Arc<PartitionLog> {
        &self.log
    }

    /// Processes about 32 KiB of batches, or one larger batch.
    ///
    /// # Errors
    /// Returns an error if the pass has ended early. Its unfinished files are removed.
    pub(crate) fn step(&mut self) -> Result<Progress, CompactionError> {
        let log = Arc::clone(&self.log);
        let _no_removal = log.compacting.lock();
        let first_base = {
            let inner = log.inner.lock();
            // The directory is gone, or belongs to a later replica of the partition.
            if inner.removed {
                return Err(CompactionError::Changed);
            }
            let first = inner.core.segments().next();
            first.map_or(inner.core.end_offset, |segment| segment.base)
        };
        self.log.check_undamaged()?;
        self.skip_segments_below(first_base);
        let stepped = match &self.phase {
            _ if log.is_compaction_held() => Err(CompactionError::Changed),
            Phase::Mapping(..) => self.map(),
            Phase::Cleaning(_) => self.clean(),
        };
        if stepped.is_err() {
            self.discard();
        }
        stepped
    }

    /// Forgets the segments that retention has deleted. Their keys can replace only records that
    /// are gone too, so the rest of the pass stays valid.
    fn skip_segments_below(&mut self, base: Offset) {
        let gone = |segments: &[Arc<Segment>]| segments.partition_point(|it| it.base < base);
        if let Phase::Mapping(at, reader) = &mut self.phase {
            let gone = gone(&self.plan.segments);
            self.plan.segments.drain(..gone);
            if gone > *at {
                *reader = SegmentReader::default();
            }
            *at = at.saturating_sub(gone);
        }
        while let Phase::Cleaning(groups) = &mut self.phase
            && let Some(mut group) = groups.pop_front_if(|it| gone(&it.members) > 0)
        {
            let members = group.members.split_off(gone(&group.members));
            if !members.is_empty() {
                groups.push_front(MergeGroup::new(members));
            }
            if let Some(writer) = group.writer {
                self.log.context.remove_files_now(&writer.files());
            }
        }
    }

    fn discard(&mut self) {
        if let Phase::Cleaning(groups) = &mut self.phase
            && let Some(writer) = groups.front_mut().and_then(|group| group.writer.take())
        {
            self.log.context.remove_files_now(&writer.files());
        }
    }

    /// Records the keys of the next chunk.
    fn map(&mut self) -> Result<Progress, CompactionError> {
        let Phase::Mapping(at, reader) = &mut self.phase else {
            return Ok(Progress::default());
        };
        let Some(segment) = self.plan.segments.get(*at) else {
            self.phase = Phase::Cleaning(self.take_groups());
            return Ok(Progress::default());
        };
        let (batches, read_bytes) = reader
            .next_chunk(segment)
            .map_err(|error| self.log.read_error(segment, error))?;
        if batches.is_empty() {
            (*at, *reader) = (*at + 1, SegmentReader::default());
        }
        let first_dirty_offset = self.plan.first_dirty_offset;
        let aborted = aborted_batches(&self.log, segment, &batches)?;
        let mut full = None;
        for batch in batches.iter().filter(|b| !b.header().is_control()) {
            let is_aborted = aborted.binary_search(&batch.header().base_offset).is_ok();
            if batch.header().next_offset() <= first_dirty_offset || is_aborted {
                continue;
            }
            let visited = batch.visit(|record| {
                if let Some(key) = record.key
                    && record.offset >= first_dirty_offset
                    && full.is_none()
                    && (record.offset >= self.offset_map_end
                        || !self.offset_map.insert(key, record.offset))
                {
                    full = Some(record.offset);
                }
            });
            visited.map_err(|error| {
                CompactionError::Unreadable(batch_io_error(&segment.path, &error))
            })?;
            if full.is_some() {
                break;
            }
        }
        if let Some(full) = full {
            self.offset_map_end = self.offset_map_end.min(full);
            self.phase = Phase::Cleaning(self.take_groups());
        }
        Ok(Progress {
            read_bytes,
            ..Progress::default()
        })
    }

    /// Returns the groups of segments to merge. A group contains as many segments as fit into one.
    ///
    /// A segment with tombstones that must still be retained is never merged. Otherwise, the
    /// retention time of the tombstones would restart whenever a small segment is merged with new
    /// data.
    fn take_groups(&mut self) -> VecDeque<MergeGroup> {
        let mut groups: VecDeque<MergeGroup> = VecDeque::new();
        let (mut bytes, mut markers) = (0, 0);
        for segment in std::mem::take(&mut self.plan.segments) {
            if segment.base >= self.offset_map_end {
                break;
            }
            let status = self.status(&segment);
            segment.load_markers(&*self.log.context.disk);
            let fits = status != SegmentStatus::KeepsTombstones
                && markers + segment.indexed_markers() <= MAX_INDEXED_MARKERS
                && bytes + segment.len() <= self.plan.config.segment_bytes;
            match groups.back_mut() {
                Some(group) if fits && self.status(&group.members[0]) == status => {
                    bytes += segment.len();
                    markers += segment.indexed_markers();
                    group.members.push(segment);
                }
                _ => {
                    (bytes, markers) = (segment.len(), segment.indexed_markers());
                    groups.push_back(MergeGroup::new(vec![segment]));
                }
            }
        }
        if self.offset_map.is_empty() {
            // There are no new keys, so only expired tombstones can be removed.
            groups.retain(|group| {
                group.members.iter().any(|segment| {
                    self.is_expired(segment)
                        && segment
                            .compacted()
                            .is_some_and(|known| known.tombstones > 0)
                        || segment.next_offset() > self.plan.first_dirty_offset
                })
            });
        }
        groups
    }

    fn status(&self, segment: &Segment) -> SegmentStatus {
        match segment.compacted() {
            None => SegmentStatus::Uncompacted,
            Some(known) if known.tombstones == 0 || self.is_expired(segment) => {
                SegmentStatus::Compacted
            }
            Some(_) => SegmentStatus::KeepsTombstones,
        }
    }

    fn is_expired(&self, segment: &Segment) -> bool {
        segment.compacted().is_some_and(|known| {
            let age = self.plan.now.get().saturating_sub(known.at.get());
            u64::try_from(age).is_ok_and(|age| age >= self.plan.config.delete_retention_ms)
        })
    }

    /// Compacts the next chunk of the first group.
    fn clean(&mut self) -> Result<Progress, CompactionError> {
        let Phase::Cleaning(groups) = &self.phase else {
            return Ok(Progress::default());
        };
        let Some(group) = groups.front() else {
            self.log
                .set_compacted_to(self.plan.install_count, self.offset_map_end)?;
            return Ok(Progress {
                is_done: true,
                ..Progress::default()
            });
        };
        let Some(segment) = group.members.get(group.at).cloned() else {
            return self.finish_group();
        };
        if group.members.len() > 1 && group.writer.is_none() {
            self.start_writer()?;
        }
        let expired = self.is_expired(&segment);
        let Phase::Cleaning(groups) = &mut self.phase else {
            return Ok(Progress::default());
        };
        let Some(group) = groups.front_mut() else {
            return Ok(Progress::default());
        };
        let (batches, read_bytes) = group
            .reader
            .next_chunk(&segment)
            .map_err(|error| self.log.read_error(&segment, error))?;
        if batches.is_empty() {
            (group.at, group.reader) = (group.at + 1, SegmentReader::default());
        }
        if group.markers.is_none() && batches.iter().any(|b| b.header().is_transactional()) {
            let snapshots = self.log.inner.lock().core.producer_snapshots();
            let before = snapshots.before(&group.members[0]);
            group.markers = Some(NeededMarkers::new(before.as_ref()));
        }
        let filter = BatchFilter {
            offset_map: &self.offset_map,
            offset_map_end: self.offset_map_end,
            producers: self.producers.as_ref(),
            aborted: &aborted_batches(&self.log, &segment, &batches)?,
            tombstones_expired: expired,
            end: group.members[group.members.len() - 1].next_offset(),
        };
        let index_interval = self.plan.config.index_interval_bytes;
        let lost = group.take(batches, &filter, &self.log, (&segment, index_interval))?;
        if lost {
            // This is the first record to be removed. Start again with a writer, which copies
            // everything before it.
            self.start_writer()?;
            return Ok(Progress {
                read_bytes,
                ..Progress::default()
            });
        }
        let written_bytes = match &mut group.writer {
            Some(writer) => writer
                .write()
                .map_err(|error| write_failed(&self.log, error))?,
            None => 0,
        };
        Ok(Progress {
            read_bytes,
            written_bytes,
            is_done: false,
        })
    }

    /// Creates the file for the first group, and restarts the group.
    fn start_writer(&mut self) -> Result<(), CompactionError> {
        let Phase::Cleaning(groups) = &mut self.phase else {
            return Ok(());
        };
        let Some(group) = groups.front_mut() else {
            return Ok(());
        };
        let writer = SegmentWriter::create(&self.log, &group.members[0]);
        let writer = Some(writer.map_err(|error| write_failed(&self.log, error))?);
        *group = MergeGroup {
            writer,
            ..MergeGroup::new(std::mem::take(&mut group.members))
        };
        Ok(())
    }

    /// Replaces the segments of the first group with the new one.
    fn finish_group(&mut self) -> Result<Progress, CompactionError> {
        let Phase::Cleaning(groups) = &mut self.phase else {
            return Ok(Progress::default());
        };
        let Some(mut group) = groups.pop_front() else {
            return Ok(Progress::default());
        };
        let (members, is_last) = (&group.members, groups.is_empty());
        let (Some(first), Some(last)) = (members.first(), members.last()) else {
            return Ok(Progress::default());
        };
        let since = members
            .iter()
            .map(|member| member.compacted().map(|known| known.at));
        let since = since.max().flatten().unwrap_or(self.plan.now);
        let compacted = (last.next_offset() <= self.offset_map_end).then_some(CompactionInfo {
            at: since,
            tombstones: group.tombstones,
        });
        let Some(writer) = group.writer.take() else {
            if let Some(compacted) = compacted {
                self.log
                    .mark_compacted(self.plan.install_count, first, compacted)?;
            }
            return self.note_finished(first, is_last);
        };
        let (disk, files) = (&*self.log.context.disk, writer.files());
        let finished = writer
            .finish(disk, &last.path)
            .map_err(|error| write_failed(&self.log, error))
            .and_then(|segment| {
                assert_eq!(
                    segment.next_offset(),
                    last.next_offset(),
                    "a compacted segment must end at the same offset as the segments that it replaces"
                );
                segment.set_compacted(compacted);
                segment.set_scrubbed_at(self.log.context.clock.monotonic());
                self.log
                    .replace_segments(self.plan.install_count, members, Arc::clone(&segment), group.removed)
                    .map(|()| segment)
            });
        let segment = finished.inspect_err(|_| self.log.context.remove_files_now(&files))?;
        let limit = Duration::from_millis(self.plan.config.max_compaction_lag_ms);
        self.log.context.note_deletion(limit.max(MIN_ERASURE_TIME));
        // The replaced files stay until a checkpoint.
        self.log.context.share_checkpoint(Box::new(drop));
        self.note_finished(&segment, is_last)
    }

    /// A pass of one group, as most are, writes no file.
    fn note_finished(
        &mut self,
        segment: &Segment,
        is_last: bool,
    ) -> Result<Progress, CompactionError> {
        let disk = &*self.log.context.disk;
        if !is_last
            && let Err(error) = self.progress.add(disk, self.offset_map_end, segment)
            && !is_disk_full(&error)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(write_failed(&self.log, error));
        }
        Ok(Progress::default())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SegmentStatus {
    /// The segment was never compacted completely.
    Uncompacted,
    /// The segment is compacted, but has tombstones that must be retained for some time.
    KeepsTombstones,
    /// The segment is compacted. It has no tombstones, or their retention time has passed.
    Compacted,
}

impl MergeGroup {
    fn new(members: Vec<Arc<Segment>>) -> Self {
        Self {
            members,
            at: 0,
            reader: SegmentReader::default(),
            writer: None,
            markers: None,
            tombstones: 0,
            removed: None,
        }
    }

    /// Filters batches of a segment and passes the remaining ones to the writer. Returns `true` if
    /// records must be removed but there is no writer yet.
    fn take(
        &mut self,
        batches: Vec<RecordBatch>,
        filter: &BatchFilter<'_>,
        log: &PartitionLog,
        (segment, index_interval): (&Segment, u32),
    ) -> Result<bool, CompactionError> {
        for batch in batches {
            let applied = filter.apply(batch, self.markers.as_mut(), &mut self.removed);
            let (filtered, tombstones) = applied.map_err(|error| {
                CompactionError::Unreadable(batch_io_error(&segment.path, &error))
            })?;
            self.tombstones += tombstones;
            let staying = match (filtered, &mut self.writer) {
                (FilteredBatch::Unchanged(batch), Some(writer))
                | (FilteredBatch::Shrunk(batch), Some(writer)) => Some((writer, batch)),
                (FilteredBatch::Unchanged(_) | FilteredBatch::AlreadyEmpty, None)
                | (FilteredBatch::AlreadyEmpty | FilteredBatch::Removed, Some(_)) => None,
                (FilteredBatch::Shrunk(_) | FilteredBatch::Removed, None) => return Ok(true),
            };
            if let Some((writer, batch)) = staying {
                writer
                    .push(&batch, index_interval)
                    .map_err(|error| write_failed(log, error))?;
            }
        }
        Ok(false)
    }
}

/// Returns the base offsets of the aborted batches in `batches`. `batches` must be consecutive
/// batches of `segment`.
fn aborted_batches(
    log: &PartitionLog,
    segment: &Arc<Segment>,
    batches: &[RecordBatch],
) -> Result<Vec<Offset>, CompactionError> {
    let headers = batches.iter().map(RecordBatch::header);
    let mut headers = headers.filter(|header| needs_marker(header)).peekable();
    let mut aborted = Vec::new();
    if headers.peek().is_some() {
        let mut markers = MarkerLookup::new(log, segment).ok_or(CompactionError::Changed)?;
        for header in headers {
            // The plan contains only segments below the last stable offset, so each of these
            // batches had a marker. A missing marker means that the log has changed.
            let marker = markers.find(header)?.ok_or(CompactionError::Changed)?;
            if marker.decision == Decision::Abort {
                aborted.push(header.base_offset);
            }
        }
    }
    Ok(aborted)
}

pub(super) fn write_failed(log: &PartitionLog, error: io::Error) -> CompactionError {
    if is_disk_full(&error) {
        return CompactionError::DiskFull(error);
    }
    let dir = log.inner.lock().core.dir.clone();
    log.fail("compact", dir, error).into()
}
