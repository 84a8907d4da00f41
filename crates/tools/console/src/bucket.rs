//! The bucket of the cluster, as its page and the API show it.

use std::time::UNIX_EPOCH;

use quipu_client::operations::{BucketStatus, TopicTiers};
use serde::Serialize;

use crate::{
    error::Result,
    listing::{Listing, Row, SortKey},
    params::Params,
};

#[derive(Debug, Serialize)]
pub(crate) struct BucketView {
    /// `None` if the cluster has no bucket.
    pub(crate) url: Option<String>,
    pub(crate) read_only: bool,
    /// This and the next two are sums over all topics that the visitor may describe.
    pub(crate) pending_bytes: u64,
    pub(crate) local_bytes: u64,
    pub(crate) bucket_bytes: u64,
    /// `None` if there is no restore point.
    pub(crate) restore_point_age_seconds: Option<f64>,
    /// The oldest first.
    pub(crate) points: Vec<PointRow>,
    pub(crate) restoring_partitions: u32,
    pub(crate) notes: Vec<String>,
    pub(crate) problems: Vec<String>,
    pub(crate) topics: Listing<TierRow>,
}

#[derive(Debug, Serialize)]
pub(crate) struct PointRow {
    pub(crate) timestamp: i64,
    pub(crate) partitions_behind: u32,
}

#[derive(Debug, Serialize)]
pub(crate) struct TierRow {
    pub(crate) name: String,
    pub(crate) partitions: u32,
    pub(crate) local_bytes: u64,
    pub(crate) bucket_bytes: u64,
    pub(crate) objects: u64,
    pub(crate) pending_bytes: u64,
    pub(crate) evicted_records: u64,
}

impl Row for TierRow {
    const SORT_KEYS: &[SortKey<Self>] = &[
        ("partitions", |row| row.partitions.into()),
        ("local_bytes", |row| row.local_bytes as f64),
        ("bucket_bytes", |row| row.bucket_bytes as f64),
        ("objects", |row| row.objects as f64),
        ("pending_bytes", |row| row.pending_bytes as f64),
        ("evicted_records", |row| row.evicted_records as f64),
    ];
    const DEFAULT_SORT: &str = "-bucket_bytes";

    fn name(&self) -> &str {
        &self.name
    }
}

impl BucketView {
    /// `params` select a page of the topics, and do not affect the sums.
    pub(crate) fn new(status: BucketStatus, params: &Params) -> Result<Self> {
        let sum = |bytes: fn(&TopicTiers) -> u64| status.topics.iter().map(bytes).sum::<u64>();
        let now_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as i64;
        // The clock of the node that took the point can be ahead of this one.
        let age = |time_ms: i64| now_ms.saturating_sub(time_ms).max(0) as f64 / 1000.0;
        let points = status.points.iter().map(|point| PointRow {
            timestamp: point.time_ms,
            partitions_behind: point.partitions_behind,
        });
        let topics = status.topics.iter().map(|topic| TierRow {
            name: topic.topic.clone(),
            partitions: topic.partitions,
            local_bytes: topic.local_bytes,
            bucket_bytes: topic.bucket_bytes,
            objects: topic.objects,
            pending_bytes: topic.pending_bytes,
            evicted_records: topic.evicted_records,
        });
        Ok(Self {
            pending_bytes: sum(|it| it.pending_bytes),
            local_bytes: sum(|it| it.local_bytes),
            bucket_bytes: sum(|it| it.bucket_bytes),
            restore_point_age_seconds: status.points.last().map(|it| age(it.time_ms)),
            points: points.collect(),
            topics: Listing::new(topics.collect(), &[], params)?,
            url: Some(status.url).filter(|url| !url.is_empty()),
            read_only: status.read_only,
            restoring_partitions: status.restoring_partitions,
            notes: status.notes,
            problems: status.problems,
        })
    }
}
