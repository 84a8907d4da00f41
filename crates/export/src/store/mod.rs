//! The place that holds the export of one topic: a directory or a prefix in a bucket.

mod bucket;
mod directory;
pub(crate) mod upload;

use std::{fmt, path::Path, time::SystemTime};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use object_store::{UpdateVersion, aws::AmazonS3Builder};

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
    version: Option<UpdateVersion>,
}

/// A file in a listing.
#[derive(Debug)]
pub(crate) struct Listed {
    pub(crate) name: String,
    pub(crate) modified: SystemTime,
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
    /// Opens a path within `--out`.
    pub(crate) fn open(out: &str, path: &str) -> Result<Self> {
        let name = format!("{}/{path}", out.trim_end_matches('/'));
        let is_supported = match out.split_once("://") {
            None => !out.is_empty() && !["s3:", "gs:", "az:"].iter().any(|it| out.starts_with(it)),
            Some(("file", path)) => path.starts_with('/'),
            Some(("s3" | "gs" | "az", location)) => {
                ensure!(
                    !location
                        .split('/')
                        .next()
                        .is_some_and(|it| it.contains('@')),
                    "--out takes no credentials: give them in environment variables, such as AWS_ACCESS_KEY_ID"
                );
                !location.is_empty() && !location.starts_with('/')
            }
            Some(_) => false,
        };
        ensure!(
            is_supported,
            "--out {out:?} is not supported: use a directory or s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX"
        );
        Self::at(&name, |s3| s3)
    }

    /// Opens a path or a URL, as `--out` or an Iceberg table has it. `adjust` can replace the
    /// environment's settings for S3.
    pub(crate) fn at(
        name: &str,
        adjust: impl FnOnce(AmazonS3Builder) -> AmazonS3Builder,
    ) -> Result<Self> {
        let backend = match plain_url(name) {
            url if url.contains("://") => Backend::Bucket(
                Bucket::new(&url, adjust).with_context(|| format!("cannot use {name}"))?,
            ),
            path => Backend::Directory(Directory::new(Path::new(&path))?),
        };
        let name = name.to_owned();
        Ok(Self { name, backend })
    }

    /// Opens another place. One in the same bucket keeps the settings and the credentials.
    pub(crate) fn beside(&self, name: &str) -> Result<Self> {
        let moved = match &self.backend {
            Backend::Bucket(bucket) => bucket.moved(&plain_url(name))?,
            Backend::Directory(_) => None,
        };
        match moved {
            Some(bucket) => Ok(Self {
                name: name.to_owned(),
                backend: Backend::Bucket(bucket),
            }),
            None => Self::at(name, |s3| s3),
        }
    }

    /// Returns `None` for the root of a file system or of a bucket.
    pub(crate) fn parent(&self) -> Option<Self> {
        let name = match &self.backend {
            Backend::Directory(directory) => directory.parent()?,
            Backend::Bucket(bucket) => bucket.parent()?,
        };
        self.beside(&name).ok()
    }

    /// Returns the first name of a file at any depth that `matches`.
    pub(crate) async fn find(&self, matches: fn(&str) -> bool) -> Result<Option<String>> {
        let found = match &self.backend {
            Backend::Directory(directory) => directory.find(matches).map_err(Into::into),
            Backend::Bucket(bucket) => bucket.find(matches).await,
        };
        found.with_context(|| format!("cannot list {self}"))
    }

    pub(crate) async fn exists(&self, path: &str) -> Result<bool> {
        let exists = match &self.backend {
            Backend::Directory(directory) => directory
                .read(path, 0)
                .map(|it| it.is_some())
                .map_err(Into::into),
            Backend::Bucket(bucket) => bucket.exists(path).await,
        };
        exists.with_context(|| format!("cannot read {self}/{path}"))
    }

    /// Returns the location as other programs name it. This creates a directory.
    pub(crate) fn location(&self) -> Result<String> {
        let location = match &self.backend {
            Backend::Directory(directory) => directory.location(),
            Backend::Bucket(bucket) => bucket.location(),
        };
        location.with_context(|| format!("cannot use {self}"))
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
            Backend::Bucket(bucket) => {
                let files = bucket.list(path, first).await;
                files.map(|files| files.into_iter().map(|it| it.name).collect())
            }
        };
        names.with_context(|| format!("cannot list {self}/{path}"))
    }

    /// Returns the files of a directory with their times.
    pub(crate) async fn list_times(&self, path: &str) -> Result<Vec<Listed>> {
        let files = match &self.backend {
            Backend::Directory(directory) => directory.list_times(path).map_err(Into::into),
            Backend::Bucket(bucket) => bucket.list(path, "").await,
        };
        files.with_context(|| format!("cannot list {self}/{path}"))
    }

    /// Deletes a file, if it exists.
    pub(crate) async fn delete(&self, path: &str) -> Result<()> {
        let deleted = match &self.backend {
            Backend::Directory(directory) => directory.delete(path).map_err(Into::into),
            Backend::Bucket(bucket) => bucket.delete(path).await,
        };
        deleted.with_context(|| format!("cannot delete {self}/{path}"))
    }

    /// Writes a file durably whose name no other writer uses.
    pub(crate) async fn put(&self, path: &str, bytes: Bytes) -> Result<()> {
        let written = match &self.backend {
            Backend::Directory(directory) => directory.put(path, &bytes).map_err(Into::into),
            Backend::Bucket(bucket) => bucket.put(path, bytes).await,
        };
        written.with_context(|| format!("cannot write {self}/{path}"))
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

/// Returns a path, or a URL with a scheme of `--out`, for the spellings of Hadoop and Iceberg.
pub(crate) fn plain_url(url: &str) -> String {
    let azure = |location: &str| {
        let (host, path) = location.split_once('/').unwrap_or((location, ""));
        Some(format!("az://{}/{path}", host.split_once('@')?.0))
    };
    match (url.strip_prefix("file:"), url.split_once("://")) {
        (Some(path), _) if path.starts_with('/') => format!("/{}", path.trim_start_matches('/')),
        (_, Some(("s3a" | "s3n", location))) => format!("s3://{location}"),
        (_, Some(("abfs" | "abfss" | "wasb" | "wasbs", location))) => {
            azure(location).unwrap_or_else(|| url.to_owned())
        }
        _ => url.to_owned(),
    }
}

impl fmt::Display for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}
