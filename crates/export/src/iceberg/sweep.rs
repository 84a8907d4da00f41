//! Deletes the files that no snapshot of a table in a folder has. With a catalog, the owner of the
//! table does this.

use std::{
    collections::HashSet,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Result, bail};
use tokio::time::Instant;

use super::{Table, catalog::Catalog, folder::first_needed_version, loaded::Loaded, names};
use crate::clock::now_ms;

/// A younger file can belong to a commit that is being prepared.
const MIN_AGE: Duration = Duration::from_secs(24 * 60 * 60);
/// An exporter commits no file of this age. The rest of [`MIN_AGE`] allows for wrong clocks.
pub(super) const MAX_UNCOMMITTED_MS: i64 = MIN_AGE.as_millis() as i64 / 2;
const INTERVAL: Duration = Duration::from_secs(60 * 60);

impl Table {
    /// Must follow an own commit. A stalled exporter then has a conflict, and checks the age of its
    /// files again.
    pub(super) async fn sweep(&mut self) -> Result<()> {
        if !matches!(self.catalog, Catalog::Folder(_)) {
            return Ok(());
        }
        let is_due = self.swept_at.is_none_or(|it| it.elapsed() >= INTERVAL);
        if is_due && let Some(name) = self.stranger().await? {
            bail!(
                "its location also has the file {name:?} of another export or table: export to a new place"
            );
        }
        delete_old_versions(self.loaded()?).await?;
        if !is_due {
            return Ok(());
        }
        self.swept_at = Some(Instant::now());
        let (table, now) = (
            self.loaded()?,
            UNIX_EPOCH + Duration::from_millis(now_ms().unsigned_abs()),
        );
        let mut unused = HashSet::new();
        for directory in ["data", "metadata"] {
            let mut files = table.location.store.list_times(directory).await?;
            files.retain(|it| {
                now.duration_since(it.modified)
                    .is_ok_and(|age| age >= MIN_AGE)
            });
            files.retain(|it| names::is_own(&it.name));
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

async fn delete_old_versions(table: &Loaded) -> Result<()> {
    let (store, first) = (&table.location.store, first_needed_version(table));
    let files = store.list("metadata", "v").await?;
    for version in files
        .iter()
        .filter_map(|it| names::version_of(it))
        .filter(|it| *it < first)
    {
        store.delete(&names::version(version)).await?;
    }
    Ok(())
}

async fn remove_used(
    Loaded {
        metadata, location, ..
    }: &Loaded,
    paths: &mut HashSet<String>,
) -> Result<()> {
    let mut seen = HashSet::new();
    let mut keep = |url: &str| location.path_of(url).map(|it| paths.remove(&it));
    for snapshot in &metadata.snapshots {
        keep(&snapshot.manifest_list);
        for manifest in location.manifests(snapshot).await? {
            if seen.insert(manifest.url.clone()) {
                keep(&manifest.url);
                for entry in location.entries(&manifest).await? {
                    keep(&entry.file.url);
                }
            }
        }
    }
    Ok(())
}
