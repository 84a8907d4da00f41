//! The file `compaction`, from which an interrupted pass continues.
//!
//! Each line states that a segment has no record that a key between two offsets replaces. A line
//! names the segment's file and size, so it has no effect if a crash has undone its segment. The
//! file therefore needs no sync, and no order with checkpoints.

use std::{
    collections::HashSet,
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use quipu_model::{Offset, Position};

use crate::{
    io::{Disk, OpenMode, read_file, write_file},
    layout::crc_line,
    log::segment::Segment,
};

pub(in crate::log) const PROGRESS_FILE: &str = "compaction";

/// What earlier passes from the same offset have finished.
#[derive(Debug)]
pub(super) struct ProgressFile {
    path: PathBuf,
    from: Offset,
    /// The size of the valid lines.
    bytes: u64,
}

/// The work that remains of an interrupted pass.
pub(super) struct Remainder {
    /// The pass must not take keys from this offset on, because the finished segments can have
    /// older records of them.
    pub(super) keys_end: Offset,
    pub(super) finished_segments: usize,
}

impl ProgressFile {
    /// Opens the file for a pass over `segments` that takes keys from the offset `from` on. A file
    /// that cannot be read counts as empty. Blocks.
    pub(super) fn open(
        disk: &dyn Disk,
        dir: &Path,
        from: Offset,
        segments: &[Arc<Segment>],
    ) -> (Self, Option<Remainder>) {
        let path = dir.join(PROGRESS_FILE);
        let text = read_file(disk, &path).unwrap_or_default();
        let lines = text.split_inclusive(|byte| *byte == b'\n');
        let lines: Vec<_> = lines.map_while(|line| Line::parse(line, from)).collect();
        let remainder = lines.last().and_then(|last| {
            let covering = lines.iter().filter(|line| line.to >= last.to);
            let names: HashSet<_> = covering.map(|line| line.segment).collect();
            let finished = segments.iter().take_while(|segment| {
                segment.compacted().is_some() && names.contains(name_of(segment).as_str())
            });
            let remainder = Remainder {
                keys_end: last.to,
                finished_segments: finished.count(),
            };
            (remainder.finished_segments > 0).then_some(remainder)
        });
        let bytes = lines.iter().map(|line| line.bytes).sum();
        (Self { path, from, bytes }, remainder)
    }

    /// Notes that the keys below `to` replace no record of a segment. Blocks.
    pub(super) fn add(&mut self, disk: &dyn Disk, to: Offset, segment: &Segment) -> io::Result<()> {
        // Such a pass only removes tombstones, and must not limit the keys of the next one.
        if to <= self.from {
            return Ok(());
        }
        let line = line_of(self.from..to, &name_of(segment));
        match self.bytes {
            0 => write_file(disk, &self.path, line.as_bytes())?,
            at => disk
                .open_briefly(&self.path, OpenMode::Write)?
                .write_at(Position::new(at), &[line.as_bytes()])?,
        }
        self.bytes += line.len() as u64;
        Ok(())
    }
}

struct Line<'a> {
    to: Offset,
    segment: &'a str,
    bytes: u64,
}

impl<'a> Line<'a> {
    /// Returns `None` if the line is torn, or belongs to a pass from another offset.
    fn parse(line: &'a [u8], from: Offset) -> Option<Self> {
        let line = std::str::from_utf8(line).ok()?;
        let mut fields = line.rsplit_once(" crc ")?.0.splitn(3, ' ').skip(1);
        let (to, segment) = (Offset::new(fields.next()?.parse().ok()?), fields.next()?);
        let bytes = line.len() as u64;
        (line == line_of(from..to, segment)).then_some(Self { to, segment, bytes })
    }
}

fn line_of(keys: Range<Offset>, segment: &str) -> String {
    let fields = format!("{} {} {segment} ", keys.start, keys.end);
    format!("{fields}{}", crc_line(&fields))
}

fn name_of(segment: &Segment) -> String {
    let file = segment.path.file_name().unwrap_or_default();
    format!("{} {}", file.display(), segment.len())
}
