//! The place that holds the export of one topic: a directory or a prefix in an S3 bucket.

mod bucket;
mod directory;

use std::{fmt, path::Path};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use quipu_model::TopicName;

use self::{bucket::Bucket, directory::Directory};

/// Paths are relative to the directory of the topic.
#[derive(Clone, Debug)]
pub(crate) struct Store {
    name: String,
    backend: Backend,
}

#[derive(Clone, Debug)]
enum Backend {
    Directory(Directory),
    Bucket(Bucket),
}

/// One version of a file.
#[derive(Debug)]
pub(crate) struct Object {
    pub(crate) bytes: Bytes,
    /// Identifies the version in a bucket.
    e_tag: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub(crate) enum Write {
    Done,
    /// The file is not the expected version. A write whose response was lost can also conflict
    /// with itself when it is retried.
    Conflict,
}

impl Store {
    pub(crate) fn open(out: &str, topic: &TopicName) -> Result<Self> {
        let name = format!("{}/{topic}", out.trim_end_matches('/'));
        let backend = match out.split_once("://") {
            None if !out.is_empty() && !out.starts_with("s3:") => {
                Backend::Directory(Directory::new(Path::new(&name))?)
            }
            Some(("s3", location)) if !location.is_empty() && !location.starts_with('/') => {
                let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
                let prefix = format!("{}/{topic}", prefix.trim_matches('/'));
                let bucket = Bucket::new(bucket, &prefix);
                Backend::Bucket(bucket.with_context(|| format!("cannot use {name}"))?)
            }
            _ => bail!("--out {out:?} is not supported: use a directory or s3://BUCKET/PREFIX"),
        };
        Ok(Self { name, backend })
    }

    /// Returns `None` if the file does not exist.
    pub(crate) async fn read(&self, path: &str) -> Result<Option<Object>> {
        let object = match &self.backend {
            Backend::Directory(directory) => directory.read(path, u64::MAX).map_err(Into::into),
            Backend::Bucket(bucket) => bucket.read(path, None).await,
        };
        object.with_context(|| format!("cannot read {self}/{path}"))
    }

    /// Returns the last `length` bytes of a file, or all of a shorter one.
    pub(crate) async fn read_end(&self, path: &str, length: usize) -> Result<Option<Bytes>> {
        let object = match &self.backend {
            Backend::Directory(directory) => {
                directory.read(path, length as u64).map_err(Into::into)
            }
            Backend::Bucket(bucket) => bucket.read(path, Some(length as u64)).await,
        };
        let object = object.with_context(|| format!("cannot read {self}/{path}"))?;
        Ok(object.map(|object| object.bytes))
    }

    /// Returns the names of the files in a directory, which need not exist. The result can omit
    /// the names that sort before `first`.
    pub(crate) async fn list(&self, path: &str, first: &str) -> Result<Vec<String>> {
        let names = match &self.backend {
            Backend::Directory(directory) => directory.list(path).map_err(Into::into),
            Backend::Bucket(bucket) => bucket.list(path, first).await,
        };
        names.with_context(|| format!("cannot list {self}/{path}"))
    }

    /// Writes a file atomically and durably, if its current version is `expected`. `None` expects
    /// that the file does not exist.
    pub(crate) async fn write(
        &self,
        path: &str,
        bytes: Bytes,
        expected: Option<&Object>,
    ) -> Result<Write> {
        let written = match &self.backend {
            Backend::Directory(directory) => directory.write(path, &bytes, expected),
            Backend::Bucket(bucket) => bucket.write(path, bytes, expected).await,
        };
        written.with_context(|| format!("cannot write {self}/{path}"))
    }

    /// Fails if the store ignores the conditions of [`Store::write`], as some S3 servers do.
    pub(crate) async fn check_conditional_writes(&self) -> Result<()> {
        match &self.backend {
            Backend::Directory(_) => Ok(()),
            Backend::Bucket(bucket) => {
                let checked = bucket.check_conditional_writes().await;
                checked.with_context(|| format!("cannot export to {self}"))
            }
        }
    }
}

impl fmt::Display for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}
