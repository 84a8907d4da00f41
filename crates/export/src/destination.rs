//! The place that a topic is exported to.

use std::{path::Path, sync::Arc};

use anyhow::{Context, Result, ensure};
use quipu_model::TopicName;
use quipu_options::{ExportArgs, ExportFormat};

use crate::{
    files::Files,
    iceberg::Table,
    manifest::{self, Manifest, Place},
    source::{Source, Topic},
    store::{Store, Write},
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
        if let Some(out) = args.out.as_deref().filter(|it| !it.contains("://")) {
            let has = |name| Path::new(out).join(name).exists();
            // Readers that search the outer export for files would count each record twice.
            ensure!(
                has(topic.as_str()) || !(has(manifest::PATH) || has("metadata/version-hint.text")),
                "--out {out:?} is the export of a topic: name the folder that contains it"
            );
        }
        let store = args
            .out
            .as_ref()
            .map(|out| Store::open(out, &topic))
            .transpose()?;
        if let Some(url) = &args.catalog.url {
            ensure!(
                args.format != Some(ExportFormat::Parquet),
                "--catalog has only Iceberg tables: remove --format parquet"
            );
            return Ok(Self::Table(Table::in_catalog(url, args, store)?.into()));
        }
        let store = store.context("the export needs --out")?;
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
    pub(crate) async fn check(&self) -> Result<()> {
        match self {
            Self::Files(files) => files.check().await,
            Self::Table(table) => table.check().await,
        }
    }

    pub(crate) async fn read_manifest(&mut self, topic: &Topic) -> Result<Option<Manifest>> {
        match self {
            Self::Files(files) => files.read_manifest(topic).await,
            Self::Table(table) => table.read_manifest().await,
        }
    }

    /// Creates the manifest, or replaces the one that was read last.
    pub(crate) async fn write_manifest(&mut self, manifest: &Manifest) -> Result<Write> {
        match self {
            Self::Files(files) => files.write_manifest(manifest).await,
            Self::Table(table) => table.write_manifest(manifest).await,
        }
    }

    /// Exports each partition to its end, or until it needs more columns.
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
