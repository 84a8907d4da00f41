//! The place that a topic is exported to.

use std::{collections::BTreeMap, sync::Arc};

use anyhow::{Context, Result, ensure};
use quipu_client::Offset;
use quipu_columnar::Change;
use quipu_model::TopicName;
use quipu_options::{ExportArgs, ExportFormat};

use crate::{
    files::Files,
    iceberg::Table,
    manifest::{Manifest, Place},
    source::Source,
    store::{Store, Write},
    stored::StoredFile,
    task::{Pass, Task},
};

pub(crate) enum Destination {
    Files(Box<Files>),
    Table(Box<Table>),
}

impl Destination {
    /// Sends no request.
    pub(crate) fn open(args: &ExportArgs) -> Result<Self> {
        let topic = TopicName::new(&args.topic)?;
        if let Some(url) = &args.catalog.url {
            ensure!(
                args.format != Some(ExportFormat::Parquet),
                "--catalog has only Iceberg tables: remove --format parquet"
            );
            return Ok(Self::Table(Table::in_catalog(url, args)?.into()));
        }
        let store = Store::open(
            args.out.as_deref().context("the export needs --out")?,
            topic.as_str(),
        )?;
        Ok(match args.format {
            Some(ExportFormat::Iceberg) => Self::Table(Table::in_folder(store).into()),
            Some(ExportFormat::Parquet) | None => Self::Files(Files::new(store).into()),
        })
    }

    pub(crate) fn place(&self) -> Place {
        match self {
            Self::Files(files) => Place::of(&files.store),
            Self::Table(table) => table.place(),
        }
    }

    /// Fails if the place cannot have each record exactly once.
    pub(crate) async fn check(&mut self, args: &ExportArgs) -> Result<()> {
        match self {
            Self::Files(files) => files.check().await,
            Self::Table(table) => table.check(args).await,
        }
    }

    pub(crate) async fn read_manifest(&mut self) -> Result<Option<Manifest>> {
        match self {
            Self::Files(files) => files.read_manifest().await,
            Self::Table(table) => table.read_manifest().await,
        }
    }

    /// Creates the manifest, or replaces the one that was read last. A table converts its rows in
    /// the same step, and a directory before it gets more.
    pub(crate) async fn write_manifest(
        &mut self,
        manifest: &Manifest,
        changes: &[Change],
    ) -> Result<Write> {
        match self {
            Self::Files(files) => files.write_manifest(manifest).await,
            Self::Table(table) => table.write_manifest(manifest, changes).await,
        }
    }

    /// Returns the files with rows, roughly from the newest one.
    pub(crate) async fn files(&self, manifest: &Manifest) -> Result<Vec<StoredFile>> {
        match self {
            Self::Files(files) => files.files(manifest).await,
            Self::Table(table) => table.files().await,
        }
    }

    /// Returns the position after the last file of each partition that has one.
    pub(crate) async fn ends(&self, manifest: &Manifest) -> Result<BTreeMap<u32, Offset>> {
        match self {
            Self::Files(files) => files.ends(manifest).await,
            Self::Table(table) => table.main_ends(),
        }
    }

    /// Exports each partition to its end, or until it needs an amendment.
    pub(crate) async fn export(
        &mut self,
        task: &Arc<Task>,
        source: &Source,
        pass: &mut Pass,
    ) -> Result<()> {
        match self {
            Self::Files(files) => files.export(task, source, pass).await,
            Self::Table(table) => table.export(task, source, pass).await,
        }
    }
}
