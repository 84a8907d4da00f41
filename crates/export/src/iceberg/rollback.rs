//! Notices that the owner has rolled a table back, and continues from there.
//!
//! Properties do not roll back with the snapshots, so their offsets then claim rows that are gone.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail};
use quipu_client::Offset;

use super::{
    Table,
    commit::MAX_ATTEMPTS,
    loaded::Loaded,
    metadata::{END_OFFSETS, Ends, Properties, SNAPSHOT, all_ends, ends_property},
};
use crate::{manifest::Manifest, rows::RowId, store::Write, transient::Transient};

/// A row of the last commit with rows. It tells what the snapshots no longer do after their expiry.
const LAST_ROW: &str = "quipu.last-row";

pub(super) fn last_row_property(row: Option<RowId>) -> (String, String) {
    let text = row.map(|it| format!("{}/{}", it.partition, it.position));
    (
        LAST_ROW.to_owned(),
        text.unwrap_or_else(|| "none".to_owned()),
    )
}

fn pair(text: &str) -> Option<(i64, i64)> {
    let (first, second) = text.split_once('/')?;
    Some((first.parse().ok()?, second.parse().ok()?))
}

impl Table {
    pub(super) async fn check_rollback(&mut self) -> Result<()> {
        let (place, Some(id)) = (self.place(), self.lost_snapshot().await?) else {
            return Ok(());
        };
        bail!(
            "{place} was rolled back or has lost its last rows, so it lacks records that count as exported: make snapshot {id} current again, or repeat the command with --resume to export them again"
        )
    }

    /// Returns the id of the last snapshot of an exporter, if the table lacks its rows.
    async fn lost_snapshot(&mut self) -> Result<Option<i64>> {
        let (place, Some(table)) = (self.place(), &self.loaded) else {
            return Ok(None);
        };
        let (metadata, properties) = (&table.metadata, &table.metadata.properties);
        let Some(recorded) = properties.get(SNAPSHOT) else {
            return Ok(None);
        };
        let (id, number) = pair(recorded).filter(|_| properties.contains_key(END_OFFSETS)).with_context(|| {
            format!("the properties of {place} that begin with quipu. were changed: restore them, or use another {}", place.option)
        })?;
        let ancestors = metadata.ancestors();
        let is_intact = match ancestors.iter().find(|it| it.sequence_number <= number) {
            Some(ancestor) => ancestor.snapshot_id == id,
            None if ancestors.is_empty() => false,
            None if ancestors.iter().any(|it| it.parent_snapshot_id == Some(id)) => true,
            None if self.proven == metadata.current_snapshot_id => true,
            None => has_last_row(table).await?,
        };
        self.proven = metadata.current_snapshot_id.filter(|_| is_intact);
        Ok((!is_intact).then_some(id))
    }

    /// Sets the offsets back to those of the rows that the table has.
    pub(super) async fn resume_after_rollback(&mut self) -> Result<()> {
        for _ in 0..MAX_ATTEMPTS {
            if self.lost_snapshot().await?.is_none() {
                return Ok(());
            }
            let manifest = self.manifest()?.context("the table has no export")?;
            let table = self.loaded()?;
            let mut properties = Properties::from([last_row_property(None)]);
            for lane in manifest.history.lanes() {
                properties.extend(ends_property(lane, &Ends::new())?);
            }
            let mut summaries = table
                .metadata
                .ancestors()
                .into_iter()
                .map(|it| all_ends(&it.summary));
            properties.extend(match summaries.find(|it| !it.is_empty()) {
                Some(ends) => ends,
                None => ends_of_rows(table, &manifest).await?,
            });
            // Schemas do not roll back either, so the files can have columns that were replaced.
            let snapshot = self.restore_columns(&manifest).await?;
            if self.commit(snapshot, properties).await? == Write::Done {
                eprintln!(
                    "{} was rolled back, and continues after its remaining rows",
                    self.place()
                );
                return Ok(());
            }
        }
        bail!(Transient(format!(
            "other writers keep changing {}",
            self.place()
        )))
    }
}

/// A table of an earlier release names no row, and counts as complete.
async fn has_last_row(table: &Loaded) -> Result<bool> {
    let Some((partition, position)) = table
        .metadata
        .properties
        .get(LAST_ROW)
        .and_then(|it| pair(it))
    else {
        return Ok(true);
    };
    let id = table.metadata.schema()?.id_of("_offset");
    for entry in table.entries().await? {
        if entry
            .file
            .bounds(id)
            .is_none_or(|it| it.contains(&position))
        {
            let mut rows = table
                .location
                .file(&entry.file.url)?
                .rows()
                .await?
                .into_iter();
            if rows.any(|it| {
                (it.partition.into(), it.position.get().cast_signed()) == (partition, position)
            }) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

async fn ends_of_rows(table: &Loaded, manifest: &Manifest) -> Result<Properties> {
    let mut lanes = BTreeMap::<_, Ends>::new();
    for entry in table.entries().await? {
        for row in table.location.file(&entry.file.url)?.rows().await? {
            let lane = manifest
                .history
                .lane_of(row.partition, row.position, row.time);
            let end = lanes
                .entry(lane)
                .or_default()
                .entry(row.partition)
                .or_insert(Offset::ZERO);
            *end = row.position.plus(1).max(*end);
        }
    }
    let mut properties = Properties::new();
    for (lane, ends) in lanes {
        properties.extend(ends_property(lane, &ends)?);
    }
    Ok(properties)
}
