//! Gives columns another type than Iceberg can promote them to.
//!
//! Such a column is replaced by one with the same name and a new id. One commit has the new schema,
//! the rewritten files and the manifest of the export, so no reader sees the column without values.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use arrow_schema::{DataType, Field, Fields};
use parquet::arrow::parquet_to_arrow_schema;
use quipu_columnar::{Change, Notation};

use super::{
    Table,
    columns::{Columns, Replaced, id_of},
    commit::NewSnapshot,
    data_file::DataFileWriter,
    loaded::Loaded,
    manifest_property,
    manifests::{Entry, Status},
    sweep::MAX_UNCOMMITTED_MS,
};
use crate::{
    clock::now_ms,
    file::convert_rows,
    manifest::Manifest,
    rows::{self, RowWriter},
    store::Write,
    stored,
};

/// The id of the successor of each replaced column. A rollback brings back files with the old ids.
const REPLACED: &str = "quipu.replaced-columns";

impl Table {
    /// Stores a manifest whose columns have other types.
    pub(super) async fn change_types(
        &mut self,
        manifest: &Manifest,
        changes: &[Change],
    ) -> Result<Write> {
        let earlier = self
            .manifest()?
            .and_then(|it| it.schema())
            .unwrap_or_default();
        let table = self.loaded()?;
        let (metadata, schema) = (&table.metadata, table.metadata.schema()?);
        // Without this, a column that the owner has added with another type would be replaced.
        let earlier = Columns::fit(schema, metadata.last_column_id, &rows::columns(&earlier))?;
        let has_values = changes.iter().any(Change::converts_values);
        let (mut columns, replaced) = earlier.replace(
            &rows::columns(&manifest.schema().unwrap_or_default()),
            has_values,
        )?;
        let mut snapshot = rewrite(table, &columns.fields, &replaced, &manifest.notation).await?;
        let mut all = replaced_columns(table)?;
        all.extend(replaced);
        let mut properties = manifest_property(manifest)?;
        properties.insert(REPLACED.to_owned(), serde_json::to_string(&all)?);
        if columns.schema != *schema {
            columns.schema.schema_id = metadata.next_schema_id();
            snapshot.columns = Some(columns);
        }
        self.commit(snapshot, properties).await
    }

    /// Returns a snapshot in which no file has a column that was replaced.
    pub(super) async fn restore_columns(&self, manifest: &Manifest) -> Result<NewSnapshot> {
        let (table, rows) = (
            self.loaded()?,
            rows::columns(&manifest.schema().unwrap_or_default()),
        );
        let columns = Columns::fit(
            table.metadata.schema()?,
            table.metadata.last_column_id,
            &rows,
        )?;
        rewrite(
            table,
            &columns.fields,
            &replaced_columns(table)?,
            &manifest.notation,
        )
        .await
    }
}

fn replaced_columns(table: &Loaded) -> Result<Replaced> {
    let text = table
        .metadata
        .properties
        .get(REPLACED)
        .map_or("{}", String::as_str);
    serde_json::from_str(text)
        .with_context(|| format!("the table's property {REPLACED} is corrupt: restore it"))
}

async fn rewrite(
    table: &Loaded,
    columns: &Fields,
    replaced: &Replaced,
    notation: &Notation,
) -> Result<NewSnapshot> {
    let (manifests, began_ms) = (table.manifests().await?, now_ms());
    let has_deletes = manifests.iter().any(|it| !it.has_data);
    let (mut entries, mut kept) = (Vec::new(), Vec::new());
    for manifest in manifests {
        let (mut own, mut added) = (Vec::new(), Vec::new());
        if manifest.has_data && !replaced.is_empty() {
            own = table.location.entries(&manifest).await?;
        }
        for entry in &mut own {
            let file = table.location.file(&entry.file.url)?;
            let footer = file
                .footer()
                .await?
                .with_context(|| file.unreadable())?
                .with_context(|| file.unreadable())?;
            let stored =
                parquet_to_arrow_schema(footer.file_metadata().schema_descr(), None)?.fields;
            let wanted = successors(&stored, columns, replaced);
            if wanted == stored {
                continue;
            }
            // A delete file names rows by their files, and a rewrite would bring them back.
            ensure!(
                !has_deletes,
                "the table has delete files: compact it, so that it has none"
            );
            let mut writer = DataFileWriter::new(&wanted, &table.location)?;
            for batch in
                stored::batches(file.bytes().await?, |_| true).with_context(|| file.unreadable())?
            {
                writer
                    .write(&convert_rows(
                        batch.with_context(|| file.unreadable())?,
                        &wanted,
                        notation,
                    )?)
                    .await?;
            }
            added.extend(writer.store().await?.map(Entry::added));
            entry.status = Status::Deleted;
        }
        match added.is_empty() {
            true => kept.push(manifest),
            false => entries.extend(own.into_iter().chain(added)),
        }
    }
    ensure!(
        now_ms() - began_ms <= MAX_UNCOMMITTED_MS,
        "the rewrite of the table has taken over 12 hours"
    );
    Ok(NewSnapshot::replace(entries, kept))
}

/// Returns the columns of a file, with the successor in place of each one that was replaced.
fn successors(stored: &Fields, columns: &Fields, replaced: &Replaced) -> Fields {
    stored
        .iter()
        .map(|it| successor(it, columns, replaced))
        .collect()
}

fn successor(field: &Field, columns: &Fields, replaced: &Replaced) -> Field {
    let later = std::iter::successors(id_of(field), |it| replaced.get(it).copied());
    let last = later.skip(1).take(replaced.len()).last();
    if let Some(found) = last.and_then(|id| columns.iter().find_map(|it| find(it, id))) {
        return found.clone().with_name(field.name());
    }
    field.clone().with_data_type(match field.data_type() {
        DataType::Struct(members) => DataType::Struct(successors(members, columns, replaced)),
        DataType::List(item) => DataType::List(Arc::new(successor(item, columns, replaced))),
        other => other.clone(),
    })
}

fn find(field: &Field, id: i32) -> Option<&Field> {
    match field.data_type() {
        _ if id_of(field) == Some(id) => Some(field),
        DataType::Struct(members) => members.iter().find_map(|it| find(it, id)),
        DataType::List(item) => find(item, id),
        _ => None,
    }
}
