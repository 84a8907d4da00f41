//! Opens and recovers the data directories of a node.

use std::{
    fs::{self, Permissions},
    io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use quipu_storage::{
    OpenError, RecoveryReport, Store, Stores, UnrecoveredStore,
    io::{Clock, RealDisk, place_wal},
};

use crate::{BrokerConfig, StartError, cluster::older_copy_error};

/// Returns the stores, and the sum of their reports.
pub(crate) async fn open_stores(
    config: &BrokerConfig,
    clock: Arc<dyn Clock>,
) -> Result<(Stores, RecoveryReport), StartError> {
    let mut opener = Opener {
        config: config.clone(),
        clock,
        report: RecoveryReport::default(),
    };
    tokio::task::spawn_blocking(move || Ok((opener.open_all()?, opener.report))).await?
}

struct Opener {
    config: BrokerConfig,
    clock: Arc<dyn Clock>,
    report: RecoveryReport,
}

impl Opener {
    fn open_all(&mut self) -> Result<Stores, StartError> {
        let (path, paths) = (
            self.config.data_dir.clone(),
            self.config.further_data_dirs.clone(),
        );
        // The page cache belongs to the machine, and the rate of compaction to the node.
        let (store, count) = (&mut self.config.store, paths.len() as u64 + 1);
        store.cached_bytes /= count;
        store.compaction_bytes_per_second = store.compaction_bytes_per_second.div_ceil(count);
        let first = self.open(path.clone(), None)?;
        let further = paths.into_iter().map(|it| self.open(it, Some(&first.1)));
        let further = further.collect::<Result<_, _>>()?;
        Stores::open(first, further).map_err(|error| match error {
            OpenError::OlderCopy => StartError::Refused(format!(
                "data directory {}: {}",
                path.display(),
                older_copy_error(self.config.node_id)
            )),
            error => error.into(),
        })
    }

    fn open(
        &mut self,
        path: PathBuf,
        first: Option<&Store>,
    ) -> Result<(PathBuf, Store), StartError> {
        let inaccessible = |error| StartError::DataDirectory {
            path: path.clone(),
            error,
        };
        let unusable = |error| match self.config.further_data_dirs.is_empty() {
            true => StartError::Open(error),
            false => StartError::OpenOneOfSeveral {
                path: path.clone(),
                error,
            },
        };
        let disk = Arc::new(open_disk(&path).map_err(inaccessible)?);
        let (clock, settings) = (Arc::clone(&self.clock), self.config.store.clone());
        let mut locked = UnrecoveredStore::open(disk, clock, settings).map_err(unusable)?;
        if let Some(first) = first {
            locked = locked.with_metrics_of(first);
        }
        let wal_dir = self.config.wal_dir.as_deref();
        place_wal(&path, locked.directory_id(), wal_dir).map_err(inaccessible)?;
        let (store, report) = locked.recover().map_err(unusable)?;
        self.count(&path, report);
        Ok((path, store))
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

/// A new data directory is private, because it will contain records and credentials.
fn open_disk(path: &Path) -> io::Result<RealDisk> {
    let is_new = !path.exists();
    let disk = RealDisk::new(path)?;
    if is_new {
        fs::set_permissions(path, Permissions::from_mode(0o700))?;
    }
    Ok(disk)
}
