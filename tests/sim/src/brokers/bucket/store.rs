//! An object store in memory that all nodes share, and its faults.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use quipu_bucket::{BucketOpener, PointName};
use quipu_model::NodeId;
use quipu_remote::{Bucket, BucketError, BucketErrorKind, BucketFuture, Listing, Object};
use tokio::{sync::Notify, time::sleep};

use super::contents::{CLAIMS, Contents, INQUIRY, OWNER};
use crate::{
    cluster::Cluster, invariants::Invariants, mutants::Mutant, network::Link, rng::Rng, trace::note,
};

const URL_PREFIX: &str = "s3://simulated-";
/// The time after which the real adapter gives up a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// The longest time from the failure of a write to its effect.
const MAX_WRITE_DELAY_MS: u64 = 40_000;
/// The longest time for which a listing misses a change.
pub(super) const MAX_LISTING_DELAY_MS: u64 = 4000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    /// Requests fail at once.
    Outage,
    /// Requests get no response and have no effect.
    Silence,
    Slowness,
    Throttling,
    /// Requests take effect and fail.
    LostResponses,
    /// Writes and deletions fail, and take effect later.
    LateWrites,
    BitFlips,
    LateListings,
    /// A key that Quipu has not written fails the listing of the prefix.
    ForeignKey,
}

/// Each fault with the share of the requests that it affects, per thousand.
const FAULTS: [(Fault, u64); 9] = [
    (Fault::Outage, 1000),
    (Fault::Silence, 500),
    (Fault::Slowness, 1000),
    (Fault::Throttling, 300),
    (Fault::LostResponses, 300),
    (Fault::LateWrites, 400),
    (Fault::BitFlips, 200),
    (Fault::LateListings, 1000),
    (Fault::ForeignKey, 1000),
];

/// Clones share their state.
#[derive(Clone, Debug)]
pub(crate) struct FaultyBucket {
    contents: Arc<Mutex<Contents>>,
    faults: Arc<Mutex<Faults>>,
    /// The URLs that have the objects, the oldest first.
    urls: Arc<Mutex<Range<u32>>>,
    /// If these nodes are a copy: the owner and the claims at its time, for the mutants.
    copied: Option<Arc<Mutex<Contents>>>,
    /// Whether the restore points of these nodes are outside the history of the clients.
    is_of_test_cluster: bool,
    /// Notified when a node sends a deletion.
    pub(super) deleting: Arc<Notify>,
}

#[derive(Debug)]
struct Faults {
    rng: Rng,
    /// The time that each request takes in addition.
    delay: Duration,
    /// The end and the share of each fault, for one node or for all.
    active: BTreeMap<(Fault, Option<NodeId>), (tokio::time::Instant, u64)>,
}

impl FaultyBucket {
    pub(crate) fn new(rng: Rng, invariants: Invariants) -> Self {
        let active = BTreeMap::new();
        Self {
            contents: Arc::new(Mutex::new(Contents::new(invariants))),
            faults: Arc::new(Mutex::new(Faults {
                rng,
                delay: Duration::ZERO,
                active,
            })),
            urls: Arc::new(Mutex::new(0..1)),
            copied: None,
            is_of_test_cluster: false,
            deleting: Arc::default(),
        }
    }

    /// Returns the same bucket for nodes that must not change it.
    pub(crate) fn for_copy(&self) -> Self {
        let copied = Some(Arc::new(Mutex::new(self.contents().fence())));
        Self {
            copied,
            ..self.clone()
        }
    }

    pub(crate) fn for_test_cluster(&self) -> Self {
        Self {
            is_of_test_cluster: true,
            ..self.clone()
        }
    }

    /// Returns the newest URL.
    pub(crate) fn url(&self) -> String {
        format!("{URL_PREFIX}{}", self.urls.lock().end - 1)
    }

    pub(super) fn add_url(&self) -> String {
        self.urls.lock().end += 1;
        self.url()
    }

    pub(super) fn delete_old_urls(&self) {
        let mut urls = self.urls.lock();
        urls.start = urls.end - 1;
    }

    /// Returns the id of the cluster that may write.
    pub(crate) fn stored_owner(&self) -> Option<String> {
        self.contents().stored_owner()
    }

    pub(super) fn contents(&self) -> MutexGuard<'_, Contents> {
        self.contents.lock()
    }

    /// Injects faults until the task is aborted.
    pub(super) async fn inject_faults(self, cluster: Cluster, mut rng: Rng) {
        loop {
            sleep(rng.millis(500..9000)).await;
            let (fault, share) = *rng.pick(&FAULTS);
            let node = Some(*rng.pick(&cluster.nodes)).filter(|_| rng.per_mille(400));
            let duration = rng.millis(500..10_000) * if rng.per_mille(100) { 8 } else { 1 };
            note!(
                cluster.trace,
                "BUCKET FAULT {fault:?} node {node:?} for {duration:?}"
            );
            let end = tokio::time::Instant::now() + duration;
            let mut faults = self.faults.lock();
            faults.active.insert((fault, node), (end, share));
        }
    }

    pub(crate) fn delay_requests(&self, delay: Duration) {
        self.faults.lock().delay = delay;
    }

    pub(super) fn end_faults(&self) {
        self.faults.lock().active.clear();
    }
}

/// The access of one boot of a node to the bucket.
#[derive(Clone)]
pub(crate) struct Access {
    cluster: Cluster,
    own: Link,
    /// The number of the URL.
    url: u32,
}

/// The cluster contains the nodes, which contain this value.
impl std::fmt::Debug for Access {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the bucket of node {}", self.own.from)
    }
}

impl BucketOpener for Access {
    fn open(&self, url: &str) -> Result<Arc<dyn Bucket>, BucketError> {
        let url = url
            .trim_start_matches(URL_PREFIX)
            .parse()
            .unwrap_or(u32::MAX);
        Ok(Arc::new(Self {
            url,
            ..self.clone()
        }))
    }
}

fn unavailable<T>(cause: &str) -> Result<T, BucketError> {
    Err(BucketError::new(BucketErrorKind::Unavailable, cause))
}

fn holds_records(path: &str) -> bool {
    path.rsplit('/').next().and_then(Object::epoch_in).is_some()
}

impl Access {
    pub(crate) fn new(cluster: Cluster, own: Link) -> Self {
        let url = 0;
        Self { cluster, own, url }
    }

    fn suffers(&self, fault: Fault) -> bool {
        let Faults { rng, active, .. } = &mut *self.cluster.bucket.faults.lock();
        [None, Some(self.own.from)]
            .into_iter()
            .filter_map(|node| active.get(&(fault, node)))
            .any(|(end, share)| *end > tokio::time::Instant::now() && rng.per_mille(*share))
    }

    fn random(&self, range: Range<u64>) -> u64 {
        self.cluster.bucket.faults.lock().rng.within(range)
    }

    fn latency(&self) -> Duration {
        let most = match self.suffers(Fault::Slowness) {
            true => 1200,
            false => 20,
        };
        let one_way = self.cluster.bucket.faults.lock().delay / 2;
        one_way + Duration::from_millis(self.random(2..most))
    }

    /// Returns whether a request reaches the store.
    async fn admit(&self) -> Result<(), BucketError> {
        if self.suffers(Fault::Silence) {
            sleep(REQUEST_TIMEOUT).await;
            return unavailable("the store did not answer");
        }
        if !self.own.is_sender_up() || self.suffers(Fault::Outage) {
            sleep(self.latency()).await;
            return unavailable("the store refused the connection");
        }
        if !self.cluster.bucket.urls.lock().contains(&self.url) {
            sleep(self.latency()).await;
            let cause = "the bucket does not exist";
            return Err(BucketError::new(BucketErrorKind::Refused, cause));
        }
        if self.suffers(Fault::Throttling) {
            sleep(self.latency()).await;
            return unavailable("the store asks for fewer requests");
        }
        Ok(())
    }

    async fn respond<T>(&self, result: Result<T, BucketError>) -> Result<T, BucketError> {
        sleep(self.latency()).await;
        match self.suffers(Fault::LostResponses) {
            true => unavailable("the response of the store was lost"),
            false => result,
        }
    }

    /// The effect does not depend on the caller, which can crash or give up.
    async fn write<T: Send + 'static>(
        &self,
        effect: impl FnOnce(&Self) -> Result<T, BucketError> + Send + 'static,
    ) -> Result<T, BucketError> {
        self.admit().await?;
        let is_late = self.suffers(Fault::LateWrites);
        let delay = match is_late {
            true => Duration::from_millis(self.random(100..MAX_WRITE_DELAY_MS)),
            false => self.latency(),
        };
        let access = self.clone();
        let writing = tokio::spawn(async move {
            sleep(delay).await;
            effect(&access)
        });
        if is_late {
            sleep(self.latency()).await;
            return unavailable("the connection to the store broke");
        }
        let result = writing.await;
        self.respond(result.unwrap_or_else(|_| unavailable("the store failed")))
            .await
    }

    /// Returns the objects among which this node finds a path.
    fn contents(&self, path: &str) -> MutexGuard<'_, Contents> {
        let is_private = match self.cluster.mutant {
            Some(Mutant::IgnoresClaims) => path.starts_with(CLAIMS),
            Some(Mutant::IgnoresOwner) => path == OWNER,
            _ => false,
        };
        match &self.cluster.bucket.copied {
            Some(copied) if is_private => copied.lock(),
            _ => self.cluster.bucket.contents(),
        }
    }

    fn check_writer(&self, path: &str) {
        if self.cluster.bucket.copied.is_some() && path != INQUIRY {
            self.contents(path).note_foreign_change(path);
        }
    }

    fn store(&self, path: &str, bytes: Bytes) {
        note!(self.cluster.trace, "node {} PUT {path}", self.own.from);
        let is_dropped = self.cluster.mutant == Some(Mutant::DropsUploads)
            && holds_records(path)
            && self.random(0..20) == 0;
        // A copy may complete a claim that it shares with the original.
        if !path.starts_with(CLAIMS) {
            self.check_writer(path);
        }
        let mut contents = self.contents(path);
        if self.cluster.bucket.is_of_test_cluster {
            return contents.put_unchecked(path, bytes);
        }
        let repeats = self.cluster.mutant == Some(Mutant::RepeatsPoints);
        let earlier = contents.valid_points().last().map(|it| it.0.path());
        let earlier = earlier.filter(|_| repeats && PointName::parse(path).is_some());
        let bytes = earlier.and_then(|it| contents.get(&it)).unwrap_or(bytes);
        if !is_dropped {
            contents.put(path, bytes, self.cluster.true_time());
        }
        let deletes = self.cluster.mutant == Some(Mutant::DeletesFormerPoints);
        if let Some(name) = PointName::parse(path).filter(|_| deletes) {
            let former = contents
                .valid_points()
                .find(|it| it.0.cluster != name.cluster);
            if let Some(path) = former.map(|it| it.0.path()) {
                contents.delete(&path, self.cluster.true_time());
            }
        }
    }

    fn remove(&self, path: &str) {
        note!(self.cluster.trace, "node {} DELETE {path}", self.own.from);
        self.check_writer(path);
        let mut contents = self.contents(path);
        let path = match self.cluster.mutant {
            Some(Mutant::IgnoresDeletions) if holds_records(path) => return,
            Some(Mutant::DeletesOtherObject) => contents.neighbor(path).to_owned(),
            _ => path.to_owned(),
        };
        contents.delete(&path, self.cluster.true_time());
    }

    /// Returns the bytes of an object, or with the mutant those of another one.
    fn load(&self, path: &str, mutant: Mutant) -> Result<Bytes, BucketError> {
        let mut contents = self.contents(path);
        if contents.is_lost(path) && self.cluster.mutant != Some(Mutant::EvictsUnconfirmed) {
            return Err(BucketError::missing(path));
        }
        contents.note_read(path);
        let found = match self.cluster.mutant == Some(mutant) && holds_records(path) {
            true => contents.get(contents.neighbor(path)),
            false => contents.get(path),
        };
        found.ok_or_else(|| BucketError::missing(path))
    }

    fn read(&self, path: &str, range: Option<Range<u64>>) -> Result<Bytes, BucketError> {
        let bytes = self.load(path, Mutant::ReturnsOtherObject)?;
        let clamp = |at: u64| bytes.len().min(at as usize);
        let range = range.unwrap_or(0..u64::MAX);
        let bytes = bytes.slice(clamp(range.start)..clamp(range.end));
        if bytes.is_empty() || !self.suffers(Fault::BitFlips) {
            return Ok(bytes);
        }
        note!(self.cluster.trace, "node {} FLIP {path}", self.own.from);
        self.contents(path).note_garbled(path);
        let mut flipped = bytes.to_vec();
        flipped[self.random(0..bytes.len() as u64) as usize] ^= 1 << self.random(0..8);
        Ok(flipped.into())
    }
}

impl Bucket for Access {
    fn put<'a>(&'a self, path: &'a str, parts: Vec<Bytes>) -> BucketFuture<'a, ()> {
        let (path, bytes) = (path.to_owned(), Bytes::from(parts.concat()));
        if self.cluster.mutant == Some(Mutant::ConfirmsWritesEarly) && holds_records(&path) {
            let access = self.clone();
            tokio::spawn(async move {
                sleep(Duration::from_secs(1)).await;
                access.store(&path, bytes);
            });
            return Box::pin(async { Ok(()) });
        }
        Box::pin(self.write(move |access| {
            access.store(&path, bytes);
            Ok(())
        }))
    }

    fn create<'a>(&'a self, path: &'a str, bytes: Bytes) -> BucketFuture<'a, bool> {
        let path = path.to_owned();
        Box::pin(self.write(move |access| {
            let is_free = access.contents(&path).get(&path).is_none();
            if is_free {
                access.store(&path, bytes);
            }
            Ok(is_free)
        }))
    }

    fn get<'a>(&'a self, path: &'a str, range: Option<Range<u64>>) -> BucketFuture<'a, Bytes> {
        Box::pin(async move {
            self.admit().await?;
            sleep(self.latency()).await;
            self.respond(self.read(path, range)).await
        })
    }

    fn copy<'a>(&'a self, from: &'a str, to: &'a str) -> BucketFuture<'a, ()> {
        let (from, to) = (from.to_owned(), to.to_owned());
        Box::pin(self.write(move |access| {
            access.store(&to, access.load(&from, Mutant::CopiesOtherObject)?);
            Ok(())
        }))
    }

    fn list<'a>(&'a self, directory: &'a str) -> BucketFuture<'a, Listing> {
        Box::pin(async move {
            self.admit().await?;
            sleep(self.latency()).await;
            if directory.is_empty() && self.suffers(Fault::ForeignKey) {
                let cause = "a key in the listing is invalid";
                return Err(BucketError::new(BucketErrorKind::Refused, cause));
            }
            let delay = match self.suffers(Fault::LateListings) {
                true => Duration::from_millis(self.random(0..MAX_LISTING_DELAY_MS)),
                false => Duration::ZERO,
            };
            let shows_lost = self.cluster.mutant == Some(Mutant::IgnoresMissingObjects);
            let listing = self.contents(directory).list(directory, delay, shows_lost);
            self.respond(Ok(listing)).await
        })
    }

    fn delete<'a>(&'a self, path: &'a str) -> BucketFuture<'a, ()> {
        self.cluster.bucket.deleting.notify_one();
        let path = path.to_owned();
        Box::pin(self.write(move |access| {
            access.remove(&path);
            Ok(())
        }))
    }
}
