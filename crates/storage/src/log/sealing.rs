//! Seals closed segments: makes first their data durable, then their checksums.

use std::{io, path::Path};

use super::{PartitionLog, closed_segments::ClosedSegment, seal::Seal, segment::Segment};
use crate::io::{Disk, MAX_FILE_SYNCS, OpenMode, is_unsupported};

/// The number of segments that share their syncs.
const MAX_SEALED_TOGETHER: usize = 1024;

impl Segment {
    /// Seals one closed segment. Blocks.
    pub(super) fn seal(&self, disk: &dyn Disk, producers: Option<&[u8]>) -> io::Result<()> {
        let seal = self.write_seal(disk, producers)?;
        commit_seals(disk, vec![(self, seal)])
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
    /// Seals the segments that were closed since the last checkpoint. Blocks, but holds no lock
    /// during I/O.
    pub(crate) fn seal_closed(&self) -> io::Result<()> {
        let unsealed: Vec<_> = {
            let inner = self.inner.lock();
            if inner.removed {
                return Ok(());
            }
            let to_seal = |closed: &&ClosedSegment| {
                !closed.segment.is_sealed() && !closed.segment.is_newly_truncated()
            };
            inner.core.closed.iter().filter(to_seal).cloned().collect()
        };
        if !unsealed.iter().all(|closed| closed.segment.is_written()) {
            self.context.flush().map_err(io::Error::other)?;
        }
        let disk = &*self.context.disk;
        for together in unsealed.chunks(MAX_SEALED_TOGETHER) {
            let mut written = Vec::new();
            for closed in together.iter().take_while(|_| self.damage().is_none()) {
                let segment = &closed.segment;
                let seal = segment.write_seal(disk, closed.producers.as_deref())?;
                written.push((&**segment, seal));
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
                inner.core.closed[at].producers = None;
            }
            inner.is_captured = false;
        }
    }
}
