//! Searches the sorted entries in a file beside a sealed segment.
//!
//! A node can have more segments than it may have maps. A search therefore reads one page with a
//! system call, and the budget of descriptors decides how long the file stays open.

use std::{io, path::Path, sync::Arc};

use quipu_model::Position;

use crate::io::{Disk, DiskFile, OpenMode};

const PAGE_BYTES: usize = 4096;

/// A file that is read once as a whole, so that its caller can check it.
pub(super) struct UncheckedFile {
    file: Arc<dyn DiskFile>,
    pub(super) bytes: Vec<u8>,
}

impl UncheckedFile {
    pub(super) fn read(disk: &dyn Disk, path: &Path) -> io::Result<Self> {
        let file = disk.open(path, OpenMode::Read)?;
        let mut bytes = vec![0; file.len()? as usize];
        file.read_into(Position::default(), &mut bytes)?;
        Ok(Self { file, bytes })
    }

    /// Accepts `count` entries from the position `start` on.
    pub(super) fn into_entries<const LEN: usize>(
        self,
        start: usize,
        count: usize,
    ) -> EntryFile<LEN> {
        let entries = &self.bytes[start..].as_chunks::<LEN>().0[..count];
        let pages = entries.chunks(PAGE_BYTES / LEN).map(|page| Page {
            first: page[0],
            crc: crc32fast::hash(page.as_flattened()),
        });
        EntryFile {
            pages: pages.collect(),
            file: self.file,
            start,
            count,
        }
    }
}

#[derive(Clone, Debug)]
struct Page<const LEN: usize> {
    first: [u8; LEN],
    /// The disk can corrupt the file after it was checked.
    crc: u32,
}

/// Entries of `LEN` bytes each. Memory has the first one of each page.
#[derive(Clone, Debug)]
pub(crate) struct EntryFile<const LEN: usize> {
    file: Arc<dyn DiskFile>,
    start: usize,
    count: usize,
    pages: Box<[Page<LEN>]>,
}

/// The entries on both sides of the point that a search has found.
#[derive(Debug)]
pub(super) struct Found<const LEN: usize> {
    pub(super) before: Option<[u8; LEN]>,
    pub(super) after: Option<[u8; LEN]>,
    /// If the page is unreadable or corrupt, these are the first entries of two pages.
    pub(super) are_adjacent: bool,
}

impl<const LEN: usize> EntryFile<LEN> {
    pub(super) fn len(&self) -> usize {
        self.count
    }

    /// Finds the end of the entries for which `before` is true. They must be a prefix. Blocks.
    pub(super) fn search(&self, before: impl Fn(&[u8; LEN]) -> bool) -> Found<LEN> {
        let next = self.pages.partition_point(|page| before(&page.first));
        let mut found = Found {
            before: None,
            after: self.pages.get(next).map(|page| page.first),
            are_adjacent: true,
        };
        if let Some(page) = next.checked_sub(1) {
            let mut buffer = [0; PAGE_BYTES];
            let read = self.read_page(page, &mut buffer);
            found.are_adjacent = read.is_some();
            let entries = read.unwrap_or(std::slice::from_ref(&self.pages[page].first));
            let (earlier, later) = entries.split_at(entries.partition_point(before));
            found.before = earlier.last().copied();
            found.after = later.first().copied().or(found.after);
        }
        found
    }

    /// Returns the entries of all intact pages. Blocks.
    pub(super) fn intact_entries(&self) -> Vec<[u8; LEN]> {
        let (mut entries, mut buffer) = (Vec::with_capacity(self.count), [0; PAGE_BYTES]);
        for page in 0..self.pages.len() {
            entries.extend_from_slice(self.read_page(page, &mut buffer).unwrap_or_default());
        }
        entries
    }

    fn read_page<'a>(
        &self,
        page: usize,
        buffer: &'a mut [u8; PAGE_BYTES],
    ) -> Option<&'a [[u8; LEN]]> {
        let first = page * (PAGE_BYTES / LEN);
        let bytes = &mut buffer[..(self.count - first).min(PAGE_BYTES / LEN) * LEN];
        let position = Position::new((self.start + first * LEN) as u64);
        self.file.read_into(position, bytes).ok()?;
        (crc32fast::hash(bytes) == self.pages[page].crc).then_some(bytes.as_chunks().0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::{FaultyDisk, write_file};

    const COUNT: u64 = 1300;

    /// Stores the even numbers from 2 on behind a header of three bytes.
    fn even_numbers(disk: &FaultyDisk) -> EntryFile<8> {
        let numbers = (1..=COUNT).flat_map(|number| (2 * number).to_le_bytes());
        let bytes: Vec<u8> = [9; 3].into_iter().chain(numbers).collect();
        write_file(disk, Path::new("entries"), &bytes).unwrap();
        let file = UncheckedFile::read(disk, Path::new("entries")).unwrap();
        file.into_entries(3, COUNT as usize)
    }

    fn around(file: &EntryFile<8>, number: u64) -> (Option<u64>, Option<u64>, bool) {
        let found = file.search(|entry| u64::from_le_bytes(*entry) < number);
        let [before, after] = [found.before, found.after].map(|it| it.map(u64::from_le_bytes));
        (before, after, found.are_adjacent)
    }

    #[test]
    fn a_search_finds_both_neighbours_with_one_page() {
        let disk = FaultyDisk::new(1);
        let file = even_numbers(&disk);
        for odd in (1..=2 * COUNT + 1).step_by(2) {
            let read_before = disk.read_bytes();
            let [before, after] =
                [odd - 1, odd + 1].map(|it| (2..=2 * COUNT).contains(&it).then_some(it));
            assert_eq!(around(&file, odd), (before, after, true));
            assert!(disk.read_bytes() - read_before <= PAGE_BYTES as u64);
        }
    }

    #[test]
    fn a_page_that_becomes_corrupt_gives_no_wrong_entry() {
        let disk = FaultyDisk::new(1);
        let file = even_numbers(&disk);
        disk.flip_bit("entries", 3 + 600 * 8, 4);
        assert_eq!(around(&file, 1201), (Some(1026), Some(2050), false));
        assert_eq!(around(&file, 2051), (Some(2050), Some(2052), true));
        assert_eq!(file.intact_entries().len(), COUNT as usize - 512);
    }
}
