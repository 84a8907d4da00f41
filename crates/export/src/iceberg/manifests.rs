//! Manifests and their lists, with the Avro schemas of Iceberg's Java library. Some warehouses read
//! no others.

use std::ops::RangeInclusive;

use anyhow::{Context, Result};
use apache_avro::{Codec, DeflateSettings, Reader, Schema, Writer, types::Value};
use bytes::Bytes;
use serde_json::{Value as Json, json};

use super::{
    metadata::{Metadata, Snapshot},
    statistics::ColumnStatistics,
};

const CONTENT_DATA: i64 = 0;

#[derive(Clone, Debug)]
pub(super) struct DataFile {
    pub(super) url: String,
    pub(super) rows: i64,
    pub(super) bytes: i64,
    record: Value,
}

impl DataFile {
    pub(super) fn new(url: String, rows: i64, bytes: i64, columns: &[ColumnStatistics]) -> Self {
        let by_column = |value: &dyn Fn(&ColumnStatistics) -> Option<Value>| {
            let pair = |it: &ColumnStatistics| {
                Some(record([("key", it.id.into()), ("value", value(it)?)]))
            };
            Value::Array(columns.iter().filter_map(pair).collect())
        };
        let record = record([
            ("content", Value::Int(0)),
            ("file_path", url.as_str().into()),
            ("file_format", "PARQUET".into()),
            ("partition", record([])),
            ("record_count", rows.into()),
            ("file_size_in_bytes", bytes.into()),
            ("column_sizes", by_column(&|it| Some(it.bytes.into()))),
            ("value_counts", by_column(&|it| Some(it.values.into()))),
            (
                "null_value_counts",
                by_column(&|it| it.nulls.map(Value::Long)),
            ),
            (
                "nan_value_counts",
                by_column(&|it| it.nans.map(Value::Long)),
            ),
            (
                "lower_bounds",
                by_column(&|it| it.lower.clone().map(Value::Bytes)),
            ),
            (
                "upper_bounds",
                by_column(&|it| it.upper.clone().map(Value::Bytes)),
            ),
        ]);
        Self {
            url,
            rows,
            bytes,
            record,
        }
    }

    /// Returns the range of a column of integers or times, if the manifest has it.
    pub(super) fn bounds(&self, column: Option<i32>) -> Option<RangeInclusive<i64>> {
        let bound = |name| {
            let Ok(Value::Array(pairs)) = field(&self.record, name) else {
                return None;
            };
            let pair = pairs
                .iter()
                .find(|it| long(it, "key").ok() == column.map(i64::from))?;
            let Ok(Value::Bytes(bytes)) = field(pair, "value") else {
                return None;
            };
            let narrow = || Some(i32::from_le_bytes(bytes[..].try_into().ok()?).into());
            bytes[..]
                .try_into()
                .ok()
                .map(i64::from_le_bytes)
                .or_else(narrow)
        };
        Some(bound("lower_bounds")?..=bound("upper_bounds")?)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Status {
    Existing = 0,
    Added = 1,
    Deleted = 2,
}

#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) status: Status,
    /// `None` for a file that the snapshot of the manifest adds.
    origin: Option<Origin>,
    pub(super) file: DataFile,
}

/// The commit that has added a file. Deletions by other programs apply by its sequence numbers.
#[derive(Clone, Copy, Debug)]
struct Origin {
    snapshot_id: i64,
    sequence_number: i64,
    file_sequence_number: i64,
}

impl Entry {
    pub(super) fn added(file: DataFile) -> Self {
        let (status, origin) = (Status::Added, None);
        Self {
            status,
            origin,
            file,
        }
    }

    fn to_record(&self, snapshot_id: i64) -> Value {
        let origin = self.origin;
        let changed_by = origin.filter(|_| self.status == Status::Existing);
        let optional = |number: Option<i64>| number.map_or(Value::Null, Value::Long);
        record([
            ("status", Value::Int(self.status as i32)),
            (
                "snapshot_id",
                changed_by.map_or(snapshot_id, |it| it.snapshot_id).into(),
            ),
            (
                "sequence_number",
                optional(origin.map(|it| it.sequence_number)),
            ),
            (
                "file_sequence_number",
                optional(origin.map(|it| it.file_sequence_number)),
            ),
            ("data_file", self.file.record.clone()),
        ])
    }
}

/// An entry of a manifest list. Those of other programs are passed on unchanged.
#[derive(Clone, Debug)]
pub(super) struct ManifestFile {
    pub(super) url: String,
    pub(super) has_data: bool,
    pub(super) added_files: i64,
    pub(super) live_files: i64,
    record: Value,
}

impl ManifestFile {
    fn of(record: Value) -> Result<Self> {
        let added_files = long(&record, "added_files_count")?;
        Ok(Self {
            url: text(&record, "manifest_path")?,
            has_data: long(&record, "content")? == CONTENT_DATA,
            added_files,
            live_files: added_files + long(&record, "existing_files_count")?,
            record,
        })
    }

    /// Describes a manifest of [`encode_manifest`].
    pub(super) fn new(
        url: String,
        length: usize,
        entries: &[Entry],
        spec_id: i32,
        snapshot: &Snapshot,
    ) -> Result<Self> {
        let with = |status| entries.iter().filter(move |it| it.status == status);
        let files = |status| Value::Int(with(status).count() as i32);
        let rows = |status| Value::Long(with(status).map(|it| it.file.rows).sum());
        let numbers = with(Status::Existing).filter_map(|it| Some(it.origin?.sequence_number));
        Self::of(record([
            ("manifest_path", url.into()),
            ("manifest_length", Value::Long(length as i64)),
            ("partition_spec_id", spec_id.into()),
            ("content", Value::Int(0)),
            ("sequence_number", snapshot.sequence_number.into()),
            (
                "min_sequence_number",
                numbers.min().unwrap_or(snapshot.sequence_number).into(),
            ),
            ("added_snapshot_id", snapshot.snapshot_id.into()),
            ("added_files_count", files(Status::Added)),
            ("existing_files_count", files(Status::Existing)),
            ("deleted_files_count", files(Status::Deleted)),
            ("added_rows_count", rows(Status::Added)),
            ("existing_rows_count", rows(Status::Existing)),
            ("deleted_rows_count", rows(Status::Deleted)),
            ("partitions", Value::Array(Vec::new())),
        ]))
    }

    /// Returns the files of this manifest that the table still has.
    pub(super) fn decode_entries(&self, bytes: &[u8]) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        for entry in Reader::new(bytes)? {
            let entry = entry?;
            if long(&entry, "status")? == Status::Deleted as i64 {
                continue;
            }
            let inherit = |own, listed| long(&entry, own).or_else(|_| long(&self.record, listed));
            let origin = Origin {
                snapshot_id: inherit("snapshot_id", "added_snapshot_id")?,
                sequence_number: inherit("sequence_number", "sequence_number")?,
                file_sequence_number: inherit("file_sequence_number", "sequence_number")?,
            };
            let record = field(&entry, "data_file")?.clone();
            let file = DataFile {
                url: text(&record, "file_path")?,
                rows: long(&record, "record_count")?,
                bytes: long(&record, "file_size_in_bytes")?,
                record,
            };
            let (status, origin) = (Status::Existing, Some(origin));
            entries.push(Entry {
                status,
                origin,
                file,
            });
        }
        Ok(entries)
    }
}

pub(super) fn encode_manifest(
    entries: &[Entry],
    table: &Metadata,
    snapshot_id: i64,
) -> Result<Bytes> {
    let header = [
        ("schema", serde_json::to_string(table.schema()?)?),
        ("schema-id", table.current_schema_id.to_string()),
        ("partition-spec", "[]".to_owned()),
        ("partition-spec-id", table.spec_id()?.to_string()),
        ("content", "data".to_owned()),
    ];
    encode(
        &entry_schema(),
        &header,
        entries.iter().map(|it| it.to_record(snapshot_id)),
    )
}

pub(super) fn encode_list(manifests: &[ManifestFile], snapshot: &Snapshot) -> Result<Bytes> {
    let parent = snapshot.parent_snapshot_id;
    let header = [
        ("snapshot-id", snapshot.snapshot_id.to_string()),
        (
            "parent-snapshot-id",
            parent.map_or("null".to_owned(), |it| it.to_string()),
        ),
        ("sequence-number", snapshot.sequence_number.to_string()),
    ];
    encode(
        &list_schema(),
        &header,
        manifests.iter().map(|it| it.record.clone()),
    )
}

pub(super) fn decode_list(bytes: &[u8]) -> Result<Vec<ManifestFile>> {
    let manifests = Reader::new(bytes)?.map(|record| {
        let mut record = record?;
        if let Value::Record(fields) = &mut record {
            // The Java library had these names before its version 1.5.
            fields
                .iter_mut()
                .for_each(|it| it.0 = it.0.replace("_data_files_", "_files_"));
        }
        ManifestFile::of(record)
    });
    manifests.collect()
}

fn encode(
    schema: &Json,
    header: &[(&str, String)],
    records: impl Iterator<Item = Value>,
) -> Result<Bytes> {
    let schema = Schema::parse(schema.clone())?;
    let mut writer = Writer::with_codec(
        &schema,
        Vec::new(),
        Codec::Deflate(DeflateSettings::default()),
    )?;
    for (key, value) in header.iter().chain([&("format-version", "2".to_owned())]) {
        writer.add_user_metadata((*key).to_owned(), value)?;
    }
    for record in records {
        writer.append_value(record.resolve(&schema)?)?;
    }
    Ok(writer.into_inner()?.into())
}

fn record<const N: usize>(fields: [(&str, Value); N]) -> Value {
    Value::Record(fields.map(|(name, value)| (name.to_owned(), value)).into())
}

fn field<'a>(record: &'a Value, name: &str) -> Result<&'a Value> {
    let fields = match record {
        Value::Record(fields) => &fields[..],
        _ => &[],
    };
    let found = fields.iter().find(|it| it.0 == name);
    match found.with_context(|| format!("it lacks the field {name}"))? {
        (_, Value::Union(_, value)) => Ok(value),
        (_, value) => Ok(value),
    }
}

fn long(record: &Value, name: &str) -> Result<i64> {
    match field(record, name)? {
        Value::Int(number) => Ok((*number).into()),
        Value::Long(number) => Ok(*number),
        _ => anyhow::bail!("its field {name} is not a number"),
    }
}

fn text(record: &Value, name: &str) -> Result<String> {
    match field(record, name)? {
        Value::String(text) => Ok(text.clone()),
        _ => anyhow::bail!("its field {name} is not text"),
    }
}

fn required(id: u32, name: &str, kind: impl Into<Json>) -> Json {
    json!({"name": name, "type": kind.into(), "field-id": id})
}

fn optional(id: u32, name: &str, kind: impl Into<Json>) -> Json {
    json!({"name": name, "type": ["null", kind.into()], "default": null, "field-id": id})
}

fn named(name: &str, fields: &[Json]) -> Json {
    json!({"type": "record", "name": name, "fields": fields})
}

fn list(element_id: u32, items: impl Into<Json>) -> Json {
    json!({"type": "array", "items": items.into(), "element-id": element_id})
}

/// Returns a map from the ids of columns. The id of its values follows that of its keys.
fn map(key_id: u32, values: &str) -> Json {
    let pair = [
        required(key_id, "key", "int"),
        required(key_id + 1, "value", values),
    ];
    let items = named(&format!("k{key_id}_v{}", key_id + 1), &pair);
    json!({"type": "array", "items": items, "logicalType": "map"})
}

fn entry_schema() -> Json {
    let file = [
        required(134, "content", "int"),
        required(100, "file_path", "string"),
        required(101, "file_format", "string"),
        required(102, "partition", named("r102", &[])),
        required(103, "record_count", "long"),
        required(104, "file_size_in_bytes", "long"),
        optional(108, "column_sizes", map(117, "long")),
        optional(109, "value_counts", map(119, "long")),
        optional(110, "null_value_counts", map(121, "long")),
        optional(137, "nan_value_counts", map(138, "long")),
        optional(125, "lower_bounds", map(126, "bytes")),
        optional(128, "upper_bounds", map(129, "bytes")),
        optional(131, "key_metadata", "bytes"),
        optional(132, "split_offsets", list(133, "long")),
        optional(135, "equality_ids", list(136, "int")),
        optional(140, "sort_order_id", "int"),
        optional(143, "referenced_data_file", "string"),
    ];
    let entry = [
        required(0, "status", "int"),
        optional(1, "snapshot_id", "long"),
        optional(3, "sequence_number", "long"),
        optional(4, "file_sequence_number", "long"),
        required(2, "data_file", named("r2", &file)),
    ];
    named("manifest_entry", &entry)
}

fn list_schema() -> Json {
    let partition = [
        required(509, "contains_null", "boolean"),
        optional(518, "contains_nan", "boolean"),
        optional(510, "lower_bound", "bytes"),
        optional(511, "upper_bound", "bytes"),
    ];
    let manifest = [
        required(500, "manifest_path", "string"),
        required(501, "manifest_length", "long"),
        required(502, "partition_spec_id", "int"),
        required(517, "content", "int"),
        required(515, "sequence_number", "long"),
        required(516, "min_sequence_number", "long"),
        required(503, "added_snapshot_id", "long"),
        required(504, "added_files_count", "int"),
        required(505, "existing_files_count", "int"),
        required(506, "deleted_files_count", "int"),
        required(512, "added_rows_count", "long"),
        required(513, "existing_rows_count", "long"),
        required(514, "deleted_rows_count", "long"),
        optional(507, "partitions", list(508, named("r508", &partition))),
        optional(519, "key_metadata", "bytes"),
    ];
    named("manifest_file", &manifest)
}
