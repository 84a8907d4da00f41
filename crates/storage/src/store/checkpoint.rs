//! Checkpoints. A checkpoint makes the data of the write-ahead log durable in its final place, so
//! that the log can discard it.

use std::{
    collections::{HashMap, HashSet},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::{Partitions, ballast, format};
use crate::{
    PartitionLog,
    context::Context,
    error::StorageFailure,
    io::{MAX_FILE_SYNCS, is_disk_full, is_unsupported},
    log::CapturedPartition,
    wal::Lsn,
};

/// Runs a checkpoint. A full disk is not a failure: no data is lost, and a later checkpoint may
/// find space.
pub(super) fn run(context: &Arc<Context>, partitions: &Partitions) -> Result<(), StorageFailure> {
    let _running = context.checkpointing.lock();
    // If a damaged partition could not replay all of its records, they exist only in the
    // write-ahead log. No part of the log may be recycled until this partition is removed.
    if partitions
        .read()
        .values()
        .any(|log| log.has_unreplayed_records())
    {
        return Ok(());
    }
    let started = context.clock.monotonic();
    let outcome = write(context, partitions);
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

fn write(context: &Context, partitions: &Partitions) -> Step<()> {
    // The states captured below include every WAL record up to `reflected`. A partition that is
    // created after this line has no earlier records, so it does not matter whether it is captured.
    let reflected = context.wal.last_submitted();
    let logs: Vec<Arc<PartitionLog>> = partitions.read().values().cloned().collect();
    let outcome = seal(&logs).and_then(|()| write_states(context, reflected, &logs));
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

fn write_states(context: &Context, reflected: Lsn, logs: &[Arc<PartitionLog>]) -> Step<()> {
    let captured: Vec<_> = logs
        .iter()
        .filter_map(|log| Some((log, log.capture()?)))
        .collect();
    sync_segments(context, captured.iter().map(|(_, captured)| captured))?;
    // A stored state must not be ahead of the write-ahead log, because Raft would interpret the
    // missing entries as purged.
    context.flush().map_err(|failure| {
        (
            failure.operation,
            failure.path,
            io::Error::other(failure.error),
        )
    })?;
    let states: Vec<_> = captured
        .iter()
        .map(|(_, captured)| captured.state.clone())
        .collect();
    let disk = &*context.disk;
    ballast::lend(disk, || format::write_raft_state(disk, reflected, &states))
        .map_err(|error| ("write", format::RAFT_STATE_FILE.into(), error))?;
    context.wal.recycle(reflected);
    context.forget_removed(reflected);
    captured
        .iter()
        .for_each(|(log, captured)| log.finish_checkpoint(captured));
    Ok(())
}

/// Makes the content and the names of unsealed segments durable.
fn sync_segments<'a>(
    context: &Context,
    captured: impl Iterator<Item = &'a CapturedPartition>,
) -> Step<()> {
    let files: HashMap<_, _> = captured
        .flat_map(|captured| captured.unsynced.iter().cloned())
        .collect();
    if files.len() > MAX_FILE_SYNCS {
        let root = |error| ("sync", PathBuf::from("the file system"), error);
        match context.disk.sync_all() {
            Err(error) if is_unsupported(&error) => {}
            synced => return synced.map_err(root),
        }
    }
    let dirs: HashSet<_> = files
        .keys()
        .filter_map(|path| path.parent().map(Path::to_owned))
        .collect();
    let (paths, files): (Vec<_>, Vec<_>) = files.iter().map(|(path, file)| (path, &**file)).unzip();
    let synced = context.disk.sync_files(&files);
    synced.map_err(|(index, error)| ("sync", paths[index].clone(), error))?;
    for dir in dirs {
        context
            .disk
            .sync_dir(&dir)
            .map_err(|error| ("sync", dir, error))?;
    }
    Ok(())
}
