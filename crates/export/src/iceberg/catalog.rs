//! The place that decides which version of a table is current.

use std::sync::Arc;

use anyhow::Result;

use super::{
    columns::Columns,
    folder::Folder,
    loaded::{Change, Loaded},
    metadata::Properties,
    rest::Rest,
};
use crate::{manifest::Place, store::Write};

pub(super) enum Catalog {
    Folder(Folder),
    Rest(Arc<Rest>),
}

impl Catalog {
    pub(super) fn place(&self) -> Place {
        match self {
            Self::Folder(folder) => Place::of(&folder.store),
            Self::Rest(rest) => rest.place.clone(),
        }
    }

    /// Returns `None` if the table does not exist.
    pub(super) async fn load(&self, before: Option<&Loaded>) -> Result<Option<Loaded>> {
        match self {
            Self::Folder(folder) => folder.load().await,
            Self::Rest(rest) => rest.load(before.map(|it| &it.location)).await,
        }
    }

    pub(super) async fn create(&self, columns: &Columns, properties: Properties) -> Result<Write> {
        match self {
            Self::Folder(folder) => folder.create(columns, properties).await,
            Self::Rest(rest) => rest.create(columns, properties).await,
        }
    }

    /// The change can have happened after a conflict or an error too.
    pub(super) async fn commit(&self, base: &Loaded, changes: &[Change<'_>]) -> Result<Write> {
        match self {
            Self::Folder(folder) => folder.commit(base, changes).await,
            Self::Rest(rest) => rest.commit(&base.metadata, changes).await,
        }
    }
}
