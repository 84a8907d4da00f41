//! A place belongs to one export. The upkeep of a table deletes the files that it does not know,
//! and a pattern for Parquet files counts those of all exports.

use anyhow::{Result, bail};

use crate::{manifest, store::Store};

pub(crate) const METADATA_SUFFIX: &str = ".metadata.json";

/// Returns whether a file belongs to an export or to a table.
fn is_taken(name: &str) -> bool {
    name == manifest::PATH
        || [".parquet", ".avro", METADATA_SUFFIX]
            .iter()
            .any(|it| name.ends_with(it))
}

/// Returns the name of a file of an export or a table, at any depth of a place.
pub(crate) async fn occupant(store: &Store) -> Result<Option<String>> {
    store.find(is_taken).await
}

/// Returns the names of the metadata files of the tables in a place.
pub(crate) async fn table_versions(store: &Store) -> Result<Vec<String>> {
    let mut names = store.list("metadata", "").await?;
    names.retain(|it| it.ends_with(METADATA_SUFFIX));
    Ok(names)
}

/// Fails if a new export would be inside of another one.
pub(crate) async fn check_surroundings(store: &Store) -> Result<()> {
    for outer in std::iter::successors(store.parent(), Store::parent) {
        // A user can lack the right to read outside of its own prefix.
        let has_files = outer
            .read(manifest::PATH)
            .await
            .is_ok_and(|it| it.is_some());
        if has_files || table_versions(&outer).await.is_ok_and(|it| !it.is_empty()) {
            bail!(
                "{store} is inside of the export or the table in {outer}: name the folder that contains it, or use another --out"
            );
        }
    }
    Ok(())
}
