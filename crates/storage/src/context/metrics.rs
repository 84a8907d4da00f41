//! The metrics of a store.

use std::sync::atomic::AtomicU64;

use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge, histogram::Histogram},
    registry::{Registry, Unit},
};

/// The metrics of the store, except those of the write-ahead log.
#[derive(Clone, Debug)]
pub(crate) struct StoreMetrics {
    pub(crate) checkpoints: Counter,
    pub(crate) checkpoint_seconds: Histogram,
    pub(crate) compaction: CompactionMetrics,
}

impl StoreMetrics {
    pub(crate) fn new() -> Self {
        let buckets = prometheus_client::metrics::histogram::exponential_buckets(0.001, 2.0, 15);
        Self {
            checkpoints: Counter::default(),
            checkpoint_seconds: Histogram::new(buckets),
            compaction: CompactionMetrics::default(),
        }
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register(
            "storage_checkpoints",
            "Completed checkpoints. If it does not rise under load, checkpoints fail; the log has the reason",
            self.checkpoints.clone(),
        );
        registry.register_with_unit(
            "storage_checkpoint",
            "Seconds to complete a checkpoint. High values mean a slow disk, and can delay appends",
            Unit::Seconds,
            self.checkpoint_seconds.clone(),
        );
        self.compaction.register(registry);
    }
}

/// The metrics of compaction.
#[derive(Clone, Debug, Default)]
pub(crate) struct CompactionMetrics {
    pub(crate) read_bytes: Counter,
    pub(crate) written_bytes: Counter,
    pub(crate) passes: Counter,
    pub(crate) failures: Counter,
    pub(crate) dirty_ratio: Gauge<f64, AtomicU64>,
}

impl CompactionMetrics {
    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register(
            "storage_compaction_read_bytes",
            "Bytes that compaction read from segments",
            self.read_bytes.clone(),
        );
        registry.register(
            "storage_compaction_written_bytes",
            "Bytes that compaction wrote to new segments",
            self.written_bytes.clone(),
        );
        registry.register(
            "storage_compaction_passes",
            "Completed compactions of a partition",
            self.passes.clone(),
        );
        registry.register(
            "storage_compaction_failures",
            "Compactions of a partition that failed and are retried. The log has the reason, usually a full disk",
            self.failures.clone(),
        );
        registry.register(
            "storage_compaction_dirty_ratio",
            "Largest share of a compacted topic's partition that is not compacted yet, from 0 to 1. If it stays far above min.cleanable.dirty.ratio, compaction is too slow",
            self.dirty_ratio.clone(),
        );
    }
}
