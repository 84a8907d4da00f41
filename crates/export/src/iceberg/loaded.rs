//! One version of a table, its files, and the changes that lead to the next version.

use anyhow::{Context, Result};
use bytes::Bytes;

use super::{
    columns::Columns,
    manifests::{Entry, ManifestFile, decode_list},
    metadata::{Metadata, Properties, Snapshot},
};
use crate::{
    store::{Store, plain_url},
    stored::StoredFile,
};

/// A part of one atomic change of a table.
pub(super) enum Change<'a> {
    /// It requires the schema that was loaded.
    Schema(&'a Columns),
    /// It requires the snapshot that was loaded.
    Snapshot(&'a Snapshot, &'a Properties),
}

/// One version of a table.
#[derive(Debug)]
pub(super) struct Loaded {
    pub(super) metadata: Metadata,
    pub(super) location: Location,
    /// The number of the metadata file in a folder.
    pub(super) version: u64,
}

impl Loaded {
    /// Returns the manifests of the current snapshot that have files.
    pub(super) async fn manifests(&self) -> Result<Vec<ManifestFile>> {
        let Some(snapshot) = self.metadata.current() else {
            return Ok(Vec::new());
        };
        let mut manifests = self.location.manifests(snapshot).await?;
        manifests.retain(|it| it.live_files > 0);
        Ok(manifests)
    }

    /// Returns the data files of the current snapshot.
    pub(super) async fn entries(&self) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        for manifest in self.manifests().await?.iter().filter(|it| it.has_data) {
            entries.extend(self.location.entries(manifest).await?);
        }
        Ok(entries)
    }
}

/// The directory of a table. Metadata names its files by their URLs.
#[derive(Clone, Debug)]
pub(super) struct Location {
    pub(super) url: String,
    pub(super) store: Store,
}

impl Location {
    /// Returns the URL of the new file.
    pub(super) async fn put(&self, path: &str, bytes: Bytes) -> Result<String> {
        self.store.put(path, bytes).await?;
        Ok(self.url_of(path))
    }

    pub(super) fn url_of(&self, path: &str) -> String {
        format!("{}/{path}", self.url.trim_end_matches('/'))
    }

    /// Returns `None` for a file outside of the location.
    pub(super) fn path_of(&self, url: &str) -> Option<String> {
        let (file, root) = (plain_url(url), plain_url(&self.url));
        let path = file.strip_prefix(root.trim_end_matches('/'))?;
        path.strip_prefix('/').map(str::to_owned)
    }

    /// Other programs can put the files of a table anywhere.
    pub(super) fn file(&self, url: &str) -> Result<StoredFile> {
        if let Some(path) = self.path_of(url) {
            return Ok(StoredFile {
                store: self.store.clone(),
                path,
            });
        }
        let (directory, name) = url
            .rsplit_once('/')
            .with_context(|| format!("the table names the file {url:?}, which is no URL"))?;
        Ok(StoredFile {
            store: self.store.beside(directory)?,
            path: name.to_owned(),
        })
    }

    pub(super) async fn read(&self, url: &str) -> Result<Bytes> {
        let file = self.file(url)?;
        let found = file.store.read(&file.path).await?;
        let missing = || format!("the table needs the file {url:?}, which is missing: restore it");
        Ok(found.with_context(missing)?.bytes)
    }

    pub(super) async fn manifests(&self, snapshot: &Snapshot) -> Result<Vec<ManifestFile>> {
        let url = &snapshot.manifest_list;
        decode_list(&self.read(url).await?).with_context(|| format!("cannot read {url:?}"))
    }

    /// Returns the files of a manifest that the table still has.
    pub(super) async fn entries(&self, manifest: &ManifestFile) -> Result<Vec<Entry>> {
        let entries = manifest.decode_entries(&self.read(&manifest.url).await?);
        entries.with_context(|| format!("cannot read {:?}", manifest.url))
    }
}
