//! `quipu log verify`.

use std::{io::Write, path::Path, sync::Arc};

use anyhow::{Context, Result, ensure};
use quipu_storage::{
    inspect::verify,
    io::{Disk, RealDisk, check_wal_link},
};

use crate::terminal::stdout;

pub(super) fn run(dir: &Path) -> Result<()> {
    ensure!(
        dir.join("topics").is_dir(),
        "{} is not a data directory: it has no topics directory",
        dir.display()
    );
    check_wal_link(dir).with_context(|| format!("data directory {}", dir.display()))?;
    let disk: Arc<dyn Disk> =
        Arc::new(RealDisk::new(dir).with_context(|| dir.display().to_string())?);
    let report = verify(&disk)?;
    let mut out = stdout();
    for problem in &report.problems {
        writeln!(out, "CORRUPT: {problem}")?;
    }
    for index in &report.stale_indexes {
        let index = index.display();
        writeln!(
            out,
            "outdated index, which the broker rebuilds when it needs it: {index}"
        )?;
    }
    writeln!(
        out,
        "{} partitions, {} segments, {} batches in {} bytes, {} records in the write-ahead log",
        report.partitions, report.segments, report.batches, report.bytes, report.wal_records
    )?;
    let problems = report.problems.len();
    ensure!(
        problems == 0,
        "{problems} corrupt file ranges were found, and nothing was changed. A node of a cluster repairs corrupt segments from other replicas when it reads them. \
         For other files, keep this directory, and replace the node or restore a backup beside it"
    );
    writeln!(out, "no corruption found")?;
    Ok(())
}
