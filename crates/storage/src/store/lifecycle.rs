//! Creation and removal of partitions. A removed partition can be created again.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    sync::{Arc, mpsc},
};

use quipu_model::{PartitionKey, TopicConfig};

use super::{Store, format::io_error};
use crate::{
    PartitionLog,
    error::{OpenError, StorageFailure},
    io::is_disk_full,
    layout::partition_dir,
    log::RecoveringLog,
};

impl Store {
    /// Creates an empty partition, or returns the existing one with the new settings.
    ///
    /// # Errors
    /// Returns an error if the directory cannot be created.
    pub fn create_partition(
        &self,
        key: PartitionKey,
        config: TopicConfig,
    ) -> Result<Arc<PartitionLog>, OpenError> {
        let mut logs = self.create_partitions(&[(key, config)])?;
        logs.pop().ok_or_else(|| OpenError::Io {
            operation: "creating",
            path: partition_dir(key),
            error: io::ErrorKind::NotFound.into(),
        })
    }

    /// Like [`Self::create_partition`], but for many partitions. Each parent directory is synced
    /// only once.
    ///
    /// # Errors
    /// Returns an error if a directory cannot be created. Some of the partitions may exist then.
    pub fn create_partitions(
        &self,
        partitions: &[(PartitionKey, TopicConfig)],
    ) -> Result<Vec<Arc<PartitionLog>>, OpenError> {
        let _alone = self.lifecycle.lock();
        let absent = |key: &PartitionKey| self.partition(*key).is_none();
        let dirs = partitions
            .iter()
            .map(|(key, _)| key)
            .filter(|key| absent(key));
        self.make_dirs(dirs.map(|key| partition_dir(*key)))?;
        partitions
            .iter()
            .map(|(key, config)| self.create_log(*key, config.clone()))
            .collect()
    }

    /// Creates directories and makes their names durable. A directory that a crash has undone
    /// would take synced segments with it.
    fn make_dirs(&self, dirs: impl Iterator<Item = PathBuf>) -> Result<(), OpenError> {
        let mut parents = BTreeSet::new();
        for dir in dirs {
            let made = self.context.disk.create_dir_all(&dir);
            made.map_err(|error| io_error("creating", &dir, error))?;
            parents.extend(dir.ancestors().skip(1).map(Path::to_owned));
        }
        for parent in parents {
            let synced = self.context.disk.sync_dir(&parent);
            synced.map_err(|error| {
                // The names may be lost, and the next sync would succeed without them.
                if !is_disk_full(&error) {
                    let error = io::Error::new(error.kind(), error.to_string());
                    self.context.wal.fail("sync", &parent, error);
                }
                io_error("syncing", &parent, error)
            })?;
        }
        Ok(())
    }

    fn create_log(
        &self,
        key: PartitionKey,
        config: TopicConfig,
    ) -> Result<Arc<PartitionLog>, OpenError> {
        if let Some(log) = self.partition(key) {
            log.set_config(config);
            return Ok(log);
        }
        let (disk, now) = (Arc::clone(&self.context.disk), self.context.clock.now());
        let dir = partition_dir(key);
        let mut recovering = RecoveringLog::new(disk, dir.clone(), key, config.clone(), now);
        recovering.skip_records_through(self.context.wal.last_submitted());
        let log = recovering.finish(Arc::clone(&self.context));
        let log = log.map_err(|error| io_error("creating", &dir, error))?;
        log.set_config(config);
        if !self.context.recent_removals.lock().contains_key(&key) {
            log.mark_without_history();
        }
        self.partitions.write().insert(key, Arc::clone(&log));
        Ok(log)
    }

    /// Removes a partition and its files. Does nothing if it does not exist. Writes through
    /// remaining handles fail from then on. Blocks until the removal is durable.
    ///
    /// # Errors
    /// Returns an error if the store has failed.
    pub fn remove_partition(&self, key: PartitionKey) -> Result<(), StorageFailure> {
        let _alone = self.lifecycle.lock();
        let Some(log) = self.partitions.write().remove(&key) else {
            return Ok(());
        };
        self.context.compacted.lock().remove(&key);
        let (sender, flushed) = mpsc::sync_channel(1);
        let done = move |result| {
            let _ = sender.send(result);
        };
        log.remove(Box::new(done))?;
        self.context.indexing.remove(key);
        self.context.wait_flushed(&flushed)?;
        self.context.note_deletion(self.context.config.erase_within);
        // A later write of its tails would not find the files.
        self.context.wal.write_segments()?;
        // A checkpoint that captured the partition before its removal still uses the directory.
        let _no_checkpoint = self.context.checkpointing.lock();
        self.context.remove_empty_topics();
        let removal = self.context.wal.last_submitted();
        let removed = self.context.rename_removed(key, removal).map_err(|error| {
            let dir = partition_dir(key);
            self.context.wal.fail("remove", &dir, error)
        })?;
        // Deleting the files can take a while, and must not delay creating the partition again.
        if let Some(removed) = removed {
            self.context.empty_dir(removed);
        }
        Ok(())
    }
}
