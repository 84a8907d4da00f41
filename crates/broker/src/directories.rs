//! Opens and recovers the data directories of a node.

use std::{
    fs::{self, Permissions},
    io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use quipu_storage::{
    OpenError, RecoveryProgress, RecoveryReport, Store, Stores, UnrecoveredStore,
    io::{Clock, Disk, RealDisk, place_wal},
};

use crate::{BrokerConfig, StartError, cluster::older_copy_error};

/// The time between two lines about the progress of a recovery.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the stores, the disk of the first one, and the sum of their reports.
pub(crate) async fn open_stores(
    config: &BrokerConfig,
    clock: Arc<dyn Clock>,
    progress: &Arc<RecoveryProgress>,
) -> Result<(Stores, Arc<dyn Disk>, RecoveryReport), StartError> {
    let mut opener = Opener {
        config: config.clone(),
        clock,
        progress: Arc::clone(progress),
        report: RecoveryReport::default(),
    };
    let mut opening = tokio::task::spawn_blocking(move || {
        let (stores, disk) = opener.open_all()?;
        Ok((stores, disk, opener.report))
    });
    loop {
        match tokio::time::timeout(REPORT_INTERVAL, &mut opening).await {
            Ok(opened) => return opened?,
            Err(_) => tracing::info!("the node is starting: {progress}"),
        }
    }
}

struct Opener {
    config: BrokerConfig,
    clock: Arc<dyn Clock>,
    progress: Arc<RecoveryProgress>,
    report: RecoveryReport,
}

impl Opener {
    fn open_all(&mut self) -> Result<(Stores, Arc<dyn Disk>), StartError> {
        let (path, paths) = (
            self.config.data_dir.clone(),
            self.config.further_data_dirs.clone(),
        );
        // The page cache belongs to the machine, and the limits of compaction to the node.
        let (store, count) = (&mut self.config.store, paths.len() as u64 + 1);
        store.cached_bytes /= count;
        store.max_cached_bytes /= count;
        store.compaction_memory_bytes /= count as usize;
        store.compaction_bytes_per_second = store.compaction_bytes_per_second.div_ceil(count);
        check_paths(&self.config)?;
        let (used, new): (Vec<_>, Vec<_>) = paths.into_iter().partition(|it| is_data_dir(it));
        let (first, disk) = self.open(&path, None)?;
        let first = (path.clone(), first);
        let used = self.open_further(used, &first.1)?;
        let opened = Stores::open(first, used, |first| self.open_further(new, first));
        opened.map(|it| (it, disk)).map_err(|error| match error {
            StartError::Open(OpenError::OlderCopy) => StartError::Refused(format!(
                "data directory {}: {}",
                path.display(),
                older_copy_error(self.config.node_id)
            )),
            error => error,
        })
    }

    fn open_further(
        &mut self,
        paths: Vec<PathBuf>,
        first: &Store,
    ) -> Result<Vec<(PathBuf, Store)>, StartError> {
        let further = paths.into_iter().map(|path| {
            let (store, _) = self.open(&path, Some(first))?;
            Ok((path, store))
        });
        further.collect()
    }

    fn open(
        &mut self,
        path: &Path,
        first: Option<&Store>,
    ) -> Result<(Store, Arc<dyn Disk>), StartError> {
        let inaccessible = |error| StartError::DataDirectory {
            path: path.to_owned(),
            error,
        };
        let unusable = |error| match self.config.further_data_dirs.is_empty() {
            true => StartError::Open(error),
            false => StartError::OpenOneOfSeveral {
                path: path.to_owned(),
                error,
            },
        };
        let disk: Arc<dyn Disk> = Arc::new(open_disk(path).map_err(inaccessible)?);
        let (clock, settings) = (Arc::clone(&self.clock), self.config.store.clone());
        let mut locked =
            UnrecoveredStore::open(Arc::clone(&disk), clock, settings).map_err(unusable)?;
        locked = locked.with_progress(Arc::clone(&self.progress));
        if let Some(first) = first {
            locked = locked.with_metrics_of(first);
        }
        let wal_dir = self.config.wal_dir.as_deref();
        place_wal(path, locked.directory_id(), wal_dir).map_err(inaccessible)?;
        let (store, report) = locked.recover().map_err(unusable)?;
        self.count(path, report);
        Ok((store, disk))
    }

    fn count(&mut self, path: &Path, report: RecoveryReport) {
        if report.torn_bytes > 0 || report.records_replayed > 0 {
            tracing::info!(
                path = %path.display(),
                partitions = report.partitions,
                replayed_records = report.records_replayed,
                replayed_bytes = report.bytes_replayed,
                torn_bytes = report.torn_bytes,
                recovery_ms = report.took_ms,
                "the data directory was recovered"
            );
        }
        let sum = &mut self.report;
        sum.partitions += report.partitions;
        sum.records_replayed += report.records_replayed;
        sum.bytes_replayed += report.bytes_replayed;
        sum.torn_bytes += report.torn_bytes;
        sum.took_ms += report.took_ms;
        sum.damaged.extend(report.damaged);
    }
}

pub(crate) fn is_data_dir(path: &Path) -> bool {
    path.join("FORMAT").exists()
}

/// Returns an absolute path without links, also if its last parts do not exist yet.
fn resolve(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_default();
    let resolved = path.ancestors().find_map(|existing| {
        Some(
            existing
                .canonicalize()
                .ok()?
                .join(path.strip_prefix(existing).ok()?),
        )
    });
    resolved.unwrap_or(path)
}

/// Refuses mistaken paths before anything is written, because a directory cannot leave its node.
fn check_paths(config: &BrokerConfig) -> Result<(), StartError> {
    let refuse = |message: String| Err(StartError::Refused(message));
    if let Some(file) = config.directories().find(|it| it.is_file()) {
        return refuse(format!("{} is a file: give a directory", file.display()));
    }
    let all: Vec<_> = config
        .directories()
        .take(1 + config.further_data_dirs.len())
        .collect();
    for (index, dir) in all.iter().enumerate() {
        let (name, resolved) = (dir.display(), resolve(dir));
        let overlaps = |other: &&&PathBuf| {
            resolved.starts_with(resolve(other)) || resolve(other).starts_with(&resolved)
        };
        if let Some(other) = all[..index].iter().find(overlaps) {
            let other = other.display();
            return refuse(format!(
                "the data directories {other} and {name} overlap: give separate directories, each once"
            ));
        }
        // A path through the link `wal` resolves to another disk.
        let is_inside = |wal_dir: &&PathBuf| {
            let mut above = wal_dir.ancestors().skip(1).filter(|it| it.exists());
            (resolve(wal_dir).starts_with(&resolved) || above.any(|it| resolve(it) == resolved))
                && resolve(wal_dir) != resolved
        };
        if let Some(wal_dir) = config.wal_dir.as_ref().filter(is_inside) {
            return refuse(format!(
                "--wal-dir {} is inside the data directory {name}: give a directory on another disk, or omit the option",
                wal_dir.display()
            ));
        }
        if index > 0 && is_data_dir(dir) && !is_data_dir(all[0]) {
            return refuse(format!(
                "the first data directory {} is empty, but {name} has data: mount its disk, or give the node's original directory first",
                all[0].display()
            ));
        }
        // An interrupted creation leaves `LOCK`.
        let mut entries = fs::read_dir(dir).into_iter().flatten().flatten();
        if index > 0
            && !dir.join("LOCK").exists()
            && !is_data_dir(dir)
            && entries.any(|it| it.file_name() != "lost+found")
        {
            return refuse(format!(
                "the new data directory {name} is not empty: give an empty directory"
            ));
        }
    }
    Ok(())
}

/// A new data directory is private, because it will contain records and credentials.
fn open_disk(path: &Path) -> io::Result<RealDisk> {
    let is_new = !path.exists();
    let disk = RealDisk::new(path)?;
    if is_new {
        fs::set_permissions(path, Permissions::from_mode(0o700))?;
    }
    Ok(disk)
}
