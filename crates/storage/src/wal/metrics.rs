//! The metrics of the write-ahead log.

use prometheus_client::{
    metrics::{
        counter::Counter,
        gauge::Gauge,
        histogram::{Histogram, exponential_buckets},
    },
    registry::{Registry, Unit},
};

use crate::latency::LatencyHistogram;

/// Clones share their values.
#[derive(Clone, Debug)]
pub(crate) struct WalMetrics {
    pub(super) group_records: Histogram,
    pub(super) group_bytes: Histogram,
    pub(super) flush_seconds: LatencyHistogram,
    pub(super) bytes: Counter,
    pub(super) referenced_bytes: Counter,
    pub(super) bandwidth_limited: Gauge,
}

impl Default for WalMetrics {
    fn default() -> Self {
        Self {
            group_records: Histogram::new(exponential_buckets(1.0, 4.0, 8)),
            group_bytes: Histogram::new(exponential_buckets(256.0, 4.0, 9)),
            flush_seconds: LatencyHistogram::new(0.0001, 15),
            bytes: Counter::default(),
            referenced_bytes: Counter::default(),
            bandwidth_limited: Gauge::default(),
        }
    }
}

impl WalMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("wal");
        registry.register(
            "flush_entries",
            "Entries (mostly record batches) in one flush of the write-ahead log. High values are good: many appends share one sync",
            self.group_records.clone(),
        );
        registry.register_with_unit(
            "flush",
            "Bytes in one flush of the write-ahead log",
            Unit::Bytes,
            self.group_bytes.clone(),
        );
        registry.register_with_unit(
            "flush",
            "Seconds to flush the write-ahead log, including the segments of referenced batches. High values mean a slow disk, which delays all partitions of the node",
            Unit::Seconds,
            self.flush_seconds.clone(),
        );
        registry.register_with_unit(
            "written",
            "Bytes written to the write-ahead log, including its headers",
            Unit::Bytes,
            self.bytes.clone(),
        );
        registry.register(
            "bandwidth_limited",
            "Data directories whose disk has too little bandwidth to write batches twice. Small appends are then synced in their segments, which raises their latency. If it stays above 0, provision more bandwidth",
            self.bandwidth_limited.clone(),
        );
        registry.register_with_unit(
            "referenced",
            "Bytes of batches that were synced in their segments instead of the write-ahead log",
            Unit::Bytes,
            self.referenced_bytes.clone(),
        );
    }
}
