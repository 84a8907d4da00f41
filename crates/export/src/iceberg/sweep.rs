//! Deletes the files that no snapshot of a table in a folder has. With a catalog, the owner of the
//! table does this.

use std::{
    collections::HashSet,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::Result;
use tokio::time::Instant;

use super::{
    Table, catalog::Catalog, folder::KEPT_VERSIONS, loaded::Loaded, metadata::now_ms, names,
};

/// A younger file can belong to a commit that is being prepared.
const MIN_AGE: Duration = Duration::from_secs(24 * 60 * 60);
/// An exporter commits no file of this age. The rest of [`MIN_AGE`] allows for wrong clocks.
pub(super) const MAX_UNCOMMITTED_MS: i64 = MIN_AGE.as_millis() as i64 / 2;
const INTERVAL: Duration = Duration::from_secs(60 * 60);

impl Table {
    /// Must follow an own commit. A stalled exporter then has a conflict, and checks the age of its
    /// files again.
    pub(super) async fn sweep(&mut self) -> Result<()> {
        let is_due = self.swept_at.is_none_or(|it| it.elapsed() >= INTERVAL);
        if !is_due || !matches!(self.catalog, Catalog::Folder(_)) {
            return Ok(());
        }
        self.swept_at = Some(Instant::now());
        let (table, now) = (
            self.loaded()?,
            UNIX_EPOCH + Duration::from_millis(now_ms().unsigned_abs()),
        );
        let is_superseded = |name: &str| {
            names::version_of(name).is_some_and(|it| it + KEPT_VERSIONS < table.version)
        };
        let mut unused = HashSet::new();
        for directory in ["data", "metadata"] {
            let mut files = table.location.store.list_times(directory).await?;
            files.retain(|it| {
                now.duration_since(it.modified)
                    .is_ok_and(|age| age >= MIN_AGE)
            });
            files.retain(|it| names::is_own(&it.name) || is_superseded(&it.name));
            unused.extend(files.iter().map(|it| format!("{directory}/{}", it.name)));
        }
        if !unused.is_empty() {
            remove_used(table, &mut unused).await?;
        }
        for path in unused {
            table.location.store.delete(&path).await?;
        }
        Ok(())
    }
}

async fn remove_used(
    Loaded {
        metadata, location, ..
    }: &Loaded,
    paths: &mut HashSet<String>,
) -> Result<()> {
    let mut seen = HashSet::new();
    for snapshot in &metadata.snapshots {
        paths.remove(&location.path_of(&snapshot.manifest_list)?);
        for manifest in location.manifests(snapshot).await? {
            if seen.insert(manifest.url.clone()) {
                paths.remove(&location.path_of(&manifest.url)?);
                for entry in location.entries(&manifest).await? {
                    paths.remove(&location.path_of(&entry.file.url)?);
                }
            }
        }
    }
    Ok(())
}
