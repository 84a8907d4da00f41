//! Estimates how close a record is to its deletion.

use std::time::Duration;

use quipu_model::{Offset, TopicConfig};
use quipu_replication::Partition;

/// Returns the largest share that the record at `offset` has used of the topic's limits on age,
/// size and number. Retention may delete the record at 1. Without `age`, the age does not count.
pub fn retention_ratio(
    config: &TopicConfig,
    partition: &Partition,
    offset: Offset,
    age: Option<Duration>,
) -> f64 {
    let end = *partition.high_watermark().borrow();
    if !config.cleanup.delete || offset >= end {
        return 0.0;
    }
    let gaps = partition.gaps();
    let retained = gaps.count(partition.start_offset(), end);
    let records = gaps.count(offset, end).min(retained) as f64;
    // This assumes that the records have the same size.
    let bytes = partition.size_bytes() as f64 * records / retained.max(1) as f64;
    let age_ms = age.map_or(0.0, |age| age.as_millis() as f64);
    let limits = [
        (age_ms, config.retention_ms),
        (bytes, config.retention_bytes),
        (records, config.retention_records),
    ];
    let ratios = limits.map(|(used, limit)| limit.map_or(0.0, |limit| used / limit.max(1) as f64));
    ratios.into_iter().fold(0.0, f64::max)
}
