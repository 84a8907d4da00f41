//! A table without a catalog. Its commit is the conditional creation of the next metadata file.

use std::collections::HashSet;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use uuid::Uuid;

use super::{
    columns::Columns,
    loaded::{Change, Loaded, Location},
    metadata::{Metadata, Properties},
    names,
};
use crate::{
    clock::now_ms,
    manifest, ownership,
    store::{Store, Write},
    transient::Transient,
};

/// Most readers trust this file instead of listing the versions.
const HINT: &str = "metadata/version-hint.text";
/// The number of earlier metadata files that the current one names.
const KEPT_VERSIONS: u64 = 20;
/// The entry of a snapshot's summary with the number of the metadata file that has added it.
const VERSION: &str = "quipu.version";
/// A snapshot stays for this time after it was current, so that running queries can end.
const SNAPSHOT_LIFETIME_MS: i64 = 24 * 60 * 60 * 1000;
/// Each commit writes all snapshots again, so a short `--interval` keeps them for less time.
const MAX_SNAPSHOTS: usize = 500;
/// The last id of a partition field in a table that has none.
const NO_PARTITION_FIELD: u32 = 999;

pub(super) struct Folder {
    pub(super) store: Store,
}

pub(crate) async fn is_table(store: &Store) -> Result<bool> {
    Ok(last_version(store).await?.is_some())
}

async fn last_version(store: &Store) -> Result<Option<u64>> {
    let files = store.list("metadata", "v").await?;
    Ok(files.iter().filter_map(|it| names::version_of(it)).max())
}

impl Folder {
    pub(super) async fn check(&self) -> Result<()> {
        let store = &self.store;
        ensure!(
            store.read(manifest::PATH).await?.is_none(),
            "{store} has an export of Parquet files, which cannot become a table: use another --out"
        );
        store.check_conditional_writes().await?;
        if is_table(store).await? {
            return Ok(());
        }
        ownership::check_surroundings(store).await?;
        // Another exporter may have started in the meantime.
        if let Some(name) = ownership::occupant(store).await?
            && !is_table(store).await?
        {
            bail!("{store} has the file {name:?} of another export or table: use another --out");
        }
        Ok(())
    }

    pub(super) async fn load(&self) -> Result<Option<Loaded>> {
        let store = &self.store;
        let Some(version) = last_version(store).await? else {
            return Ok(None);
        };
        let path = names::version(version);
        let file = store.read(&path).await?;
        let file =
            file.ok_or_else(|| Transient(format!("another exporter has replaced {store}/{path}")))?;
        let metadata: Metadata = serde_json::from_slice(&file.bytes).with_context(|| {
            format!("{store}/{path} is corrupt (restore it, or use another --out)")
        })?;
        let url = store.location()?;
        ensure!(
            metadata.location == url,
            "{store} has a table that names its files by the location {:?}: make it available there, or use another --out",
            metadata.location
        );
        self.raise_hint(version).await?;
        let location = Location {
            url,
            store: store.clone(),
        };
        Ok(Some(Loaded {
            metadata,
            location,
            version,
        }))
    }

    async fn raise_hint(&self, version: u64) -> Result<()> {
        let hint = self.store.read(HINT).await?;
        let text = hint.as_ref().map(|it| String::from_utf8_lossy(&it.bytes));
        if text.and_then(|it| it.trim().parse::<u64>().ok()) < Some(version) {
            // After a conflict, the next load tries again.
            let _: Write = self
                .store
                .write(HINT, version.to_string().into(), hint.as_ref())
                .await?;
        }
        Ok(())
    }

    pub(super) async fn create(&self, columns: &Columns, properties: Properties) -> Result<Write> {
        let metadata = json!({
            "format-version": 2,
            "table-uuid": Uuid::new_v4().to_string(),
            "location": self.store.location()?,
            "last-sequence-number": 0,
            "last-updated-ms": now_ms(),
            "last-column-id": columns.last_id,
            "schemas": [columns.schema],
            "current-schema-id": columns.schema.schema_id,
            "partition-specs": [{"spec-id": 0, "fields": []}],
            "default-spec-id": 0,
            "last-partition-id": NO_PARTITION_FIELD,
            "sort-orders": [{"order-id": 0, "fields": []}],
            "default-sort-order-id": 0,
            "properties": properties,
            "snapshots": [],
            "refs": {},
        });
        let written = self
            .store
            .write(&names::version(1), metadata.to_string().into(), None)
            .await?;
        self.raise_hint(1).await.map(|()| written)
    }

    /// A stalled exporter can create a version that was deleted. No reader uses it, and the next
    /// load shows that the change has not happened.
    pub(super) async fn commit(&self, base: &Loaded, changes: &[Change<'_>]) -> Result<Write> {
        let (mut table, version) = (base.metadata.clone(), base.version + 1);
        let file = format!("{}/{}", table.location, names::version(base.version));
        let earlier = json!({"metadata-file": file, "timestamp-ms": table.last_updated_ms});
        push_log(&mut table, "metadata-log", earlier, KEPT_VERSIONS as usize);
        for change in changes {
            match *change {
                Change::Schema(columns) => {
                    table.last_updated_ms = table.last_updated_ms.max(now_ms());
                    table.set_schema(columns);
                }
                Change::Snapshot(snapshot, properties) => {
                    let (id, time) = (snapshot.snapshot_id, snapshot.timestamp_ms);
                    (table.current_snapshot_id, table.last_updated_ms) = (Some(id), time);
                    table.last_sequence_number = snapshot.sequence_number;
                    table.properties.extend(properties.clone());
                    let mut snapshot = snapshot.clone();
                    snapshot
                        .summary
                        .insert(VERSION.to_owned(), version.to_string());
                    table.snapshots.push(snapshot);
                    let references = table.other.entry("refs").or_insert(Value::Null);
                    if let Some(references) = references.as_object_mut() {
                        references.insert(
                            "main".to_owned(),
                            json!({"snapshot-id": id, "type": "branch"}),
                        );
                    }
                    let kept = expire(&mut table);
                    push_log(
                        &mut table,
                        "snapshot-log",
                        json!({"snapshot-id": id, "timestamp-ms": time}),
                        kept,
                    );
                }
            }
        }
        let bytes = serde_json::to_vec(&table)?.into();
        self.store
            .write(&names::version(version), bytes, None)
            .await
    }
}

/// Returns the first metadata file that readers can need. Each lasts as long as its snapshot.
pub(super) fn first_needed_version(table: &Loaded) -> u64 {
    let oldest = table.metadata.ancestors().pop();
    let version = oldest.and_then(|it| it.summary.get(VERSION)?.parse::<u64>().ok());
    version
        .unwrap_or(0)
        .min(table.version.saturating_sub(KEPT_VERSIONS))
}

/// Adds an entry to a list of the metadata, which keeps its last `kept` entries.
fn push_log(table: &mut Metadata, name: &str, entry: Value, kept: usize) {
    if let Value::Array(log) = table.other.entry(name).or_insert(json!([])) {
        log.push(entry);
        log.drain(..log.len().saturating_sub(kept));
    }
}

/// Removes the old snapshots that have no tag. Returns the number of the recent ones.
fn expire(table: &mut Metadata) -> usize {
    let (oldest, count) = (
        table.last_updated_ms - SNAPSHOT_LIFETIME_MS,
        table.snapshots.len(),
    );
    let replaced = table
        .snapshots
        .iter()
        .skip(1)
        .take_while(|it| it.timestamp_ms < oldest);
    let expired = replaced.count().max(count.saturating_sub(MAX_SNAPSHOTS));
    let references = table
        .other
        .get("refs")
        .and_then(Value::as_object)
        .into_iter()
        .flatten();
    let named: HashSet<_> = references
        .filter_map(|it| it.1["snapshot-id"].as_i64())
        .collect();
    let mut positions = 0..;
    table
        .snapshots
        .retain(|it| positions.next() >= Some(expired) || named.contains(&it.snapshot_id));
    count - expired
}
