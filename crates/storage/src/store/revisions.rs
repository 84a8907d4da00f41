//! The `revisions` file: the history of a data directory, by which other nodes recognize an older
//! copy of it.
//!
//! A directory enters a new revision at every start, and regularly while its node runs. Other nodes
//! remember the newest revision that they have seen. A directory without that revision is an older
//! copy of itself: it lacks votes and records that its node has acknowledged since.
//!
//! The file is text, like `FORMAT`: `revisions 1`, `<number> <id, 16 hexadecimal digits>` for each
//! of the newest revisions in ascending order, `older copy` if another node has recognized the
//! directory as one, `crc <CRC-32 of the lines before, in hexadecimal>`.

use std::{
    fmt::{self, Write as _},
    io,
    path::Path,
    str::FromStr,
    sync::Arc,
};

use parking_lot::Mutex;
use uuid::Uuid;

use super::format::io_error;
use crate::{
    error::OpenError,
    io::{Disk, is_disk_full, read_file, replace_file},
    layout::crc_line,
};

pub(crate) const REVISIONS_FILE: &str = "revisions";
const HEADER: &str = "revisions 1\n";
const OLDER_COPY: &str = "older copy\n";

/// A revision of a data directory. Its id is random, so two copies of a directory never enter the
/// same revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Revision {
    /// The first revision has the number 1.
    pub number: u64,
    /// The random id.
    pub id: u64,
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {:016x}", self.number, self.id)
    }
}

impl FromStr for Revision {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (number, id) = text.split_once(' ').ok_or(())?;
        Ok(Self {
            number: number.parse().map_err(drop)?,
            id: u64::from_str_radix(id, 16).map_err(drop)?,
        })
    }
}

/// The newest revisions of a data directory, at least one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Revisions {
    newest: u64,
    /// The ids of consecutive revisions up to the newest one.
    ids: Vec<u64>,
}

impl Revisions {
    /// The number of revisions that a directory remembers. With a new one every ten minutes, this
    /// is a week.
    pub const MAX: usize = 1000;

    /// Creates the list from the number of the newest revision and the ids of consecutive revisions
    /// up to it. Returns `None` if `ids` is empty or has more than `newest` elements.
    pub fn new(newest: u64, ids: Vec<u64>) -> Option<Self> {
        let is_valid = !ids.is_empty() && ids.len() as u64 <= newest;
        is_valid.then_some(Self { newest, ids })
    }

    /// Returns the newest revision.
    pub fn newest(&self) -> Revision {
        Revision {
            number: self.newest,
            id: self.ids.last().copied().unwrap_or_default(),
        }
    }

    /// Returns the ids of consecutive revisions up to the newest one.
    pub fn ids(&self) -> &[u64] {
        &self.ids
    }

    /// Returns whether the directory has been in a revision that another node remembers. A revision
    /// older than the whole list counts as included, because a node can be away for that long.
    pub fn includes(&self, remembered: Revision) -> bool {
        let Some(age) = self.newest.checked_sub(remembered.number) else {
            return false;
        };
        let id = self.ids.iter().rev().nth(age as usize);
        id.is_none_or(|id| *id == remembered.id)
    }

    /// Returns the list after the directory has entered another revision.
    fn next(before: Option<&Self>) -> Self {
        let (newest, ids) = before.map_or((0, &[][..]), |before| (before.newest, &before.ids));
        let retained = &ids[ids.len().saturating_sub(Self::MAX - 1)..];
        let id = Uuid::new_v4().as_u64_pair().0;
        Self {
            newest: newest + 1,
            ids: [retained, &[id]].concat(),
        }
    }

    fn to_text(&self, is_older_copy: bool) -> String {
        let mut lines = HEADER.to_owned();
        let first = self.newest + 1 - self.ids.len() as u64;
        for (number, id) in (first..).zip(self.ids.iter().copied()) {
            // Writing to a string cannot fail.
            let _ = writeln!(lines, "{}", Revision { number, id });
        }
        if is_older_copy {
            lines += OLDER_COPY;
        }
        let crc = crc_line(&lines);
        lines + &crc
    }

    fn from_lines(lines: &str) -> Option<Self> {
        let revisions: Vec<Revision> = lines
            .lines()
            .map(|line| line.parse().ok())
            .collect::<Option<_>>()?;
        let ids = revisions.iter().map(|revision| revision.id).collect();
        Self::new(revisions.last()?.number, ids)
    }
}

/// The revisions of the open data directory.
#[derive(Debug, Default)]
pub(super) struct OwnRevisions {
    current: Mutex<Option<Arc<Revisions>>>,
    /// Held while the file is written.
    writing: Mutex<()>,
}

impl OwnRevisions {
    /// Returns the revisions since the last call of `advance`.
    pub(super) fn current(&self) -> Option<Arc<Revisions>> {
        self.current.lock().clone()
    }

    /// Enters a new revision durably. On a full disk, the directory stays in its last revision.
    /// Blocks.
    pub(super) fn advance(&self, disk: &dyn Disk) -> Result<(), OpenError> {
        let _writing = self.writing.lock();
        let known = match self.current() {
            Some(current) => Some(current),
            None => recover(disk)?.map(Arc::new),
        };
        let next = Revisions::next(known.as_deref());
        let written = replace_file(
            disk,
            Path::new(REVISIONS_FILE),
            next.to_text(false).as_bytes(),
        );
        *self.current.lock() = match written {
            Ok(()) => Some(Arc::new(next)),
            Err(error) if is_disk_full(&error) => {
                tracing::warn!(
                    "the disk is full, so no new revision of the data directory was stored: other nodes cannot detect a restore from a backup taken now"
                );
                known
            }
            Err(error) => return Err(io_error("writing", REVISIONS_FILE, error)),
        };
        Ok(())
    }

    /// Marks the directory as an older copy, so that it is never opened by a node again. Blocks.
    pub(super) fn mark_as_older_copy(&self, disk: &dyn Disk) -> Result<(), OpenError> {
        let _writing = self.writing.lock();
        let Some(current) = self.current() else {
            return Ok(());
        };
        let text = current.to_text(true);
        replace_file(disk, Path::new(REVISIONS_FILE), text.as_bytes())
            .map_err(|error| io_error("writing", REVISIONS_FILE, error))
    }
}

/// Reads the file. If it is damaged, the history begins again. The node can then still serve alone,
/// but nodes that remember a revision refuse it.
fn recover(disk: &dyn Disk) -> Result<Option<Revisions>, OpenError> {
    match read(disk) {
        Err(error @ OpenError::Damaged { .. }) => {
            tracing::error!(%error, "the history of the data directory is lost: the other nodes of a cluster will refuse this node");
            Ok(None)
        }
        read => read,
    }
}

/// Reads the file. Returns `None` if it does not exist.
pub(crate) fn read(disk: &dyn Disk) -> Result<Option<Revisions>, OpenError> {
    let bytes = match read_file(disk, Path::new(REVISIONS_FILE)) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(io_error("reading", REVISIONS_FILE, error)),
    };
    let text = std::str::from_utf8(&bytes).unwrap_or_default();
    let (lines, crc) = text
        .split_at_checked(text.rfind("crc ").unwrap_or(0))
        .unwrap_or_default();
    let body = lines
        .strip_prefix(HEADER)
        .filter(|_| crc == crc_line(lines));
    if body.is_some_and(|body| body.ends_with(OLDER_COPY)) {
        return Err(OpenError::OlderCopy);
    }
    let revisions = body.and_then(Revisions::from_lines);
    revisions.map(Some).ok_or_else(|| OpenError::Damaged {
        path: REVISIONS_FILE.into(),
        position: 0,
        detail: "its content is invalid, or its checksum does not match".to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use quipu_model::Position;

    use super::{OwnRevisions, REVISIONS_FILE, Revision, Revisions, read};
    use crate::{
        OpenError,
        io::{Disk, FaultyDisk, OpenMode},
    };

    /// Starts a node on the directory and returns its revisions.
    fn start(disk: &FaultyDisk) -> Revisions {
        let own = OwnRevisions::default();
        own.advance(disk).unwrap();
        Revisions::clone(&own.current().unwrap())
    }

    #[test]
    fn every_start_enters_a_new_revision() {
        let disk = FaultyDisk::new(1);
        let first = start(&disk);
        disk.crash();
        let second = start(&disk);
        assert_eq!((first.newest().number, second.newest().number), (1, 2));
        assert!(second.includes(first.newest()));
        assert!(!first.includes(second.newest()));
    }

    #[test]
    fn older_copy_lacks_the_remembered_revision() {
        let original = Revisions::new(5, vec![1, 2, 3, 4, 5]).unwrap();
        let remembered = original.newest();
        // The copy was made in revision 3 and has been started once, twice, and many times.
        for starts in [1, 2, 500] {
            let ids = (1..=3).chain(100..100 + starts).collect();
            let copy = Revisions::new(3 + starts, ids).unwrap();
            assert!(!copy.includes(remembered), "after {starts} starts");
        }
    }

    #[test]
    fn history_is_bounded() {
        let mut revisions = Revisions::next(None);
        let first = revisions.newest();
        for _ in 0..Revisions::MAX {
            revisions = Revisions::next(Some(&revisions));
        }
        assert_eq!(revisions.ids().len(), Revisions::MAX);
        assert_eq!(revisions.newest().number, Revisions::MAX as u64 + 1);
        assert!(
            revisions.includes(first),
            "a revision older than the history should be accepted"
        );
        let text = revisions.to_text(false);
        let lines = text.lines().collect::<Vec<_>>();
        let stored = Revisions::from_lines(&lines[1..=Revisions::MAX].join("\n"));
        assert_eq!(stored, Some(revisions));
    }

    #[test]
    fn full_disk_keeps_the_last_revision() {
        let disk = FaultyDisk::new(1);
        let before = start(&disk);
        disk.set_capacity(0);
        assert_eq!(start(&disk), before);
        assert_eq!(read(&disk).unwrap(), Some(before));
    }

    #[test]
    fn directory_marked_as_older_copy_is_not_started_again() {
        let disk = FaultyDisk::new(1);
        let own = OwnRevisions::default();
        own.advance(&disk).unwrap();
        own.mark_as_older_copy(&disk).unwrap();
        disk.crash();
        let started = OwnRevisions::default().advance(&disk);
        assert!(matches!(started, Err(OpenError::OlderCopy)), "{started:?}");
    }

    #[test]
    fn history_begins_again_after_damage() {
        let disk = FaultyDisk::new(1);
        start(&disk);
        let remembered = start(&disk).newest();
        let file = disk
            .open(Path::new(REVISIONS_FILE), OpenMode::Write)
            .unwrap();
        file.write_at(Position::new(14), &[b"x"]).unwrap();
        assert!(matches!(read(&disk), Err(OpenError::Damaged { .. })));
        let after = start(&disk);
        assert_eq!(after.newest().number, 1);
        assert!(!after.includes(remembered));
    }

    #[test]
    fn revision_is_read_as_it_was_written() {
        let revision = Revision { number: 7, id: 255 };
        assert_eq!(revision.to_string(), "7 00000000000000ff");
        assert_eq!(revision.to_string().parse(), Ok(revision));
    }
}
