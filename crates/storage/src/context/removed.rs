//! The directories of removed partitions.
//!
//! When a partition is removed, its directory is renamed to `<partition>.<lsn>.gone`, and its files
//! are deleted at once. The empty directory stays until a checkpoint includes the removal. It shows
//! that the partition's records up to `lsn` are void. Without this marker, a replay would write
//! these records to a recreated partition, whose files have no space for them.

use std::{
    io,
    path::{Path, PathBuf},
};

use quipu_model::{PartitionId, PartitionKey, TopicId};

use super::Context;
use crate::{io::Disk, layout::partition_dir, wal::Lsn};

/// The number of removed partitions after which a checkpoint is requested. Otherwise, their
/// directories would accumulate on a node with few writes, on disk and in memory.
const REMOVALS_PER_CHECKPOINT: usize = 1000;
/// The suffix of these directories.
const REMOVED_SUFFIX: &str = ".gone";

/// The directory of a removed partition.
#[derive(Clone, Debug)]
pub(crate) struct RemovedDir {
    pub(crate) key: PartitionKey,
    pub(crate) path: PathBuf,
    /// The partition's records up to this LSN are void.
    pub(crate) lsn: Lsn,
}

impl RemovedDir {
    /// Parses the name of an entry in a topic's directory. Returns `None` if it is not the
    /// directory of a removed partition.
    pub(crate) fn parse(topic: TopicId, dir: &Path, name: &str) -> Option<Self> {
        let (partition, lsn) = name.strip_suffix(REMOVED_SUFFIX)?.split_once('.')?;
        let partition = PartitionId::new(partition.parse().ok()?);
        Some(Self {
            key: PartitionKey { topic, partition },
            path: dir.join(name),
            lsn: Lsn::new(lsn.parse().ok()?),
        })
    }

    /// Deletes the contents of the directory. If this fails, the next start tries again.
    pub(crate) fn empty(&self, disk: &dyn Disk) {
        let names = match disk.list(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return,
            names => names,
        };
        let emptied = names.and_then(|names| {
            let mut paths = names.iter().map(|name| self.path.join(name));
            paths.try_for_each(|path| {
                disk.discard_file(&path)
                    .or_else(|_| disk.remove_dir_all(&path))
            })
        });
        if let Err(error) = emptied {
            tracing::warn!(path = %self.path.display(), %error, "could not delete the files of a removed partition");
        }
    }
}

impl Context {
    /// Renames the directory of a removed partition durably, so that the partition can be created
    /// again. Returns `None` if there is no directory.
    ///
    /// # Errors
    /// Returns an error if the disk fails.
    pub(crate) fn rename_removed(
        &self,
        key: PartitionKey,
        lsn: Lsn,
    ) -> io::Result<Option<RemovedDir>> {
        self.recent_removals.lock().insert(key, lsn);
        let dir = partition_dir(key);
        let path = dir.with_added_extension(format!("{lsn}{REMOVED_SUFFIX}"));
        let removed = match self.disk.rename(&dir, &path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            renamed => Some(renamed.map(|()| RemovedDir { key, path, lsn })?),
        };
        // Sync even if there was nothing to rename: a rename from before a crash may not be durable
        // yet.
        let topic = dir.parent().unwrap_or(Path::new(""));
        if self.disk.exists(topic) {
            self.disk.sync_dir(topic)?;
        }
        if let Some(removed) = &removed {
            let mut waiting = self.removed.lock();
            waiting.push(removed.clone());
            if waiting.len().is_multiple_of(REMOVALS_PER_CHECKPOINT) {
                self.request_checkpoint();
            }
        }
        Ok(removed)
    }

    /// Deletes the directories of removed partitions if a checkpoint up to `reflected` includes the
    /// removal.
    pub(crate) fn forget_removed(&self, reflected: Lsn) {
        self.recent_removals
            .lock()
            .retain(|_, lsn| *lsn > reflected);
        let covered: Vec<_> = self
            .removed
            .lock()
            .extract_if(.., |removed| removed.lsn <= reflected)
            .collect();
        covered
            .iter()
            .for_each(|removed| self.remove_dir_now(&removed.path));
        let topics = covered.iter().filter_map(|removed| removed.path.parent());
        self.left_topics.lock().extend(topics.map(Path::to_owned));
    }

    /// Deletes the directories of topics that have no partitions here any more. The caller must
    /// ensure that no partition is created concurrently.
    pub(crate) fn remove_empty_topics(&self) {
        let left = std::mem::take(&mut *self.left_topics.lock());
        let is_empty = |dir: &&PathBuf| self.disk.list(dir).is_ok_and(|names| names.is_empty());
        let empty = left.iter().filter(is_empty);
        empty.for_each(|dir| self.remove_dir_now(dir));
    }
}
