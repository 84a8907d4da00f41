//! Checks that the data files of a table exist.

use std::collections::{HashMap, HashSet};

use anyhow::{Result, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use quipu_client::Offset;

use super::{
    Table,
    commit::NewSnapshot,
    loaded::Loaded,
    manifest_property,
    manifests::{DataFile, Status},
    rollback::last_row_property,
};
use crate::{
    history::{Cause, Gap},
    report::command_with,
    store::Write,
    stored::PARTITION,
    task::{Outdated, Task},
};

const PARALLEL_REQUESTS: usize = 16;

/// What earlier checks have found, so that a check costs one listing.
#[derive(Default)]
pub(super) struct Presence {
    /// The data files of each manifest.
    files: HashMap<String, Vec<String>>,
    /// The files that exist, but that the listing does not show.
    unlisted: HashSet<String>,
}

impl Presence {
    async fn missing(&mut self, table: &Loaded) -> Result<HashSet<String>> {
        let (location, mut manifests) = (&table.location, table.manifests().await?);
        manifests.retain(|it| it.has_data);
        self.files
            .retain(|url, _| manifests.iter().any(|it| it.url == *url));
        for manifest in &manifests {
            if !self.files.contains_key(&manifest.url) {
                let entries = location.entries(manifest).await?.into_iter();
                self.files.insert(
                    manifest.url.clone(),
                    entries.map(|it| it.file.url).collect(),
                );
            }
        }
        // The credentials of a catalog need not allow a listing.
        let names = location.store.list("data", "").await.unwrap_or_default();
        let listed: HashSet<_> = names
            .iter()
            .map(|it| location.url_of(&format!("data/{it}")))
            .collect();
        let others: Vec<_> = self
            .files
            .values()
            .flatten()
            .filter(|it| !listed.contains(*it))
            .collect();
        let unknown = others.iter().filter(|it| !self.unlisted.contains(**it));
        let checks = unknown.map(async |url| {
            let file = location.file(url)?;
            anyhow::Ok((!file.store.exists(&file.path).await?).then(|| (*url).clone()))
        });
        let missing: Vec<_> = stream::iter(checks)
            .buffered(PARALLEL_REQUESTS)
            .try_collect()
            .await?;
        let missing: HashSet<_> = missing.into_iter().flatten().collect();
        self.unlisted = others
            .into_iter()
            .filter(|it| !missing.contains(*it))
            .cloned()
            .collect();
        Ok(missing)
    }
}

impl Table {
    /// With `--resume`, this removes the missing files from the table, and stores their gaps.
    pub(super) async fn check_files(&mut self, task: &Task) -> Result<()> {
        let Some(table) = &self.loaded else {
            return Ok(());
        };
        let missing = self.presence.missing(table).await?;
        let Some(url) = missing.iter().min() else {
            return Ok(());
        };
        // The owner can have compacted the table and expired this snapshot meanwhile.
        let checked = table.metadata.current_snapshot_id;
        self.reload().await?;
        let table = self.loaded()?;
        ensure!(table.metadata.current_snapshot_id == checked, Outdated);
        ensure!(
            task.resumes,
            "{} lacks {} of its files, such as {url:?}: restore them, or to store these gaps and continue, {}",
            task.place,
            missing.len(),
            command_with(&task.args, &["--resume"])
        );
        let (mut manifest, mut entries) = (task.manifest.clone(), table.entries().await?);
        for entry in entries
            .iter_mut()
            .filter(|it| missing.contains(&it.file.url))
        {
            entry.status = Status::Deleted;
            manifest.history.accept(&gap_of(table, &entry.file)?);
        }
        manifest.raise_version();
        let mut kept = table.manifests().await?;
        kept.retain(|it| !it.has_data);
        let snapshot = NewSnapshot {
            operation: "delete",
            ..NewSnapshot::replace(entries, kept)
        };
        let mut properties = manifest_property(&manifest)?;
        properties.extend([last_row_property(None)]);
        if self.commit(snapshot, properties).await? == Write::Done {
            eprintln!(
                "warning: {} has stored a gap for each of {} missing files",
                task.place,
                missing.len()
            );
        }
        Err(Outdated.into())
    }
}

fn gap_of(table: &Loaded, file: &DataFile) -> Result<Gap> {
    let schema = table.metadata.schema()?;
    let partitions = file
        .bounds(schema.id_of(PARTITION))
        .filter(|it| it.start() == it.end());
    let positions = file
        .bounds(schema.id_of("_offset"))
        .unwrap_or(0..=i64::MAX - 1);
    let [first, last] =
        [positions.start(), positions.end()].map(|it| Offset::new(it.unsigned_abs()));
    let reason = format!("the file {:?} with {} rows is missing", file.url, file.rows);
    let partition = partitions.and_then(|it| u32::try_from(*it.start()).ok());
    Ok(Gap::new(
        partition,
        first..last.plus(1),
        Cause::MissingFile,
        reason,
    ))
}
