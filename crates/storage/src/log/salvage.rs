//! Gives up the damaged batches of a log that has no other replica, so that it can go on.
//!
//! A new segment gets the intact batches, and a batch without records for each damaged range. It
//! has fewer batches than Raft has entries for it, so these entries are purged. An *install* record
//! makes the change atomic.

use std::{io, ops::Range, path::PathBuf, sync::Arc};

use bytes::Bytes;
use quipu_model::{LogId, Offset, Position, RaftIndex, RecordBatch};

use super::{
    ControlKind, DamagedLog, Inner, PartitionLog, RepairError,
    check::parse_complete_batches,
    compact::SegmentWriter,
    core::ClosedSegment,
    corrupt_ranges::{CorruptRange, find_by_batches},
    install::encode_state,
    raft_metadata::RaftMetadata,
    reference::RemovedEntries,
    segment::{Segment, SegmentError},
    state::SegmentState,
};
use crate::{
    PartitionDamage,
    io::{DiskFile, OpenMode},
    wal::RecordKind,
};

const COPY_BYTES: usize = 1 << 20;

/// Batches that cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostRange {
    pub offsets: Range<Offset>,
    pub bytes: u64,
}

/// What a damaged log loses if it goes on without a repair.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SalvagePlan {
    /// The damaged segment.
    pub path: PathBuf,
    pub lost: Vec<LostRange>,
}

/// A damaged segment, and the ranges that a check of each batch has rejected.
struct Wreck {
    state: SegmentState,
    path: PathBuf,
    file: Option<Arc<dyn DiskFile>>,
    ranges: Vec<CorruptRange>,
}

impl Wreck {
    fn examine(log: &PartitionLog, state: SegmentState, raft: &RaftMetadata) -> io::Result<Self> {
        let path = state.path(&log.inner.lock().core.dir, "log");
        let file = match log.context.disk.open(&path, OpenMode::Read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            opened => Some(opened?),
        };
        // A file that was cut short keeps its first batches.
        let len = file.as_ref().map_or(Ok(0), |it| it.len())?;
        let bytes = state.bytes.min(len);
        let mut ranges = find_by_batches(file.as_deref(), &SegmentState { bytes, ..state }, raft)?;
        if let Some(last) = ranges.last_mut().filter(|it| it.positions.end == bytes) {
            last.positions.end = state.bytes;
        }
        Ok(Self {
            state,
            path,
            file,
            ranges,
        })
    }

    fn plan(&self) -> SalvagePlan {
        let lost = self.ranges.iter().map(|it| LostRange {
            offsets: it.offsets.clone(),
            bytes: it.positions.end - it.positions.start,
        });
        SalvagePlan {
            path: self.path.clone(),
            lost: lost.collect(),
        }
    }

    fn write_to(&self, writer: &mut SegmentWriter, index_interval: u32) -> io::Result<()> {
        let (mut position, mut epoch) = (0, self.state.first.term.leader_epoch());
        for range in self.ranges.iter().map(Some).chain([None]) {
            let end = range.map_or(self.state.bytes, |it| it.positions.start);
            while position < end {
                for batch in self.read_batches(position..end)? {
                    position += batch.bytes().len() as u64;
                    epoch = batch.header().leader_epoch;
                    writer.push(&batch, index_interval)?;
                }
                writer.write()?;
            }
            let Some(range) = range else { break };
            let mut next = range.offsets.start;
            while next < range.offsets.end {
                let gap = RecordBatch::gap(next, range.offsets.end).stamped(next, epoch);
                next = gap.header().next_offset();
                writer.push(&gap, index_interval)?;
            }
            position = range.positions.end;
        }
        Ok(())
    }

    /// Returns at least one batch of an intact range.
    fn read_batches(&self, positions: Range<u64>) -> io::Result<Vec<RecordBatch>> {
        let file = self.file.as_ref().ok_or(io::ErrorKind::NotFound)?;
        let most = (positions.end - positions.start) as usize;
        let mut len = COPY_BYTES.min(most);
        loop {
            let mut bytes = vec![0; len];
            file.read_into(Position::new(positions.start), &mut bytes)?;
            match parse_complete_batches(&bytes.into(), positions.start) {
                Ok((batches, _)) if !batches.is_empty() => return Ok(batches),
                Ok((_, needed)) if len < needed && needed <= most => len = needed,
                Err(SegmentError::Io(error)) => return Err(error),
                _ => return Err(io::Error::other("further batches were damaged meanwhile")),
            }
        }
    }
}

impl DamagedLog {
    /// Returns what [`Self::salvage`] would give up. Blocks while it reads the damaged segment.
    ///
    /// # Errors
    /// Returns an error if the damage is not limited to the bytes of a segment, or if the disk
    /// fails.
    pub fn plan_salvage(&self) -> Result<SalvagePlan, RepairError> {
        Ok(self.find_wreck()?.plan())
    }

    /// Replaces the damaged segment with its intact batches, and counts their entries as committed.
    /// The log must be that of the only voter. [`Self::reopen`] follows. Blocks.
    ///
    /// # Errors
    /// Returns [`RepairError::PlanChanged`] if the loss would differ from `plan`, and the errors of
    /// [`Self::plan_salvage`].
    pub fn salvage(&self, plan: &SalvagePlan) -> Result<(), RepairError> {
        let (log, wreck) = (&*self.log, self.find_wreck()?);
        if wreck.plan() != *plan {
            return Err(RepairError::PlanChanged);
        }
        let _no_removal = log.compacting.lock();
        log.inner.lock().check_writable()?;
        let failed = |error| RepairError::io(&wreck.path, error);
        let segment = rewrite(log, &wreck).map_err(failed)?;
        let damage = PartitionDamage {
            path: segment.path.clone(),
            ..self.damage().clone()
        };
        let mut inner = log.inner.lock();
        inner.check_writable()?;
        inner.adopt_salvaged(segment);
        let (last, end) = (inner.core.last.unwrap_or_default(), inner.core.end_offset);
        let payload = [encode_state(&inner, log.key), Bytes::new()];
        let record = log.record(RecordKind::Install, last, end, payload);
        log.submit(&mut inner, vec![record], Box::new(drop))?;
        // If the damage named no segment of the log, a repair would examine all of them.
        log.damage.replace(Some(damage));
        log.plan_erasure(&inner.core);
        drop(inner);
        Ok(log.context.flush()?)
    }

    fn find_wreck(&self) -> Result<Wreck, RepairError> {
        let (segments, raft) = self.suspect_segments()?;
        let is_named = segments.len() == 1;
        for state in segments {
            let wreck = Wreck::examine(&self.log, state, &raft);
            let wreck = wreck.map_err(|error| RepairError::io(&self.damage().path, error))?;
            if is_named || !wreck.ranges.is_empty() {
                return Ok(wreck);
            }
        }
        Err(self.not_repairable())
    }
}

fn rewrite(log: &PartitionLog, wreck: &Wreck) -> io::Result<Arc<Segment>> {
    let (dir, index_interval) = {
        let core = &log.inner.lock().core;
        (core.dir.clone(), core.config.index_interval_bytes)
    };
    let mut writer = SegmentWriter::create_in(log, &dir, wreck.state)?;
    let files = writer.files();
    let written = wreck.write_to(&mut writer, index_interval);
    let segment = written.and_then(|()| writer.finish(&*log.context.disk, &wreck.path));
    let segment = segment.inspect_err(|_| log.context.remove_files_now(&files))?;
    assert_eq!(segment.next_offset(), wreck.state.next_offset);
    segment.set_compacted(wreck.state.compacted);
    Ok(segment)
}

impl Inner {
    /// The next check of the log finds the replaced files unneeded.
    fn adopt_salvaged(&mut self, segment: Arc<Segment>) {
        let (core, base, next) = (&mut self.core, segment.base, segment.next_offset());
        self.unopened_segments.retain(|it| it.base != base);
        core.active.take_if(|it| it.segment.base == base);
        core.closed.retain(|it| it.segment.base != base);
        let at = core.closed.partition_point(|it| it.segment.base < base);
        let producers = None;
        core.closed.insert(at, ClosedSegment { segment, producers });
        self.removed_entries = RemovedEntries::MayBeReplayed;

        let opened = core.segments().map(|it| it.state());
        let segments = opened.chain(self.unopened_segments.iter().copied());
        let later = segments.filter(|it| it.base >= next);
        let end = later.map(|it| it.first.index).min();
        let last = end.unwrap_or(core.next_index()).get().saturating_sub(1);
        let index = RaftIndex::new(last);
        let is_purged = core.last_purged.is_some_and(|it| index <= it.index);
        let Some(term) = core.raft.term_of(index).filter(|_| !is_purged) else {
            return;
        };
        let id = LogId { term, index };
        if self.applied.0.is_none_or(|it| it.index < index) {
            let membership = core.raft.newest_control(ControlKind::Membership, index);
            self.applied = (Some(id), membership.or(self.applied.1.take()));
        }
        core.purge(id, next, None);
    }
}
