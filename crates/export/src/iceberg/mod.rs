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
mod days;
mod folder;
mod loaded;
mod manifests;
mod merge;
mod metadata;
mod names;
mod presence;
mod rest;
mod rewrite;
mod rollback;
mod sharing;
mod statistics;
mod sweep;

use anyhow::{Context, Result, ensure};
use quipu_columnar::Change;
use quipu_options::ExportArgs;
use tokio::time::Instant;

pub(crate) use self::folder::is_table;
use self::{
    catalog::Catalog,
    commit::NewSnapshot,
    folder::Folder,
    loaded::Loaded,
    metadata::{EXPORT, Ends, Properties},
    presence::Presence,
    rest::Rest,
};
use crate::{
    history::Lane,
    manifest::{Manifest, Place},
    rows,
    store::{Store, Write},
    stored::StoredFile,
};

pub(crate) struct Table {
    catalog: Catalog,
    /// The table when it was last read. `None` until it exists.
    loaded: Option<Loaded>,
    swept_at: Option<Instant>,
    /// A snapshot whose rows have shown that it follows the last commit of an exporter.
    proven: Option<i64>,
    presence: Presence,
}

impl Table {
    pub(crate) fn in_folder(store: Store) -> Self {
        Self::new(Catalog::Folder(Folder { store }))
    }

    pub(crate) fn in_catalog(url: &str, args: &ExportArgs) -> Result<Self> {
        Ok(Self::new(Catalog::Rest(Rest::new(url, args)?.into())))
    }

    fn new(catalog: Catalog) -> Self {
        Self {
            catalog,
            loaded: None,
            swept_at: None,
            proven: None,
            presence: Presence::default(),
        }
    }

    pub(crate) fn place(&self) -> Place {
        self.catalog.place()
    }

    /// With `--resume`, this also takes up a table that was rolled back.
    pub(crate) async fn check(&mut self, args: &ExportArgs) -> Result<()> {
        if let Catalog::Folder(folder) = &self.catalog {
            folder.check().await?;
        }
        self.load().await?;
        self.check_sharing().await?;
        if args.resume {
            self.resume_after_rollback().await?;
        }
        Ok(())
    }

    fn loaded(&self) -> Result<&Loaded> {
        let missing = || format!("{} does not exist", self.place());
        self.loaded.as_ref().with_context(missing)
    }

    /// Reads the table again, and fails if its offsets no longer describe its rows.
    async fn reload(&mut self) -> Result<()> {
        self.load().await?;
        self.check_rollback().await
    }

    async fn load(&mut self) -> Result<()> {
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
        self.manifest()
    }

    fn manifest(&self) -> Result<Option<Manifest>> {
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

    pub(crate) async fn write_manifest(
        &mut self,
        manifest: &Manifest,
        changes: &[Change],
    ) -> Result<Write> {
        let properties = manifest_property(manifest)?;
        let Some(loaded) = &self.loaded else {
            let fields = rows::columns(&manifest.schema().unwrap_or_default());
            let schema = columns::Columns::fit(&columns::Schema::default(), 0, &fields)?;
            let written = self.catalog.create(&schema, properties).await?;
            self.load().await?;
            return self.check_sharing().await.map(|()| written);
        };
        if changes.iter().any(|it| it.earlier_type().is_some()) {
            return self.change_types(manifest, changes).await;
        }
        // A catalog can only make a snapshot the condition for a change of properties.
        let snapshot = NewSnapshot::append(Vec::new(), loaded.manifests().await?);
        self.commit(snapshot, properties).await
    }

    pub(crate) async fn files(&self) -> Result<Vec<StoredFile>> {
        let table = self.loaded()?;
        table
            .entries()
            .await?
            .iter()
            .rev()
            .map(|it| table.location.file(&it.file.url))
            .collect()
    }

    pub(crate) fn main_ends(&self) -> Result<Ends> {
        self.loaded()?.metadata.ends(Lane::MAIN)
    }
}

fn manifest_property(manifest: &Manifest) -> Result<Properties> {
    Ok([(EXPORT.to_owned(), serde_json::to_string(manifest)?)].into())
}
