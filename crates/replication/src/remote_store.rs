//! The state that a node and its replicas keep for the bucket. `remote` has the operations.

pub(crate) mod cache;
pub(crate) mod draft;
pub(crate) mod spill;

use std::{
    path::Path,
    sync::{Arc, atomic::AtomicBool},
};

use parking_lot::{Mutex, RwLock};
use quipu_model::TimestampMs;
use quipu_remote::{Bucket, BucketError, Object};
use tokio::{sync::Semaphore, time::Instant};

use self::{cache::Cache, draft::Drafts, spill::Spill};

/// The mebibytes that the concurrent uploads of a node may map.
const UPLOAD_MIB: usize = 512;

/// The bucket of a node and the cache for its reads.
#[derive(Debug)]
pub struct RemoteStore {
    /// The bucket, with the directory of this cluster.
    pub(crate) attached: RwLock<Option<Place>>,
    /// The restore point that defers deletions, and the end of its hold.
    pub(crate) hold: Mutex<Option<(TimestampMs, Instant)>>,
    pub(crate) cache: Cache,
    pub(crate) spill: Arc<Spill>,
    pub(crate) upload_mib: Arc<Semaphore>,
}

impl Default for RemoteStore {
    fn default() -> Self {
        Self {
            attached: RwLock::default(),
            hold: Mutex::default(),
            cache: Cache::default(),
            spill: Arc::default(),
            upload_mib: Arc::new(Semaphore::new(UPLOAD_MIB)),
        }
    }
}

impl RemoteStore {
    /// Lets the replicas use a bucket. Their reads keep up to `cache_bytes` in memory.
    pub fn attach(&self, bucket: Arc<dyn Bucket>, cluster: &str, cache_bytes: usize) {
        self.cache.set_capacity(cache_bytes);
        *self.attached.write() = Some(Place {
            bucket,
            directory: cluster.to_owned(),
        });
    }

    /// Frees the blocks that no reader has used for some minutes.
    pub fn forget_idle_blocks(&self) {
        self.cache.forget_idle();
    }

    pub fn cached_bytes(&self) -> usize {
        self.cache.used_bytes()
    }

    /// Lets scattered reads keep up to `capacity` bytes of their downloads in a directory.
    pub fn set_spill_room(&self, directory: &Path, capacity: u64) {
        self.spill.set_room(directory, capacity);
    }

    pub fn spilled_bytes(&self) -> u64 {
        self.spill.used_bytes()
    }
}

/// The state of one replica's work in the bucket.
#[derive(Debug, Default)]
pub(crate) struct Uploads {
    /// Held by an upload, a sweep or a restore. A sweep would delete the objects of the others.
    pub(crate) turn: tokio::sync::Mutex<Drafts>,
    /// Orders trims and uploads, because the first upload states the log start offset.
    pub(crate) start_lock: tokio::sync::Mutex<()>,
    /// Whether an upload may have left an object that no entry names.
    pub(crate) has_garbage: AtomicBool,
    /// Whether the disk is nearly full, and uploads can free it.
    pub(crate) is_paced: AtomicBool,
    /// Whether a reader returns to evicted records in no order.
    pub(crate) has_scattered_reads: AtomicBool,
    /// The start of the first upload that has not reached its goal.
    pub(crate) unfinished_since: Mutex<Option<Instant>>,
    pub(crate) swept_at: Mutex<Option<Instant>>,
    /// When this replica last looked for missing objects.
    pub(crate) checked_at: Mutex<Option<Instant>>,
    /// The named objects that were found missing or corrupt, with the errors.
    pub(crate) damaged: Mutex<Vec<(Object, BucketError)>>,
}

/// A directory in the bucket.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    pub(crate) bucket: Arc<dyn Bucket>,
    pub(crate) directory: String,
}
