//! Implements [`Bucket`] with the crate `object_store`.

use std::{ops::Range, path::PathBuf, time::Duration};

use bytes::Bytes;
use futures::TryStreamExt;
use object_store::{
    Error, GetOptions, ObjectStore, ObjectStoreExt, PutMode, PutPayload, path::Path,
};
use quipu_remote::{Bucket, BucketError, BucketErrorKind, BucketFuture, Listing, Parts};

use crate::{errors::classify, link::Link};

/// The longest silence of the store. A reader gets an error before the usual time limit of its own
/// request.
const READ_TIMEOUT: Duration = Duration::from_secs(20);
/// For requests that move a whole object, or list a large directory.
const LONG_TIMEOUT: Duration = Duration::from_secs(300);

pub(crate) struct Store {
    pub(crate) store: Box<dyn ObjectStore>,
    pub(crate) prefix: Path,
    pub(crate) url: String,
    /// The root of a store in the file system.
    pub(crate) directory: Option<PathBuf>,
    pub(crate) link: Link,
}

/// The store would show its credentials.
impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.url)
    }
}

impl Store {
    #[cfg(test)]
    pub(crate) fn in_memory() -> Self {
        Self {
            store: Box::new(object_store::memory::InMemory::new()),
            prefix: Path::default(),
            url: "memory".to_owned(),
            directory: None,
            link: Link::default(),
        }
    }

    fn key(&self, path: &str) -> object_store::Result<Path> {
        Ok(self
            .prefix
            .parts()
            .chain(Path::parse(path)?.parts())
            .collect())
    }

    /// Passes the bytes of an object to `receive`, for as long as they keep arriving.
    async fn download(
        &self,
        path: &str,
        range: Option<Range<u64>>,
        mut receive: impl FnMut(Bytes),
    ) -> object_store::Result<()> {
        let (key, options) = (self.key(path)?, GetOptions::default().with_range(range));
        let answer = unless_silent(self.store.get_opts(&key, options)).await?;
        // The stream of a file would switch threads for each 8 KiB.
        if self.directory.is_some() {
            return unless_silent(answer.bytes()).await.map(receive);
        }
        let mut body = answer.into_stream();
        while let Some(chunk) = unless_silent(body.try_next()).await? {
            receive(chunk);
        }
        Ok(())
    }

    fn run<'a, T>(
        &'a self,
        (verb, path): (&'static str, &'a str),
        limit: Duration,
        request: impl Future<Output = object_store::Result<T>> + Send + 'a,
    ) -> BucketFuture<'a, T> {
        Box::pin(async move {
            // The library would report missing objects, and create the directory again.
            if let Some(directory) = &self.directory
                && !matches!(
                    tokio::time::timeout(READ_TIMEOUT, tokio::fs::try_exists(directory)).await,
                    Ok(Ok(true))
                )
            {
                let message = format!(
                    "the directory {} is gone: mount it, or put it back",
                    self.url
                );
                return Err(BucketError::new(BucketErrorKind::Unavailable, message));
            }
            let result = tokio::time::timeout(limit, request).await.map_err(|_| {
                let message = format!(
                    "cannot {verb} {}/{path}: the store did not answer within {limit:?}",
                    self.url
                );
                BucketError::new(BucketErrorKind::Unavailable, message)
            })?;
            result.map_err(|error| classify(&self.url, verb, path, &error))
        })
    }
}

async fn unless_silent<T>(
    step: impl Future<Output = object_store::Result<T>>,
) -> object_store::Result<T> {
    let answered = tokio::time::timeout(READ_TIMEOUT, step).await;
    answered.map_err(|_| Error::Generic {
        store: "bucket",
        source: format!("the store did not answer within {READ_TIMEOUT:?}").into(),
    })?
}

impl Bucket for Store {
    fn put<'a>(&'a self, path: &'a str, parts: Vec<Bytes>) -> BucketFuture<'a, ()> {
        let payload = PutPayload::from_iter(parts);
        Box::pin(async move {
            let transfer = self.link.admit(payload.content_length()).await;
            let writing = self.run(("write", path), transfer.limit, async move {
                self.store.put(&self.key(path)?, payload).await.map(drop)
            });
            let written = writing.await;
            transfer.finish(written.is_ok());
            written
        })
    }

    fn create<'a>(&'a self, path: &'a str, bytes: Bytes) -> BucketFuture<'a, bool> {
        Box::pin(async move {
            let creating = self.run(("write", path), READ_TIMEOUT, async {
                let (key, payload) = (self.key(path)?, PutPayload::from(bytes.clone()));
                match self
                    .store
                    .put_opts(&key, payload, PutMode::Create.into())
                    .await
                {
                    Err(Error::AlreadyExists { .. } | Error::Precondition { .. }) => Ok(false),
                    result => result.map(|_| true),
                }
            });
            match creating.await {
                // Some stores refuse the condition, and some file systems lack hard links.
                Err(error)
                    if error.kind == BucketErrorKind::Refused || self.directory.is_some() =>
                {
                    self.put(path, vec![bytes]).await.map(|()| true)
                }
                result => result,
            }
        })
    }

    fn get<'a>(&'a self, path: &'a str, range: Option<Range<u64>>) -> BucketFuture<'a, Bytes> {
        self.run(("read", path), LONG_TIMEOUT, async move {
            let mut chunks = Vec::new();
            self.download(path, range, |chunk| chunks.push(chunk))
                .await?;
            Ok(match &chunks[..] {
                [only] if self.directory.is_some() => only.clone(),
                _ => chunks.concat().into(),
            })
        })
    }

    fn get_parts<'a>(
        &'a self,
        path: &'a str,
        start: u64,
        sizes: &'a [usize],
    ) -> BucketFuture<'a, Vec<Bytes>> {
        self.run(("read", path), LONG_TIMEOUT, async move {
            let mut parts = Parts::new(sizes);
            let range = Some(parts.range_from(start));
            self.download(path, range, |chunk| parts.extend(&chunk))
                .await?;
            Ok(parts.finish())
        })
    }

    fn copy<'a>(&'a self, from: &'a str, to: &'a str) -> BucketFuture<'a, ()> {
        self.run(("copy", from), LONG_TIMEOUT, async move {
            self.store.copy(&self.key(from)?, &self.key(to)?).await
        })
    }

    fn list<'a>(&'a self, directory: &'a str) -> BucketFuture<'a, Listing> {
        self.run(("list", directory), LONG_TIMEOUT, async move {
            let listed = self
                .store
                .list_with_delimiter(Some(&self.key(directory)?))
                .await?;
            let name = |path: &Path| path.filename().map(str::to_owned);
            Ok(Listing {
                objects: listed
                    .objects
                    .iter()
                    .filter_map(|it| name(&it.location))
                    .collect(),
                directories: listed.common_prefixes.iter().filter_map(name).collect(),
            })
        })
    }

    fn delete<'a>(&'a self, path: &'a str) -> BucketFuture<'a, ()> {
        self.run(("delete", path), READ_TIMEOUT, async move {
            match self.store.delete(&self.key(path)?).await {
                Err(Error::NotFound { .. }) => Ok(()),
                result => result,
            }
        })
    }
}
