//! A run: an immutable file of sorted entries. `docs/on-disk-format.md` has its format.
//!
//! A run is not synced, because it can be derived again. Each page has its own checksum, so neither
//! a start nor a search reads more than it needs, and memory keeps nothing for each page.

use std::{
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use bytes::{Buf, BufMut};
use quipu_model::{Offset, Position};

use super::{
    entry::Entry,
    query::{Direction, Reach},
    source::{SegmentId, Source},
};
use crate::io::{Disk, DiskFile, OpenMode, is_unreadable};

const EXTENSION: &str = "keys";
const MAGIC: &[u8; 8] = b"QUIPUKEY";
const FORMAT: u32 = 2;
const PAGE_BYTES: usize = 1024;
pub(in crate::log) const PAGE_ENTRIES: usize = 42;
const FOOTER_BYTES: usize = 28;
const CRC_BYTES: usize = 4;
/// Hashes are uniform, so a few guesses find a page. A key with many records needs a bisection.
const MAX_GUESSES: u32 = 8;

pub(in crate::log) fn is_run_file(path: &Path) -> bool {
    number_of(path).is_some()
}

/// Returns the number in the name of a run's file. A newer run has a higher one.
pub(in crate::log) fn number_of(path: &Path) -> Option<u64> {
    path.extension().filter(|it| *it == EXTENSION)?;
    path.file_stem()?.to_str()?.parse().ok()
}

pub(in crate::log) fn path_of(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:020}.{EXTENSION}"))
}

/// Returns whether an error means that a run must be derived again.
pub(in crate::log) fn is_lost(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidData, NotFound};
    matches!(error.kind(), InvalidData | NotFound) || is_unreadable(error)
}

fn invalid(detail: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, detail)
}

#[derive(Debug)]
pub(in crate::log) struct Run {
    pub(in crate::log) path: PathBuf,
    pub(in crate::log) number: u64,
    file: Arc<dyn DiskFile>,
    pub(in crate::log) entries: usize,
    /// They are consecutive.
    pub(in crate::log) sources: Vec<Source>,
    is_damaged: AtomicBool,
    /// The searches that have read the run since it was opened.
    visits: AtomicU64,
}

impl Run {
    /// Blocks.
    pub(in crate::log) fn open(disk: &dyn Disk, dir: &Path, number: u64) -> io::Result<Self> {
        let path = path_of(dir, number);
        let file = disk.open(&path, OpenMode::Read)?;
        let file_bytes = file.len()?;
        let read_end = |len: u64| {
            let start = file_bytes.checked_sub(len);
            let start = start.ok_or_else(|| invalid("the file is incomplete"))?;
            let mut bytes = vec![0; len as usize];
            let read = file.read_into(Position::new(start), &mut bytes);
            read.map(|()| bytes)
        };
        let footer = read_end(FOOTER_BYTES as u64)?;
        let (magic, mut fields) = footer.split_at(MAGIC.len());
        if magic != MAGIC || fields.get_u32_le() != FORMAT {
            return Err(invalid("the file is incomplete or has another format"));
        }
        let (entries, sources) = (fields.get_u64_le(), fields.get_u32_le());
        let source_bytes = u64::from(sources) * Source::LEN as u64;
        let page_bytes = entries.div_ceil(PAGE_ENTRIES as u64);
        let page_bytes = page_bytes.saturating_mul(PAGE_BYTES as u64);
        if page_bytes.saturating_add(source_bytes + FOOTER_BYTES as u64) != file_bytes {
            return Err(invalid("the footer does not match the size of the file"));
        }
        let end = read_end(source_bytes + FOOTER_BYTES as u64)?;
        if !has_checksum(&end) {
            return Err(invalid("the footer does not match its checksum"));
        }
        let sources = end[..source_bytes as usize].chunks(Source::LEN);
        Ok(Self {
            sources: sources.map(Source::decode).collect::<Result<_, _>>()?,
            path,
            number,
            file,
            entries: entries as usize,
            is_damaged: false.into(),
            visits: 0.into(),
        })
    }

    pub(in crate::log) fn offsets(&self) -> Range<Offset> {
        let ends = self.sources.first().zip(self.sources.last());
        ends.map_or(Offset::ZERO..Offset::ZERO, |(first, last)| {
            first.offsets.start..last.offsets.end
        })
    }

    /// Returns the segment to which the position of an offset's entry refers.
    pub(in crate::log) fn segment_of(&self, offset: Offset) -> Option<SegmentId> {
        let at = self.sources.partition_point(|it| it.offsets.end <= offset);
        self.sources.get(at).map(|it| it.segment)
    }

    pub(in crate::log) fn is_damaged(&self) -> bool {
        self.is_damaged.load(Relaxed)
    }

    pub(in crate::log) fn visits(&self) -> u64 {
        self.visits.load(Relaxed)
    }

    /// Returns the new number of visits.
    pub(in crate::log) fn count_visit(&self) -> u64 {
        self.visits.fetch_add(1, Relaxed) + 1
    }

    /// Returns the first `limit` entries with a hash, in the order of the search.
    pub(in crate::log) fn find(
        &self,
        hash: u32,
        offsets: &Range<Offset>,
        direction: Direction,
        limit: usize,
        reach: Reach,
    ) -> io::Result<Vec<Entry>> {
        let bound = |offset| Entry::bound(hash, offset);
        let wanted = bound(offsets.start)..bound(offsets.end);
        let mut cursor = Cursor {
            run: self,
            reach,
            page: None,
            entries: Vec::new(),
        };
        let (mut forward, mut backward);
        let places: &mut dyn Iterator<Item = usize> = match direction {
            Direction::Forward => {
                forward = cursor.count_before(wanted.start)?..self.entries;
                &mut forward
            }
            Direction::Backward => {
                backward = (0..cursor.count_before(wanted.end)?).rev();
                &mut backward
            }
        };
        let mut found = Vec::new();
        for place in places.take(limit) {
            let entry = cursor.page(place / PAGE_ENTRIES)?[place % PAGE_ENTRIES];
            if !wanted.contains(&entry) {
                break;
            }
            found.push(entry);
        }
        Ok(found)
    }

    /// Adds the entries of some pages to `out`. Pages beyond the end are ignored.
    pub(in crate::log) fn read_pages(
        &self,
        pages: Range<usize>,
        out: &mut Vec<Entry>,
        reach: Reach,
    ) -> io::Result<()> {
        self.read_checked(pages, out, reach).inspect_err(|error| {
            if is_lost(error) && !self.is_damaged.swap(true, Relaxed) {
                tracing::warn!(path = %self.path.display(), %error, "a file of the key index is damaged: deriving it again");
            }
        })
    }

    fn read_checked(
        &self,
        pages: Range<usize>,
        out: &mut Vec<Entry>,
        reach: Reach,
    ) -> io::Result<()> {
        let pages = pages.start..pages.end.min(self.entries.div_ceil(PAGE_ENTRIES));
        let mut bytes = vec![0; pages.len() * PAGE_BYTES];
        let position = Position::new((pages.start * PAGE_BYTES) as u64);
        match reach {
            Reach::Disk => self.file.read_into(position, &mut bytes)?,
            Reach::Memory if self.file.read_cached(position, &mut bytes) => {}
            Reach::Memory => return Err(io::ErrorKind::WouldBlock.into()),
        }
        out.reserve(pages.len() * PAGE_ENTRIES);
        for (number, page) in pages.zip(bytes.chunks(PAGE_BYTES)) {
            let (entries, mut label) = page.split_at(PAGE_ENTRIES * Entry::LEN);
            let is_here = label.get_u64_le() == self.number && label.get_u32_le() == number as u32;
            if !is_here || !has_checksum(page) {
                return Err(invalid("a page does not match its checksum"));
            }
            let entries = entries.as_chunks().0.iter().map(Entry::decode);
            out.extend(entries.take(self.entries - number * PAGE_ENTRIES));
        }
        Ok(())
    }
}

fn has_checksum(bytes: &[u8]) -> bool {
    let (covered, crc) = bytes.split_at(bytes.len() - CRC_BYTES);
    crc == crc32fast::hash(covered).to_le_bytes()
}

/// Reads one page at a time, and keeps the last one.
struct Cursor<'a> {
    run: &'a Run,
    reach: Reach,
    page: Option<usize>,
    entries: Vec<Entry>,
}

impl Cursor<'_> {
    fn page(&mut self, page: usize) -> io::Result<&[Entry]> {
        if self.page != Some(page) {
            self.entries.clear();
            self.run
                .read_pages(page..page + 1, &mut self.entries, self.reach)?;
            self.page = Some(page);
        }
        Ok(&self.entries)
    }

    /// Returns the number of entries that are less than `bound`.
    fn count_before(&mut self, bound: Entry) -> io::Result<usize> {
        let mut pages = 0..self.run.entries.div_ceil(PAGE_ENTRIES);
        let (mut hashes, mut guesses) = (0..1_u64 << 32, 0);
        while !pages.is_empty() {
            let share = u64::from(bound.hash) - hashes.start;
            let guess = pages.len() as u64 * share / (hashes.end - hashes.start);
            guesses += 1;
            let page = match guesses <= MAX_GUESSES {
                true => pages.start + guess as usize,
                false => pages.start.midpoint(pages.end),
            };
            let entries = self.page(page)?;
            match entries.partition_point(|it| *it < bound) {
                0 => (pages.end, hashes.end) = (page, u64::from(entries[0].hash) + 1),
                all if all == entries.len() => {
                    (pages.start, hashes.start) = (page + 1, entries[all - 1].hash.into());
                }
                some => return Ok(page * PAGE_ENTRIES + some),
            }
        }
        Ok(self.run.entries.min(pages.start * PAGE_ENTRIES))
    }
}

/// A run that is being written. Without its footer, the file is invalid.
#[derive(Debug)]
pub(in crate::log) struct RunWriter {
    run: Run,
    /// The entries that do not fill a page yet.
    pending: Vec<Entry>,
}

impl RunWriter {
    pub(in crate::log) fn create(
        disk: &dyn Disk,
        dir: &Path,
        number: u64,
        sources: Vec<Source>,
    ) -> io::Result<Self> {
        let path = path_of(dir, number);
        let run = Run {
            file: disk.open(&path, OpenMode::CreateNew)?,
            path,
            number,
            entries: 0,
            sources,
            is_damaged: false.into(),
            visits: 0.into(),
        };
        let pending = Vec::new();
        Ok(Self { run, pending })
    }

    pub(in crate::log) fn number(&self) -> u64 {
        self.run.number
    }

    /// Adds sorted entries, which are greater than the earlier ones. Blocks.
    pub(in crate::log) fn write(&mut self, entries: &[Entry]) -> io::Result<()> {
        let mut all = std::mem::take(&mut self.pending);
        let entries = match all.is_empty() {
            true => entries,
            false => {
                all.extend_from_slice(entries);
                &all
            }
        };
        let (full, rest) = entries.split_at(entries.len() / PAGE_ENTRIES * PAGE_ENTRIES);
        self.pending = rest.to_vec();
        self.write_pages(full, &[])
    }

    /// Blocks.
    pub(in crate::log) fn finish(mut self) -> io::Result<Run> {
        let pending = std::mem::take(&mut self.pending);
        let mut end = Vec::new();
        self.run.sources.iter().for_each(|it| it.encode(&mut end));
        end.put_slice(MAGIC);
        end.put_u32_le(FORMAT);
        end.put_u64_le((self.run.entries + pending.len()) as u64);
        end.put_u32_le(self.run.sources.len() as u32);
        end.put_u32_le(crc32fast::hash(&end));
        self.write_pages(&pending, &end)?;
        Ok(self.run)
    }

    fn write_pages(&mut self, entries: &[Entry], end: &[u8]) -> io::Result<()> {
        let first = self.run.entries / PAGE_ENTRIES;
        let mut bytes = vec![0; entries.len().div_ceil(PAGE_ENTRIES) * PAGE_BYTES];
        let pages = bytes.chunks_mut(PAGE_BYTES);
        for (number, (page, entries)) in (first..).zip(pages.zip(entries.chunks(PAGE_ENTRIES))) {
            let (slots, mut label) = page.split_at_mut(PAGE_ENTRIES * Entry::LEN);
            for (slot, entry) in slots.as_chunks_mut().0.iter_mut().zip(entries) {
                entry.encode(slot);
            }
            label.put_u64_le(self.run.number);
            label.put_u32_le(number as u32);
            let (covered, crc) = page.split_at_mut(PAGE_BYTES - CRC_BYTES);
            crc.copy_from_slice(&crc32fast::hash(covered).to_le_bytes());
        }
        bytes.extend_from_slice(end);
        self.run.entries += entries.len();
        if bytes.is_empty() {
            return Ok(());
        }
        let position = Position::new((first * PAGE_BYTES) as u64);
        self.run.file.write_at(position, &[&bytes])
    }
}
