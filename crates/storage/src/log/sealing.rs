//! Seals closed segments: makes first their data durable, then their checksums.

use std::{io, path::Path, sync::Arc};

use quipu_model::Position;

use super::{
    PartitionLog,
    check::check_unsealed,
    closed_segments::ClosedSegment,
    seal::{BLOCK_BYTES, Seal},
    segment::{Segment, SegmentError},
};
use crate::io::{Disk, MAX_FILE_SYNCS, OpenMode, is_unsupported};

/// The number of segments that share their syncs.
const MAX_SEALED_TOGETHER: usize = 1024;

impl Segment {
    /// Seals one closed segment. Blocks.
    pub(super) fn seal(
        &self,
        disk: &dyn Disk,
        producers: Option<&[u8]>,
        block_crcs: Option<&[u32]>,
    ) -> io::Result<()> {
        let seal = self.write_seal(disk, producers, block_crcs)?;
        commit_seals(disk, vec![(self, seal)])
    }

    /// Computes the checksums from the file. Blocks.
    pub(super) fn block_crcs(&self) -> io::Result<Vec<u32>> {
        let mut buffer = vec![0; BLOCK_BYTES as usize];
        let mut crcs = Vec::new();
        let mut position = 0;
        while position < self.len() {
            let len = BLOCK_BYTES.min(self.len() - position) as usize;
            self.file
                .read_into(Position::new(position), &mut buffer[..len])?;
            crcs.push(crc32fast::hash(&buffer[..len]));
            position += len as u64;
        }
        Ok(crcs)
    }
}

/// Makes the written seals of segments in one directory durable, and starts to use them.
fn commit_seals(disk: &dyn Disk, written: Vec<(&Segment, Seal)>) -> io::Result<()> {
    let Some((first, _)) = written.first() else {
        return Ok(());
    };
    let temporary = |segment: &Segment| segment.path.with_extension("tmp");
    let sync_each = || {
        written.iter().try_for_each(|(segment, _)| {
            segment.file.sync()?;
            disk.open_briefly(&temporary(segment), OpenMode::Write)?
                .sync()
        })
    };
    match (written.len() > MAX_FILE_SYNCS).then(|| disk.sync_all()) {
        Some(Err(error)) if is_unsupported(&error) => sync_each()?,
        Some(synced) => synced?,
        None => sync_each()?,
    }
    for (segment, _) in &written {
        disk.rename(&temporary(segment), &segment.path.with_extension("seal"))?;
    }
    disk.sync_dir(first.path.parent().unwrap_or(Path::new("")))?;
    for (segment, seal) in written {
        segment.set_sealed(disk, seal);
    }
    Ok(())
}

impl PartitionLog {
    /// Seals the segments that were closed since the last checkpoint. Normally this uses the
    /// checksums that were computed during the appends. If the node has restarted since, the
    /// batches are checked first, because a seal must not confirm corrupt bytes. Blocks, but holds
    /// no lock during I/O.
    pub(crate) fn seal_closed(&self) -> io::Result<()> {
        let (raft, unsealed) = {
            let inner = self.inner.lock();
            if inner.removed {
                return Ok(());
            }
            let to_seal = |closed: &&ClosedSegment| {
                !closed.segment.is_sealed() && !closed.segment.is_newly_truncated()
            };
            let unsealed: Vec<_> = inner.core.closed.iter().filter(to_seal).cloned().collect();
            (Arc::clone(&inner.core.raft), unsealed)
        };
        if !unsealed.iter().all(|closed| closed.segment.is_written()) {
            self.context.flush().map_err(io::Error::other)?;
        }
        let disk = &*self.context.disk;
        for together in unsealed.chunks(MAX_SEALED_TOGETHER) {
            let mut written = Vec::new();
            for closed in together.iter().take_while(|_| self.damage().is_none()) {
                let segment = &closed.segment;
                let checked = match &closed.block_crcs {
                    Some(_) => Ok(()),
                    None => check_unsealed(segment, &raft).map(drop),
                };
                match checked {
                    Ok(()) => {}
                    Err(SegmentError::Io(error)) => return Err(error),
                    Err(corrupt) => {
                        self.read_error(segment, corrupt);
                        continue;
                    }
                }
                let (producers, crcs) = (closed.producers.as_deref(), closed.block_crcs.as_deref());
                written.push((&**segment, segment.write_seal(disk, producers, crcs)?));
            }
            commit_seals(disk, written)?;
            self.release_sealed(together);
        }
        Ok(())
    }

    /// Drops the state that the files of sealed segments contain.
    fn release_sealed(&self, segments: &[ClosedSegment]) {
        let now = self.context.clock.monotonic();
        let mut inner = self.inner.lock();
        for ClosedSegment { segment, .. } in segments.iter().filter(|it| it.segment.is_sealed()) {
            segment.set_scrubbed_at(now);
            if let Some(at) = inner.core.closed.position(segment) {
                let closed = &mut inner.core.closed[at];
                closed.producers = None;
                closed.block_crcs = None;
            }
            inner.captured = None;
        }
    }
}
