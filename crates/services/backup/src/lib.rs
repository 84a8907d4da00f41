//! The node's work in the bucket of its cluster.
//!
//! Each leader uploads its partition (`partitions`), and each replica evicts its own segments
//! (`eviction`). The controller takes the restore points (`points`). A restore is one change of the
//! metadata (`restore`), after which each new leader fills its partition (`fill`). A forced
//! recovery fills partitions too (`refill`).
#![forbid(unsafe_code)]

mod all_bytes;
mod audit;
mod choice;
mod claim;
mod connection;
mod cut;
mod eviction;
mod expiry;
mod fill;
mod losses;
mod metrics;
mod ownership;
mod partitions;
mod points;
mod refill;
mod relocation;
mod report;
mod restore;
mod roles;
mod status;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64},
    },
};

use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use quipu_bucket::{BucketOpener, PointName, SecretsKey, append_unstable};
use quipu_metadata::{BrokerError, Reason};
use quipu_model::{PartitionKey, TopicId};
use quipu_node::{Node, Transactions, Volumes};
use quipu_proto::{internal::v1::RestorePoint, v1::RestorePointSummary};
use quipu_remote::{Bucket, BucketError, BucketErrorKind};
use quipu_replication::Replicator;
use tokio::time::Instant;

use self::{connection::Connection, metrics::TierMetrics};
pub use self::{ownership::LiveOwner, refill::Backup, status::delivery_note};

/// The settings of a node that concern the bucket.
#[derive(Debug)]
pub struct TieringConfig {
    pub first_bucket: Option<String>,
    pub bucket_key: Option<SecretsKey>,
    pub memory_bytes: usize,
    pub volumes: Volumes,
}

#[derive(Debug)]
pub struct Tiering {
    node: Arc<Node>,
    transactions: Arc<Transactions>,
    replicator: Replicator,
    buckets: Arc<dyn BucketOpener>,
    first_bucket: Option<String>,
    key: Option<SecretsKey>,
    /// The result of the last comparison. It does not affect the health, because a new key needs a
    /// rolling restart, whose steps wait for a healthy cluster.
    have_keys_differed: AtomicBool,
    /// The time that the last look for an inquiry has taken.
    inquiry_latency_ms: AtomicU64,
    cache_bytes: usize,
    volumes: Volumes,
    metrics: TierMetrics,
    connection: Mutex<Connection>,
    /// The work that keeps failing: since when, and why.
    failures: Mutex<BTreeMap<Work, (Instant, String)>>,
    /// The partitions whose upload took too long for a restore point. It goes on without the point.
    overdue: Mutex<BTreeSet<PartitionKey>>,
    /// The time since which this node has owed a restore point as the controller.
    point_due_since: Mutex<Option<Instant>>,
    /// The restore point from which partitions are filled. They share one download.
    source: tokio::sync::Mutex<Option<(PointName, Arc<RestorePoint>)>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    Point,
    Eviction,
    /// The search of the controller for the records that a forced recovery can take.
    Recovery,
    /// The upload or the restore of a partition.
    Partition(PartitionKey),
    Sweep(PartitionKey),
}

impl Tiering {
    pub fn new(
        node: Arc<Node>,
        transactions: Arc<Transactions>,
        config: TieringConfig,
        (replicator, buckets): (Replicator, Arc<dyn BucketOpener>),
        registry: &mut Registry,
    ) -> Self {
        Self {
            node,
            transactions,
            replicator,
            buckets,
            first_bucket: config.first_bucket,
            key: config.bucket_key,
            have_keys_differed: AtomicBool::default(),
            inquiry_latency_ms: AtomicU64::default(),
            cache_bytes: config.memory_bytes / 4,
            volumes: config.volumes,
            metrics: TierMetrics::new(registry),
            connection: Mutex::default(),
            failures: Mutex::default(),
            overdue: Mutex::default(),
            point_due_since: Mutex::default(),
            source: tokio::sync::Mutex::default(),
        }
    }

    /// Runs until the node stops.
    pub async fn run(self: Arc<Self>) {
        tokio::join!(
            self.follow_bucket(),
            self.answer_inquiries(),
            self.tend_partitions(),
            self.evict_segments(),
            self.sweep_partitions(),
            self.take_points()
        );
    }

    /// Resolves when the cluster has a bucket. A node without one runs no timer for it.
    async fn wait_for_bucket(&self) {
        let mut applied = self.node.metadata.applied();
        while self
            .node
            .metadata
            .image()
            .cluster_config
            .bucket
            .url
            .is_none()
        {
            if applied.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Remembers a failure until the same work succeeds. Logs only the first of a series.
    fn note_result(&self, work: Work, result: Result<(), String>) {
        let mut failures = self.failures.lock();
        let Err(error) = result else {
            failures.remove(&work);
            return;
        };
        let since = failures.get(&work).map(|it| it.0);
        if since.is_none() {
            tracing::warn!(?work, error, "work in the bucket has failed and is retried");
        }
        failures.insert(work, (since.unwrap_or_else(Instant::now), error));
    }
}

fn unavailable(error: BrokerError) -> BucketError {
    BucketError::new(quipu_remote::BucketErrorKind::Unavailable, error.message)
}

fn broker_error(error: BucketError) -> BrokerError {
    // A client would retry until its time limit, and then hide the cause.
    let reason = match error.kind {
        BucketErrorKind::Refused => Reason::InvalidConfig,
        _ => Reason::InvalidRequest,
    };
    BrokerError::new(reason, error.message)
}

fn refused(message: impl Into<String>) -> BrokerError {
    BrokerError::new(Reason::InvalidRequest, message)
}

fn topic_id(bytes: &[u8]) -> TopicId {
    TopicId::from_bytes(bytes.try_into().unwrap_or_default())
}

/// Reads a point with all the objects that a restore uses.
async fn read_whole(bucket: &dyn Bucket, name: &PointName) -> Result<RestorePoint, BucketError> {
    let mut point = name.read(bucket).await?;
    append_unstable(name, &mut point)?;
    Ok(point)
}

fn summary(point: &PointName) -> RestorePointSummary {
    RestorePointSummary {
        time_ms: point.time.get(),
        partitions_behind: point.partitions_behind,
    }
}
