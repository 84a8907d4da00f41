//! Exports a topic to an Apache Iceberg table of format version 2, each record exactly once.
//!
//! One commit adds data files and stores the offsets at which they end. It requires the snapshot
//! that it has read, so only one of two commits from the same offsets succeeds. After a conflict or
//! a lost answer, the table alone says what has happened. No failure deletes a file.

mod append;
mod catalog;
mod columns;
mod commit;
mod data_file;
mod folder;
mod loaded;
mod manifests;
mod merge;
mod metadata;
mod names;
mod rest;
mod sweep;

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use quipu_options::ExportArgs;
use tokio::time::Instant;

pub(crate) use self::folder::is_table;
use self::{
    catalog::Catalog, commit::NewSnapshot, folder::Folder, loaded::Loaded, metadata::EXPORT,
    rest::Rest,
};
use crate::{
    manifest::{Manifest, Place},
    rows,
    store::{Store, Write},
};

pub(crate) struct Table {
    catalog: Catalog,
    /// The table when it was last read. `None` until it exists.
    loaded: Option<Loaded>,
    swept_at: Option<Instant>,
}

impl Table {
    pub(crate) fn in_folder(store: Store) -> Self {
        Self::new(Catalog::Folder(Folder { store }))
    }

    /// `store` is the location of a new table, unless the catalog chooses one.
    pub(crate) fn in_catalog(url: &str, args: &ExportArgs, store: Option<Store>) -> Result<Self> {
        Ok(Self::new(Catalog::Rest(
            Rest::new(url, args, store)?.into(),
        )))
    }

    fn new(catalog: Catalog) -> Self {
        Self {
            catalog,
            loaded: None,
            swept_at: None,
        }
    }

    pub(crate) fn place(&self) -> Place {
        self.catalog.place()
    }

    pub(crate) async fn check(&self) -> Result<()> {
        match &self.catalog {
            Catalog::Folder(folder) => folder.check().await,
            Catalog::Rest(_) => Ok(()),
        }
    }

    fn loaded(&self) -> Result<&Loaded> {
        let missing = || format!("{} does not exist", self.place());
        self.loaded.as_ref().with_context(missing)
    }

    /// Reads the table again, and fails if its offsets no longer describe its rows.
    async fn reload(&mut self) -> Result<()> {
        let place = self.place();
        let found = self.catalog.load(self.loaded.as_ref()).await?;
        let id = |it: &Loaded| it.metadata.table_uuid.clone();
        ensure!(
            self.loaded.is_none() || self.loaded.as_ref().map(id) == found.as_ref().map(id),
            "{place} was dropped during the export: start the export again to fill a new table"
        );
        if let Some(found) = &found {
            found.metadata.check(&place)?;
        }
        self.loaded = found;
        Ok(())
    }

    /// Returns `None` for a table that does not exist, or that someone has created without rows.
    pub(crate) async fn read_manifest(&mut self) -> Result<Option<Manifest>> {
        self.reload().await?;
        let (place, Some(Loaded { metadata, .. })) = (self.place(), &self.loaded) else {
            return Ok(None);
        };
        let Some(text) = metadata.properties.get(EXPORT) else {
            ensure!(
                metadata.current().is_none(),
                "{place} has rows that no export has written: use another {}",
                place.option
            );
            return Ok(None);
        };
        let name = format!("the property {EXPORT} of {place}");
        Manifest::parse(text.as_bytes(), &name, place.option).map(Some)
    }

    pub(crate) async fn write_manifest(&mut self, manifest: &Manifest) -> Result<Write> {
        let properties = BTreeMap::from([(EXPORT.to_owned(), serde_json::to_string(manifest)?)]);
        let Some(loaded) = &self.loaded else {
            let fields = rows::columns(&manifest.schema().unwrap_or_default());
            let schema = columns::Columns::fit(&columns::Schema::default(), 0, &fields)?;
            return self.catalog.create(&schema, properties).await;
        };
        // A catalog can only make a snapshot the condition for a change of properties.
        let snapshot = NewSnapshot::append(Vec::new(), loaded.manifests().await?);
        self.commit(snapshot, properties).await
    }
}
