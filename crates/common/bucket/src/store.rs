//! Implements [`Bucket`] with the crate `object_store`.

use std::{
    ops::Range,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use object_store::{
    Error, GetOptions, ObjectStore, ObjectStoreExt, PutMode, PutPayload, path::Path,
};
use quipu_remote::{Bucket, BucketError, BucketErrorKind, BucketFuture, Listing, Parts, Priority};
use tokio::sync::Mutex;

use crate::{
    errors::{classify, is_conflict, is_not_implemented},
    link::Link,
    staged,
    uploader::Uploader,
};

/// The longest silence of the store. A reader gets an error before the usual time limit of its own
/// request.
const READ_TIMEOUT: Duration = Duration::from_secs(20);
/// For requests that copy a whole object, or list a large directory.
const LONG_TIMEOUT: Duration = Duration::from_secs(300);
/// A download limits each of its steps instead.
const NO_TIMEOUT: Duration = Duration::MAX;
/// Claims and restore points are mostly smaller, and keep the priority of their caller.
const MIN_BACKGROUND_BYTES: usize = 1 << 20;
const MAX_CREATE_ATTEMPTS: usize = 4;
const CONFLICT_BACKOFF: Duration = Duration::from_millis(200);

/// The answer to a conditional write.
enum Creation {
    /// Whether the object was created.
    Decided(bool),
    /// Azure gives this answer for an object that exists, and S3 for a concurrent request.
    Conflict,
    /// The store says that it has no conditional writes, and has never accepted one.
    Unsupported,
}

pub(crate) struct Store {
    pub(crate) store: Arc<dyn ObjectStore>,
    /// `None` in tests with a virtual clock, which other threads would not follow.
    pub(crate) uploader: Option<Uploader>,
    pub(crate) prefix: Path,
    pub(crate) url: String,
    /// The root of a store in the file system.
    pub(crate) directory: Option<PathBuf>,
    pub(crate) link: Link,
    /// Held by a copy that passes its object through the memory.
    pub(crate) copy_turn: Mutex<()>,
    /// Whether the store has accepted the condition of a write.
    pub(crate) has_conditions: AtomicBool,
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
        Self::over(object_store::memory::InMemory::new())
    }

    #[cfg(test)]
    pub(crate) fn over(store: impl ObjectStore) -> Self {
        Self {
            store: Arc::new(store),
            uploader: None,
            prefix: Path::default(),
            url: "memory".to_owned(),
            directory: None,
            link: Link::default(),
            copy_turn: Mutex::default(),
            has_conditions: AtomicBool::default(),
        }
    }

    fn key(&self, path: &str) -> object_store::Result<Path> {
        Ok(self
            .prefix
            .parts()
            .chain(Path::parse(path)?.parts())
            .collect())
    }

    /// Passes the bytes of an object to `receive`, for as long as they keep arriving. If a
    /// connection breaks after some of them, the next request asks for the rest.
    async fn download(
        &self,
        path: &str,
        mut range: Option<Range<u64>>,
        mut receive: impl FnMut(Bytes),
    ) -> object_store::Result<()> {
        let key = self.key(path)?;
        loop {
            let options = GetOptions::default().with_range(range);
            let answer = unless_silent(self.store.get_opts(&key, options)).await?;
            // The stream of a file would switch threads for each 8 KiB.
            if self.directory.is_some() {
                return unless_silent(answer.bytes()).await.map(receive);
            }
            let (first, mut rest) = (answer.range.start, answer.range.clone());
            let mut body = answer.into_stream();
            loop {
                match unless_silent(body.next().map(Ok)).await? {
                    Some(Ok(chunk)) => {
                        rest.start += chunk.len() as u64;
                        receive(chunk);
                    }
                    Some(Err(error)) if rest.start == first => return Err(error),
                    Some(Err(_)) if !rest.is_empty() => break,
                    _ => return Ok(()),
                }
            }
            range = Some(rest);
        }
    }

    async fn upload(
        &self,
        path: &str,
        payload: PutPayload,
        priority: Priority,
    ) -> object_store::Result<()> {
        let is_large = payload.content_length() >= MIN_BACKGROUND_BYTES;
        let key = self.key(path)?;
        match self.uploader.as_ref().filter(|_| is_large) {
            Some(uploader) => uploader.put(key, payload, priority).await,
            None => self.store.put(&key, payload).await.map(drop),
        }
    }

    async fn create_once(&self, path: &str, bytes: Bytes) -> object_store::Result<Creation> {
        let (key, mode) = (self.key(path)?, PutMode::Create.into());
        let is_created = match self.store.put_opts(&key, bytes.into(), mode).await {
            Ok(_) => true,
            Err(error) if is_conflict(&error) => return Ok(Creation::Conflict),
            Err(Error::AlreadyExists { .. } | Error::Precondition { .. }) => false,
            Err(error) if is_not_implemented(&error) && !self.has_conditions.load(Relaxed) => {
                return Ok(Creation::Unsupported);
            }
            Err(error) => return Err(error),
        };
        self.has_conditions.store(true, Relaxed);
        Ok(Creation::Decided(is_created))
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

/// Returns a whole object, or `None` if it does not exist.
pub(crate) async fn find(bucket: &dyn Bucket, path: &str) -> Result<Option<Bytes>, BucketError> {
    match bucket.get(path, None).await {
        Err(error) if error.kind == BucketErrorKind::Missing => Ok(None),
        result => result.map(Some),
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
        self.put_with(path, parts, Priority::Yielding)
    }

    fn put_with<'a>(
        &'a self,
        path: &'a str,
        parts: Vec<Bytes>,
        priority: Priority,
    ) -> BucketFuture<'a, ()> {
        let payload = PutPayload::from_iter(parts);
        Box::pin(async move {
            let Some(transfer) = self.link.admit(payload.content_length()).await else {
                let message = format!(
                    "cannot write {}/{path}: uploads of this size have just failed: check the connection to the store",
                    self.url
                );
                return Err(BucketError::new(BucketErrorKind::Unavailable, message));
            };
            let writing = self.run(
                ("write", path),
                transfer.limit,
                self.upload(path, payload, priority),
            );
            let written = writing.await;
            transfer.finish(written.is_ok());
            written
        })
    }

    fn object_bytes(&self) -> usize {
        self.link.object_bytes()
    }

    fn create<'a>(&'a self, path: &'a str, bytes: Bytes) -> BucketFuture<'a, bool> {
        Box::pin(async move {
            for _ in 0..MAX_CREATE_ATTEMPTS {
                let creating = self.create_once(path, bytes.clone());
                match self.run(("write", path), READ_TIMEOUT, creating).await? {
                    Creation::Decided(is_created) => return Ok(is_created),
                    Creation::Conflict => match find(self, path).await? {
                        Some(_) => return Ok(false),
                        None => tokio::time::sleep(CONFLICT_BACKOFF).await,
                    },
                    Creation::Unsupported => {
                        return match find(self, path).await? {
                            Some(stored) => Ok(stored == bytes),
                            None => self.put(path, vec![bytes]).await.map(|()| true),
                        };
                    }
                }
            }
            let message = format!(
                "cannot write {}/{path}: the store keeps reporting a concurrent request: retry",
                self.url
            );
            Err(BucketError::new(BucketErrorKind::Unavailable, message))
        })
    }

    fn get<'a>(&'a self, path: &'a str, range: Option<Range<u64>>) -> BucketFuture<'a, Bytes> {
        self.run(("read", path), NO_TIMEOUT, async move {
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
        self.run(("read", path), NO_TIMEOUT, async move {
            let mut parts = Parts::new(sizes);
            let range = Some(parts.range_from(start));
            self.download(path, range, |chunk| parts.extend(&chunk))
                .await?;
            Ok(parts.finish())
        })
    }

    fn copy<'a>(&'a self, from: &'a str, to: &'a str) -> BucketFuture<'a, ()> {
        Box::pin(async move {
            let copying = self.run(("copy", from), LONG_TIMEOUT, async move {
                self.store.copy(&self.key(from)?, &self.key(to)?).await
            });
            match copying.await {
                // Some file systems lack hard links.
                Err(error) if self.directory.is_some() && !error.is_damage() => {
                    let _turn = self.copy_turn.lock().await;
                    let bytes = self.get(from, None).await?;
                    self.put(to, vec![bytes]).await
                }
                result => result,
            }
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
                unfinished: match &self.directory {
                    Some(root) => staged::list(&root.join(directory)).await?,
                    None => Vec::new(),
                },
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
            let key = self.key(path)?;
            if let Some(root) = &self.directory
                && key.filename().and_then(staged::object_of).is_some()
            {
                return staged::delete(root, key.as_ref()).await;
            }
            match self.store.delete(&key).await {
                Err(Error::NotFound { .. }) => Ok(()),
                result => result,
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use http_body::Frame;
    use http_body_util::StreamBody;
    use object_store::client::{HttpError, HttpErrorKind, HttpResponse, HttpResponseBody};

    use super::*;
    use crate::{
        requests::build_google,
        scripted::{Scripted, answer, google, s3},
    };

    /// An answer with the bytes from `first` to 8 of an object, of which only `sent` arrive.
    fn broken(first: u64, sent: &'static str) -> HttpResponse {
        let reset = std::io::Error::from(std::io::ErrorKind::ConnectionReset);
        let frames = [
            Ok(Frame::data(Bytes::from(sent))),
            Err(HttpError::new(HttpErrorKind::Interrupted, reset)),
        ];
        let body = HttpResponseBody::new(StreamBody::new(futures::stream::iter(frames)));
        let range = format!("bytes {first}-8/10");
        answer(206, &[("content-range", range.as_str())], "").map(|_| body)
    }

    #[tokio::test]
    async fn a_download_continues_after_the_last_byte_while_it_makes_progress() {
        let network = Scripted::new([
            broken(1, "123"),
            broken(4, "45"),
            broken(6, "678"),
            broken(1, "123"),
            broken(4, ""),
        ]);
        let store = Store::over(build_google(google(), network.clone()).unwrap());
        assert_eq!(store.get("a", Some(1..9)).await.unwrap(), "12345678");
        let ranges = [0, 1, 2].map(|it| network.header(it, "range"));
        assert_eq!(ranges, ["bytes=1-8", "bytes=4-8", "bytes=6-8"]);
        let error = store.get("a", Some(1..9)).await.unwrap_err();
        assert_eq!(error.kind, BucketErrorKind::Unavailable);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_store_without_conditions_gets_an_unconditional_write() {
        let cases: [(&[u16], &[_], &str); 8] = [
            (&[403], &[None], "PUT"),
            (&[400], &[None], "PUT"),
            (&[412], &[Some(false)], "PUT"),
            (&[409, 200], &[Some(false)], "PUT GET"),
            (&[409, 404, 200], &[Some(true)], "PUT GET PUT"),
            (&[501, 200], &[Some(false)], "PUT GET"),
            (&[501, 404, 200], &[Some(true)], "PUT GET PUT"),
            (&[200, 501], &[Some(true), None], "PUT PUT"),
        ];
        for (statuses, results, expected) in cases {
            let network = Scripted::new(statuses.iter().map(|it| answer(*it, &[], "other")));
            let store = Store::over(s3().with_http_connector(network.clone()).build().unwrap());
            for result in results {
                let created = store.create("a", "own".into()).await;
                assert_eq!(created.ok(), *result, "{statuses:?}");
            }
            let methods = Vec::from_iter(network.methods().iter().map(ToString::to_string));
            assert_eq!(methods.join(" "), expected, "{statuses:?}");
            if statuses.starts_with(&[409, 404]) {
                assert_eq!(network.header(2, "if-none-match"), "*");
            }
        }
    }

    #[tokio::test]
    async fn large_uploads_share_no_client_with_other_requests() {
        let shared = Scripted::new([answer(200, &[], ""), answer(200, &[], "records")]);
        let own = Scripted::new([answer(200, &[], "")]);
        let client = |network: &Scripted| build_google(google(), network.clone()).unwrap();
        let store = Store {
            uploader: Some(Uploader::new(Arc::new(client(&own)))),
            ..Store::over(client(&shared))
        };
        for bytes in [MIN_BACKGROUND_BYTES - 1, MIN_BACKGROUND_BYTES] {
            store.put("a", vec![vec![0; bytes].into()]).await.unwrap();
        }
        store.get("a", None).await.unwrap();
        assert_eq!(shared.methods(), ["PUT", "GET"]);
        assert_eq!(own.methods(), ["PUT"]);
    }

    #[tokio::test]
    async fn a_directory_that_refuses_a_link_gets_the_bytes_of_the_copy() {
        let root = tempfile::tempdir().unwrap();
        let network = Scripted::new([
            answer(403, &[], ""),
            answer(200, &[], "records"),
            answer(200, &[], ""),
        ]);
        let store = Store {
            directory: Some(root.path().to_owned()),
            ..Store::over(build_google(google(), network.clone()).unwrap())
        };
        store.copy("a", "b").await.unwrap();
        assert_eq!(network.header(2, "content-length"), "7");
    }
}
