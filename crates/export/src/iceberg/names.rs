//! The names of a table's files. They have Iceberg's usual forms, which some stores require.

use std::hash::{DefaultHasher, Hash, Hasher};

use arrow_schema::Fields;
use uuid::Uuid;

/// The start of each UUID in a name. Only files with it are merged or deleted.
const MARK: &str = "71756970-";

fn unique() -> String {
    format!("{MARK}{}", &Uuid::new_v4().to_string()[MARK.len()..])
}

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

pub(super) fn is_own(path: &str) -> bool {
    file_name(path).contains(MARK)
}

/// Returns a number for the columns of a file. Files with the same one can likely be merged.
pub(super) fn layout(fields: &Fields) -> u32 {
    let mut hasher = DefaultHasher::new();
    fields.hash(&mut hasher);
    hasher.finish() as u32
}

pub(super) fn data_file(layout: u32) -> String {
    format!("data/{layout:05}-0-{}-00001.parquet", unique())
}

/// Returns the number in the name of an own data file.
pub(super) fn layout_of(path: &str) -> Option<u32> {
    let (number, _) = file_name(path).split_once('-').filter(|_| is_own(path))?;
    number.parse().ok()
}

pub(super) fn manifest() -> String {
    format!("metadata/{}-m0.avro", unique())
}

pub(super) fn manifest_list(snapshot_id: i64) -> String {
    format!("metadata/snap-{snapshot_id}-1-{}.avro", unique())
}

pub(super) fn version(number: u64) -> String {
    format!("metadata/v{number}.metadata.json")
}

pub(super) fn version_of(name: &str) -> Option<u64> {
    let digits = name.strip_prefix('v')?.strip_suffix(".metadata.json")?;
    digits.parse().ok()
}
