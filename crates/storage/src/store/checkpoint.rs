//! Checkpoints. A checkpoint makes the data of the write-ahead log durable in its final place, so
//! that the log can discard it.

use std::{
    collections::{HashMap, HashSet},
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use super::{Partitions, Stored, ballast, format, stored_states::StoredStates};
use crate::{
    PartitionLog,
    context::Context,
    error::StorageFailure,
    io::{DiskFile, MAX_FILE_SYNCS, is_disk_full, is_unsupported, overlapped},
    log::CapturedPartition,
    wal::Lsn,
};

/// Deletions, and other checkpoints, wait for a running one.
const MAX_WRITE_BACK: Duration = Duration::from_secs(10);

/// What a checkpoint may leave on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layout {
    /// One file, which earlier releases can read.
    Whole,
    /// A base and its changes, if the states are large.
    Split,
}

/// Runs a checkpoint. A full disk is not a failure: no data is lost, and a later checkpoint may
/// find space.
pub(super) fn run(
    context: &Arc<Context>,
    partitions: &Partitions,
    stored: &Stored,
    layout: Layout,
) -> Result<(), StorageFailure> {
    let _alone = context.checkpointing.lock();
    // If a full disk had no room to set the unreplayed records of a partition aside, they exist
    // only in the write-ahead log. No part of it may be recycled until they are no longer needed.
    let held_by = partitions
        .read()
        .values()
        .find(|log| log.forbids_checkpoints())
        .map(|log| log.key());
    context.wal.set_held_by(held_by);
    if held_by.is_some() {
        return Ok(());
    }
    let started = context.clock.monotonic();
    let outcome = write(context, partitions, (&mut stored.lock(), layout));
    ballast::reserve(&*context.disk);
    match outcome {
        Ok(()) => {
            context.metrics.checkpoints.inc();
            let took = context.clock.monotonic() - started;
            context
                .metrics
                .checkpoint_seconds
                .observe(took.as_secs_f64());
            Ok(())
        }
        Err((_, path, error)) if is_disk_full(&error) => {
            tracing::warn!(path = %path.display(), %error, "no room for a checkpoint: free space on the disk");
            Ok(())
        }
        Err((operation, path, error)) => Err(context.wal.fail(operation, &path, error)),
    }
}

type Step<T> = Result<T, (&'static str, PathBuf, io::Error)>;

type Target<'a> = (&'a mut StoredStates, Layout);

fn write(context: &Context, partitions: &Partitions, target: Target<'_>) -> Step<()> {
    // The states captured below include every WAL record up to `reflected`. A partition that is
    // created after this line has no earlier records, so it does not matter whether it is captured.
    let reflected = context.wal.last_submitted();
    let mut logs: Vec<Arc<PartitionLog>> = partitions.read().values().cloned().collect();
    logs.sort_unstable_by_key(|log| log.key());
    let outcome = seal(&logs)
        .and_then(|()| summarize(&logs))
        .and_then(|()| retire_producers(&logs))
        .and_then(|()| write_states(context, reflected, &logs, target));
    if outcome.is_err() {
        logs.iter().for_each(|log| log.discard_capture());
    }
    outcome
}

/// Seals the closed segments. If the disk is too full for the seals, the checkpoint continues
/// without them, because it can still free space.
fn seal(logs: &[Arc<PartitionLog>]) -> Step<()> {
    for log in logs {
        match log.seal_closed() {
            Err(error) if !is_disk_full(&error) => {
                return Err(("seal", format!("partition {}", log.key()).into(), error));
            }
            _ => {}
        }
    }
    Ok(())
}

/// The flush of the checkpoint follows, so a crash leaves the batches that a summary describes.
fn summarize(logs: &[Arc<PartitionLog>]) -> Step<()> {
    let summarized = logs.iter().try_for_each(|log| log.summarize());
    summarized.map_err(|(path, error)| ("write", path, error))
}

fn retire_producers(logs: &[Arc<PartitionLog>]) -> Step<()> {
    let retired = logs.iter().try_for_each(|log| log.retire_producers());
    retired.map_err(|(path, error)| ("write", path, error))
}

fn write_states(
    context: &Context,
    reflected: Lsn,
    logs: &[Arc<PartitionLog>],
    (stored, layout): Target<'_>,
) -> Step<()> {
    let mut captured: Vec<_> = logs
        .iter()
        .filter_map(|log| Some((log, log.capture()?)))
        .collect();
    // A stored state must not be ahead of the write-ahead log, because Raft would interpret the
    // missing entries as purged. The flush also writes the captured batches to their segments.
    context.flush().map_err(|failure| {
        (
            failure.operation,
            failure.path,
            io::Error::other(failure.error),
        )
    })?;
    sync_segments(context, captured.iter().map(|(_, captured)| captured))?;
    let states = captured.iter_mut();
    let states = states.map(|(log, it)| (log.key(), it.state.take()));
    let min_base_bytes = (layout == Layout::Split).then_some(context.config.min_split_state_bytes);
    stored
        .store(&*context.disk, reflected, states.collect(), min_base_bytes)
        .map_err(|error| ("write", format::RAFT_STATE_FILE.into(), error))?;
    context.wal.recycle(reflected);
    context.forget_removed(reflected);
    captured
        .iter()
        .for_each(|(log, captured)| log.finish_checkpoint(captured));
    Ok(())
}

/// Spreads the writes of a checkpoint that only the amount of data has caused. The rest is written
/// at once when the write-ahead log has used half of its room.
fn write_back(context: &Context, files: &[&dyn DiskFile]) -> Result<(), (usize, io::Error)> {
    let (config, end) = (&context.config, context.clock.monotonic() + MAX_WRITE_BACK);
    let has_time = || {
        context.wal.needs_checkpoint(config.checkpoint_bytes)
            && !context.wal.needs_checkpoint(config.wal_max_bytes / 2)
            && context.clock.monotonic() < end
    };
    context.disk.write_back(files, &has_time)
}

/// Makes the content and the names of unsealed segments durable.
fn sync_segments<'a>(
    context: &Context,
    captured: impl Iterator<Item = &'a CapturedPartition>,
) -> Step<()> {
    let unsynced: HashMap<_, _> = captured
        .flat_map(|captured| captured.unsynced.iter().cloned())
        .collect();
    let (paths, files): (Vec<_>, Vec<_>) =
        unsynced.iter().map(|(path, file)| (path, &**file)).unzip();
    let failed = |(index, error): (usize, _)| ("sync", paths[index].clone(), error);
    if files.len() > MAX_FILE_SYNCS {
        write_back(context, &files).map_err(failed)?;
        let root = |error| ("sync", PathBuf::from("the file system"), error);
        match context.disk.sync_all() {
            Err(error) if is_unsupported(&error) => {}
            synced => return synced.map_err(root),
        }
    }
    let numbered: Vec<_> = unsynced.values().cloned().enumerate().collect();
    let synced = overlapped(&*context.disk, numbered.len(), numbered, |(index, file)| {
        file.sync().map_err(|error| (index, error))
    });
    synced.map_err(failed)?;
    let dirs: HashSet<_> = paths
        .iter()
        .filter_map(|path| path.parent().map(Path::to_owned))
        .collect();
    for dir in dirs {
        context
            .disk
            .sync_dir(&dir)
            .map_err(|error| ("sync", dir, error))?;
    }
    Ok(())
}
