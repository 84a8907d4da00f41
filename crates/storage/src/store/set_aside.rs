//! Copies the records of partitions whose replay has stopped out of the write-ahead log, so that
//! the other partitions get their checkpoints. See `log::unreplayed`.

use std::{
    collections::{BTreeMap, HashMap, btree_map::Entry},
    path::PathBuf,
};

use quipu_model::{PartitionKey, TopicConfig};

use super::format::{io_error, read_raft_state};
use crate::{
    OpenError,
    io::{Disk, is_disk_full},
    layout::partition_dir,
    log::{PartitionState, RecoveringLog},
    wal::{Lsn, RecordKind, ReplayedWal, SetAsideWriter, set_aside_path},
};

/// A partition whose records are being set aside.
struct Target {
    /// The state from which its replay began.
    state: PartitionState,
    /// The number of its complete files.
    files: u32,
    /// The file of this start, which exists only if there are records for it.
    path: PathBuf,
}

/// Sets the records aside. If the disk has no room for them, they stay in the write-ahead log, and
/// forbid checkpoints. `removals` has the LSN of the last removal of each recreated partition.
pub(super) fn run(
    disk: &dyn Disk,
    wal: &ReplayedWal,
    logs: &mut HashMap<PartitionKey, Box<RecoveringLog>>,
    removals: &HashMap<PartitionKey, Lsn>,
) -> Result<(), OpenError> {
    let stopped = logs.iter().filter(|(_, log)| log.has_unreplayed_records());
    let keys: Vec<_> = stopped.map(|(key, _)| *key).collect();
    if keys.is_empty() {
        return Ok(());
    }
    let mut targets = targets(disk, keys, removals)?;
    match write(disk, wal, &mut targets) {
        Err(OpenError::Io { path, error, .. }) if is_disk_full(&error) => {
            tracing::warn!(
                path = %path.display(),
                %error,
                "no room for the records of a damaged partition, so no disk space is freed until \
                 its repair: free space on the disk, and restart the node"
            );
            let mut begun = targets.values().filter(|it| disk.exists(&it.path));
            return begun.try_for_each(|Target { path, .. }| {
                let removed = disk.remove_file(path);
                removed.map_err(|error| io_error("removing", path, error))
            });
        }
        written => written?,
    }
    for (key, target) in targets {
        if let Some(log) = logs.get_mut(&key) {
            log.mark_set_aside(target.state, target.files);
        }
    }
    Ok(())
}

/// Reads the checkpoint again, so that a start without damage need not keep its states.
fn targets(
    disk: &dyn Disk,
    keys: Vec<PartitionKey>,
    removals: &HashMap<PartitionKey, Lsn>,
) -> Result<BTreeMap<PartitionKey, Target>, OpenError> {
    let (_, states) = read_raft_state(disk)?;
    let mut states: HashMap<_, _> = states.into_iter().map(|it| (it.key, it)).collect();
    let target = |key| {
        let removal = removals.get(&key).copied().unwrap_or_default();
        let stored = states.remove(&key).filter(|state| state.lsn >= removal);
        let state = stored.unwrap_or_else(|| PartitionState {
            key,
            lsn: removal,
            segment_bytes: TopicConfig::default().segment_bytes,
            ..PartitionState::default()
        });
        let files = state.set_aside.map_or(0, |it| it.files);
        let path = set_aside_path(&partition_dir(key), files + 1);
        (key, Target { state, files, path })
    };
    Ok(keys.into_iter().map(target).collect())
}

/// Writes the new files durably. No checkpoint counts them yet, so a crash makes them void.
fn write(
    disk: &dyn Disk,
    wal: &ReplayedWal,
    targets: &mut BTreeMap<PartitionKey, Target>,
) -> Result<(), OpenError> {
    let mut writers = BTreeMap::new();
    wal.read_again(&mut |record| {
        let is_needed = |target: &&Target| {
            record.lsn > target.state.lsn
                && !matches!(record.kind, RecordKind::Vote | RecordKind::Mark)
        };
        let Some(Target { state, path, .. }) = targets.get(&record.key).filter(is_needed) else {
            return Ok(());
        };
        let failed = |error| io_error("writing", path, error);
        let writer = match writers.entry(record.key) {
            Entry::Occupied(begun) => begun.into_mut(),
            Entry::Vacant(place) => {
                place.insert(SetAsideWriter::create(disk, path, state.lsn).map_err(failed)?)
            }
        };
        writer.append(record).map_err(failed)
    })?;
    for (key, target) in targets {
        if let Some(writer) = writers.remove(key) {
            writer
                .finish()
                .and_then(|()| disk.sync_dir(&partition_dir(*key)))
                .map_err(|error| io_error("writing", &target.path, error))?;
            target.files += 1;
        }
    }
    Ok(())
}
