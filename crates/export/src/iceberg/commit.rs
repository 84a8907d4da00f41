//! Commits snapshots and schemas.

use std::borrow::Cow;

use anyhow::{Context, Result, bail};
use uuid::Uuid;

use super::{
    Table,
    columns::Columns,
    loaded::{Change, Location},
    manifests::{Entry, ManifestFile, Status, encode_list, encode_manifest},
    metadata::{Metadata, Properties, Snapshot, all_ends, ends_property},
    names,
};
use crate::{clock::now_ms, history::Lane, rows, store::Write, task::Task, transient::Transient};

pub(super) const MAX_ATTEMPTS: u32 = 10;

/// The content of a snapshot.
pub(super) struct NewSnapshot {
    pub(super) operation: &'static str,
    /// The entries of its new manifest.
    pub(super) entries: Vec<Entry>,
    /// The manifests that it takes from its parent.
    pub(super) kept: Vec<ManifestFile>,
    /// The schema that becomes current with it.
    pub(super) columns: Option<Columns>,
}

impl NewSnapshot {
    pub(super) fn append(entries: Vec<Entry>, kept: Vec<ManifestFile>) -> Self {
        Self {
            operation: "append",
            entries,
            kept,
            columns: None,
        }
    }

    /// Returns a snapshot with the same rows in other files.
    pub(super) fn replace(entries: Vec<Entry>, kept: Vec<ManifestFile>) -> Self {
        Self {
            operation: "replace",
            ..Self::append(entries, kept)
        }
    }

    /// Writes the manifest and the manifest list.
    async fn store(self, metadata: &Metadata, location: &Location) -> Result<Snapshot> {
        let (parent, (high, low)) = (metadata.current(), Uuid::new_v4().as_u64_pair());
        let mut snapshot = Snapshot {
            snapshot_id: ((high ^ low) >> 1).cast_signed(),
            parent_snapshot_id: parent.map(|it| it.snapshot_id),
            sequence_number: metadata.last_sequence_number + 1,
            // Readers refuse a history that goes back in time.
            timestamp_ms: now_ms().max(metadata.last_updated_ms),
            manifest_list: String::new(),
            summary: self.summary(parent),
            schema_id: Some(metadata.current_schema_id),
        };
        let mut manifests = self.kept;
        if !self.entries.is_empty() {
            let bytes = encode_manifest(&self.entries, metadata, snapshot.snapshot_id)?;
            let (length, url) = (bytes.len(), location.put(&names::manifest(), bytes).await?);
            // A reader that keeps this order returns the older rows first.
            manifests.push(ManifestFile::new(
                url,
                length,
                &self.entries,
                metadata.spec_id()?,
                &snapshot,
            )?);
        }
        let path = names::manifest_list(snapshot.snapshot_id);
        snapshot.manifest_list = location
            .put(&path, encode_list(&manifests, &snapshot)?)
            .await?;
        Ok(snapshot)
    }

    /// Warehouses plan their queries by the totals.
    fn summary(&self, parent: Option<&Snapshot>) -> Properties {
        let counts = |status| {
            let files = self
                .entries
                .iter()
                .filter(|it| it.status == status)
                .map(|it| &it.file);
            let (rows, bytes) = (
                files.clone().map(|it| it.rows),
                files.clone().map(|it| it.bytes),
            );
            [files.count() as i64, rows.sum(), bytes.sum(), 0, 0, 0]
        };
        let names = [
            "data-files",
            "records",
            "files-size",
            "delete-files",
            "position-deletes",
            "equality-deletes",
        ];
        let changes = counts(Status::Added)
            .into_iter()
            .zip(counts(Status::Deleted));
        let mut summary = Properties::from([("operation".to_owned(), self.operation.to_owned())]);
        let created = usize::from(!self.entries.is_empty());
        for (name, count) in [("created", created), ("kept", self.kept.len())] {
            summary.insert(format!("manifests-{name}"), count.to_string());
        }
        for (name, (added, deleted)) in names.into_iter().zip(changes) {
            let (total, verb) = (
                format!("total-{name}"),
                if name == "files-size" {
                    "removed"
                } else {
                    "deleted"
                },
            );
            let before = parent.map_or(Some(0), |it| it.summary.get(&total)?.parse::<i64>().ok());
            summary.extend(before.map(|it| (total, (it + added - deleted).to_string())));
            summary.extend((added > 0).then(|| (format!("added-{name}"), added.to_string())));
            summary.extend((deleted > 0).then(|| (format!("{verb}-{name}"), deleted.to_string())));
        }
        summary
    }
}

impl Table {
    /// Adds a snapshot to the loaded table, and loads the result. After a conflict or an error, a
    /// late request can still add it, unless another snapshot comes first.
    pub(super) async fn commit(
        &mut self,
        mut content: NewSnapshot,
        changed: Properties,
    ) -> Result<Write> {
        let base = self.loaded()?;
        let (columns, mut metadata) = (content.columns.take(), Cow::Borrowed(&base.metadata));
        if let Some(columns) = &columns {
            metadata.to_mut().set_schema(columns);
        }
        let mut snapshot = content.store(&metadata, &base.location).await?;
        let mut properties = ends_property(Lane::MAIN, &base.metadata.ends(Lane::MAIN)?)?;
        properties.extend(all_ends(&base.metadata.properties));
        properties.extend(changed.into_iter().chain([snapshot.property()]));
        snapshot.summary.extend(all_ends(&properties));
        let schema = columns.iter().map(Change::Schema);
        let changes: Vec<_> = schema
            .chain([Change::Snapshot(&snapshot, &properties)])
            .collect();
        let answer = self.catalog.commit(base, &changes).await;
        let reloaded = self.reload().await;
        match self.loaded()?.metadata.snapshot(snapshot.snapshot_id) {
            Some(_) => reloaded.map(|()| Write::Done),
            None => answer.and(reloaded).map(|()| Write::Conflict),
        }
    }

    /// Adds the columns of the rows that the loaded table lacks. Returns them with their ids.
    pub(super) async fn fit(&mut self, task: &Task) -> Result<Columns> {
        let rows = &rows::columns(&task.schema);
        for _ in 0..MAX_ATTEMPTS {
            task.check_manifest(self.manifest()?.as_ref())?;
            let base = self.loaded()?;
            let (metadata, schema) = (&base.metadata, base.metadata.schema()?);
            let columns = Columns::fit(schema, metadata.last_column_id, rows);
            let mut columns = columns.with_context(|| format!("cannot use {}", self.place()))?;
            if columns.schema == *schema {
                return Ok(columns);
            }
            columns.schema.schema_id = metadata.next_schema_id();
            let _: Write = self
                .catalog
                .commit(base, &[Change::Schema(&columns)])
                .await?;
            self.reload().await?;
        }
        bail!(Transient(format!(
            "{} has refused {MAX_ATTEMPTS} changes of its schema",
            self.place()
        )))
    }
}
