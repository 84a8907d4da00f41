//! Finds out whether another export or table uses the location of a table.

use anyhow::{Result, ensure};
use serde_json::Value;

use super::{Table, catalog::Catalog, loaded::Loaded, names};
use crate::{manifest, ownership, report::say_once};

/// Iceberg's catalogs number the metadata files of a table from here.
const FIRST_VERSION: &str = "00000-";

impl Table {
    /// Refuses to begin in a place that another export uses, and reports it for a table with rows.
    pub(super) async fn check_sharing(&self) -> Result<()> {
        let (place, Some(table)) = (self.place(), &self.loaded) else {
            return Ok(());
        };
        // The credentials of a catalog need not allow a listing. A sweep makes its own check.
        let Ok(Some(name)) = self.stranger().await else {
            return Ok(());
        };
        let problem = format!(
            "{place} shares its location {:?} with another export or table, which has the file {name:?}",
            table.location.url
        );
        // A catalog gives a new table the location of a dropped one, whose files can remain.
        let may_be_dropped = name.starts_with(FIRST_VERSION);
        ensure!(
            table.metadata.current().is_some() || may_be_dropped,
            "{problem}: give the table another location"
        );
        say_once(format!(
            "warning: {problem}: remove no orphan files there, and export to a new table"
        ));
        Ok(())
    }

    /// Returns the name of a file that belongs to another export or table.
    pub(super) async fn stranger(&self) -> Result<Option<String>> {
        let Loaded {
            metadata, location, ..
        } = self.loaded()?;
        let (store, mut versions) = (
            &location.store,
            ownership::table_versions(&location.store).await?,
        );
        if store.read(manifest::PATH).await?.is_some() {
            return Ok(Some(manifest::PATH.to_owned()));
        }
        if matches!(self.catalog, Catalog::Folder(_)) {
            return Ok(versions
                .into_iter()
                .find(|it| names::version_of(it).is_none()));
        }
        let newest = versions.iter().filter_map(|it| names::version_of(it)).max();
        versions.retain(|it| {
            it.starts_with(FIRST_VERSION) || (newest.is_some() && names::version_of(it) == newest)
        });
        for name in versions {
            let file = store.read(&format!("metadata/{name}")).await?;
            let other = file.and_then(|it| serde_json::from_slice::<Value>(&it.bytes).ok());
            if other.is_some_and(|it| it["table-uuid"] != *metadata.table_uuid) {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }
}
