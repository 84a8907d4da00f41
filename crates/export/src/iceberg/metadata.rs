//! The metadata of a table, and the properties in which an export keeps its state.

use std::collections::{BTreeMap, HashMap};

use anyhow::{Context, Result, ensure};
use quipu_client::Offset;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::columns::{Columns, Schema};
use crate::{history::Lane, manifest::Place};

/// The manifest of the export. Properties outlive the snapshots that other programs expire.
pub(super) const EXPORT: &str = "quipu.export";
/// The first offset of each partition that the table lacks. The summary of each own snapshot has it
/// too. That of a backfill has its number at the end.
pub(super) const END_OFFSETS: &str = "quipu.end-offsets";
/// The id and the sequence number of the last snapshot that an exporter has added.
pub(super) const SNAPSHOT: &str = "quipu.snapshot";

pub(super) type Properties = BTreeMap<String, String>;
pub(crate) type Ends = BTreeMap<u32, Offset>;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Metadata {
    format_version: u32,
    pub(super) table_uuid: String,
    pub(super) location: String,
    #[serde(default)]
    pub(super) last_sequence_number: i64,
    pub(super) last_updated_ms: i64,
    pub(super) last_column_id: i32,
    #[serde(default)]
    pub(super) schemas: Vec<Schema>,
    #[serde(default)]
    pub(super) current_schema_id: i32,
    #[serde(default)]
    partition_specs: Vec<Value>,
    #[serde(default)]
    pub(super) properties: Properties,
    /// The Java library writes -1 for none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) current_snapshot_id: Option<i64>,
    #[serde(default)]
    pub(super) snapshots: Vec<Snapshot>,
    #[serde(flatten)]
    pub(super) other: Map<String, Value>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Snapshot {
    pub(super) snapshot_id: i64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) parent_snapshot_id: Option<i64>,
    #[serde(default)]
    pub(super) sequence_number: i64,
    pub(super) timestamp_ms: i64,
    #[serde(default)]
    pub(super) manifest_list: String,
    #[serde(default)]
    pub(super) summary: Properties,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) schema_id: Option<i32>,
}

impl Snapshot {
    /// Returns the property that shows a rollback.
    pub(super) fn property(&self) -> (String, String) {
        let value = format!("{}/{}", self.snapshot_id, self.sequence_number);
        (SNAPSHOT.to_owned(), value)
    }
}

fn ends_name(lane: Lane) -> String {
    match lane {
        Lane::MAIN => END_OFFSETS.to_owned(),
        Lane(number) => format!("{END_OFFSETS}.{number}"),
    }
}

/// Returns the ends of all lanes among properties or in a summary.
pub(super) fn all_ends(properties: &Properties) -> Properties {
    let ends = properties.iter().filter(|it| it.0.starts_with(END_OFFSETS));
    ends.map(|(name, value)| (name.clone(), value.clone()))
        .collect()
}

pub(super) fn ends_property(lane: Lane, ends: &Ends) -> Result<Properties> {
    let ends: BTreeMap<_, _> = ends
        .iter()
        .map(|(number, end)| (number, end.get()))
        .collect();
    Ok([(ends_name(lane), serde_json::to_string(&ends)?)].into())
}

impl Metadata {
    pub(super) fn snapshot(&self, id: i64) -> Option<&Snapshot> {
        self.snapshots.iter().find(|it| it.snapshot_id == id)
    }

    pub(super) fn current(&self) -> Option<&Snapshot> {
        self.snapshot(self.current_snapshot_id?)
    }

    pub(super) fn schema(&self) -> Result<&Schema> {
        let mut schemas = self.schemas.iter();
        let found = schemas.find(|it| it.schema_id == self.current_schema_id);
        found.context("the metadata of the table lacks its current schema")
    }

    /// Returns the id of the partition spec without fields.
    pub(super) fn spec_id(&self) -> Result<i32> {
        let is_empty = |it: &&Value| it["fields"].as_array().is_some_and(Vec::is_empty);
        let id = self
            .partition_specs
            .iter()
            .find(is_empty)
            .and_then(|it| it["spec-id"].as_i64());
        let id = id.and_then(|it| it.try_into().ok());
        id.context("the table is partitioned, which the export does not support: let the export create its table")
    }

    /// A partition that is missing is still at its start.
    pub(super) fn ends(&self, lane: Lane) -> Result<Ends> {
        let text = self
            .properties
            .get(&ends_name(lane))
            .map_or("{}", String::as_str);
        let ends: BTreeMap<u32, u64> = serde_json::from_str(text).with_context(|| {
            format!("the table's property {END_OFFSETS} is corrupt: restore it")
        })?;
        Ok(ends
            .into_iter()
            .map(|(number, end)| (number, Offset::new(end)))
            .collect())
    }

    /// Fails if an export must not add to the table.
    pub(super) fn check(&self, place: &Place) -> Result<()> {
        let option = place.option;
        ensure!(
            self.format_version == 2,
            "{place} has the format version {}, and the export writes only version 2: use another {option}",
            self.format_version
        );
        self.spec_id()
            .with_context(|| format!("cannot use {place}"))?;
        Ok(())
    }

    /// Returns the current snapshot and those of its ancestors that have not expired.
    pub(super) fn ancestors(&self) -> Vec<&Snapshot> {
        let by_id: HashMap<_, _> = self
            .snapshots
            .iter()
            .map(|it| (it.snapshot_id, it))
            .collect();
        let parent = |it: &&Snapshot| by_id.get(&it.parent_snapshot_id?).copied();
        std::iter::successors(self.current(), parent)
            .take(by_id.len())
            .collect()
    }

    /// Makes a schema the current one.
    pub(super) fn set_schema(&mut self, columns: &Columns) {
        (self.current_schema_id, self.last_column_id) = (columns.schema.schema_id, columns.last_id);
        self.schemas.push(columns.schema.clone());
    }

    pub(super) fn next_schema_id(&self) -> i32 {
        self.schemas
            .iter()
            .map(|it| it.schema_id)
            .max()
            .unwrap_or_default()
            + 1
    }
}
