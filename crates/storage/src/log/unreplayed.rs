//! The records of the write-ahead log that damage has kept out of a partition's log.
//!
//! They can be the only copy of acknowledged data. A start therefore *sets aside* all records of
//! such a partition, in a file in its directory. Checkpoints then repeat the state from which the
//! replay began, and count these files in it. Each later start replays the files before the
//! write-ahead log, so it finds what it would find if nothing had been recycled.
//!
//! The vote is the exception: the stored state always has the newest one, because it must outlast
//! the loss of the files.

use std::{io, path::Path};

use quipu_model::LogId;

use super::{
    Inner, PartitionLog, RecoveringLog,
    state::{PartitionState, SetAside},
    trim_damage::TrimDamage,
};
use crate::{
    OpenError,
    io::{Disk, is_unreadable},
    wal::{FileItem, Lsn, ReplayedRecord, SET_ASIDE_STEM, read_set_aside, set_aside_path},
};

/// What a log knows about its unreplayed records, until another log replaces it.
#[derive(Debug)]
pub(super) struct Unreplayed {
    /// The newest entry that the replica can have acknowledged.
    pub(super) newest: LogId,
    /// The state for checkpoints. `None` if the records are only in the write-ahead log.
    pub(super) stored: Option<Box<PartitionState>>,
    pub(super) trim_damage: TrimDamage,
}

impl SetAside {
    /// Visits the records of all files in order. They must follow the state with `state_lsn`.
    pub(crate) fn read(
        self,
        disk: &dyn Disk,
        (dir, state_lsn): (&Path, Lsn),
        visit: &mut dyn FnMut(ReplayedRecord) -> Result<(), OpenError>,
    ) -> Result<(), OpenError> {
        (1..=self.files).try_for_each(|number| {
            let path = set_aside_path(dir, number);
            read_set_aside(disk, &path, &mut |item| match item {
                FileItem::Header { sequence, .. } if sequence == state_lsn.get() => Ok(()),
                // A backup can have the file of an earlier damage.
                FileItem::Header { .. } => Err(OpenError::Damaged {
                    path: path.clone(),
                    position: 0,
                    detail: "the file belongs to another checkpoint".to_owned(),
                }),
                FileItem::Record(_, record) => visit(record),
            })
        })
    }
}

impl RecoveringLog {
    /// [Previews](Self::preview) the records that were set aside. Their loss is damage of this
    /// partition.
    pub(crate) fn preview_set_aside(&mut self) -> Result<(), OpenError> {
        let Some(set_aside) = self.set_aside else {
            return Ok(());
        };
        self.newest_entry = Some(set_aside.newest);
        self.needed.insert(self.core.dir.join(SET_ASIDE_STEM));
        let (disk, dir) = (self.core.disk.clone(), self.core.dir.clone());
        let read = set_aside.read(&*disk, (&dir, self.lsn), &mut |record| {
            self.preview(&record);
            Ok(())
        });
        match read {
            Err(OpenError::Damaged {
                path,
                position,
                detail,
            }) => self.record_damage(path, position, detail),
            Err(OpenError::Io { path, error, .. })
                if error.kind() == io::ErrorKind::NotFound || is_unreadable(&error) =>
            {
                self.record_damage(path, 0, error.to_string());
            }
            read => return read,
        }
        self.set_aside = None;
        Ok(())
    }

    /// Replays the records that were set aside. They precede those of the write-ahead log.
    pub(crate) fn replay_set_aside(&mut self) -> Result<(), OpenError> {
        let Some(set_aside) = self.set_aside.take() else {
            return Ok(());
        };
        let (disk, dir) = (self.core.disk.clone(), self.core.dir.clone());
        // An install record has the vote of its time.
        let newest_vote = (self.core.vote, self.core.min_vote_index);
        set_aside.read(&*disk, (&dir, self.lsn), &mut |record| {
            self.replay(record).map_err(|error| OpenError::Io {
                operation: "replaying into",
                path: dir.clone(),
                error,
            })
        })?;
        (self.core.vote, self.core.min_vote_index) = newest_vote;
        Ok(())
    }

    /// Returns whether some records could not be replayed.
    pub(crate) fn has_unreplayed_records(&self) -> bool {
        let end = self.core.end_offset;
        self.damage.is_some() || self.unloadable.iter().any(|(s, ..)| s.next_offset > end)
    }

    /// Notes that this many durable files have all records that follow `state`.
    pub(crate) fn mark_set_aside(&mut self, mut state: PartitionState, files: u32) {
        let newest = self.newest();
        state.set_aside = Some(SetAside { files, newest });
        self.stored = Some(Box::new(state));
    }

    pub(super) fn take_unreplayed(&mut self) -> Option<Box<Unreplayed>> {
        let (newest, stored) = (self.newest(), self.stored.take());
        let unreplayed = Unreplayed {
            newest,
            stored,
            trim_damage: self.trim_damage,
        };
        self.has_unreplayed_records().then(|| Box::new(unreplayed))
    }

    fn newest(&self) -> LogId {
        self.newest_entry.max(self.core.last).unwrap_or_default()
    }
}

impl Inner {
    /// Returns the state for a checkpoint if the log's records are set aside.
    pub(super) fn state_before_replay(&self) -> Option<PartitionState> {
        let stored = self.unreplayed.as_ref()?.stored.as_deref()?;
        Some(PartitionState {
            vote: self.core.vote,
            min_vote_index: self.core.min_vote_index,
            ..stored.clone()
        })
    }
}

impl PartitionLog {
    /// Returns whether some acknowledged data of the partition is only in the write-ahead log.
    pub(crate) fn forbids_checkpoints(&self) -> bool {
        let unreplayed = &self.inner.lock().unreplayed;
        unreplayed.as_ref().is_some_and(|it| it.stored.is_none())
    }
}
