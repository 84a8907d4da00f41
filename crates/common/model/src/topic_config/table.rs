//! The table of the settings of a topic. Their names, parsing and listing derive from it.

use std::ops::RangeInclusive;

use super::{I64_MAX, TopicConfig};
use crate::{
    batch::Compression,
    topic_values::{CleanupPolicy, Ratio, TimestampType},
};

/// The maximum that Kafka accepts for settings with 32 bits.
const I32_MAX: u64 = i32::MAX as u64;

/// A value, or the advice that names the accepted ones.
type Parsed<T> = Result<T, String>;

pub(super) struct Setting {
    pub(super) name: &'static str,
    /// The setting of the cluster that changes the default.
    pub(super) of_cluster: Option<&'static str>,
    pub(super) set: fn(&mut TopicConfig, &str) -> Parsed<()>,
    pub(super) get: fn(&TopicConfig) -> String,
}

pub(super) const SETTINGS: &[Setting] = &[
    Setting {
        name: "retention.ms",
        of_cluster: Some("log.retention.ms"),
        set: |it, text| limit(text).map(|value| it.retention_ms = value),
        get: |it| show_limit(it.retention_ms),
    },
    Setting {
        name: "retention.bytes",
        of_cluster: Some("log.retention.bytes"),
        set: |it, text| limit(text).map(|value| it.retention_bytes = value),
        get: |it| show_limit(it.retention_bytes),
    },
    Setting {
        name: "retention.records",
        of_cluster: Some("log.retention.records"),
        set: |it, text| limit(text).map(|value| it.retention_records = value),
        get: |it| show_limit(it.retention_records),
    },
    Setting {
        name: "segment.bytes",
        of_cluster: Some("log.segment.bytes"),
        set: |it, text| number(text, 4096..=2 << 30).map(|value| it.segment_bytes = value),
        get: |it| it.segment_bytes.to_string(),
    },
    Setting {
        name: "segment.ms",
        of_cluster: Some("log.roll.ms"),
        set: |it, text| number(text, 1..=I64_MAX).map(|value| it.segment_ms = value),
        get: |it| it.segment_ms.to_string(),
    },
    Setting {
        name: "max.message.bytes",
        of_cluster: Some("message.max.bytes"),
        set: |it, text| batch_bytes(text).map(|value| it.max_message_bytes = value),
        get: |it| it.max_message_bytes.to_string(),
    },
    Setting {
        name: "index.interval.bytes",
        of_cluster: Some("log.index.interval.bytes"),
        set: |it, text| index_interval(text).map(|value| it.index_interval_bytes = value),
        get: |it| it.index_interval_bytes.to_string(),
    },
    Setting {
        name: "cleanup.policy",
        of_cluster: None,
        set: |it, text| cleanup_policy(text).map(|value| it.cleanup = value),
        get: |it| it.cleanup.to_string(),
    },
    Setting {
        name: "delete.retention.ms",
        of_cluster: Some("log.cleaner.delete.retention.ms"),
        set: |it, text| number(text, 0..=I64_MAX).map(|value| it.delete_retention_ms = value),
        get: |it| it.delete_retention_ms.to_string(),
    },
    Setting {
        name: "min.compaction.lag.ms",
        of_cluster: Some("log.cleaner.min.compaction.lag.ms"),
        set: |it, text| number(text, 0..=I64_MAX).map(|value| it.min_compaction_lag_ms = value),
        get: |it| it.min_compaction_lag_ms.to_string(),
    },
    Setting {
        name: "max.compaction.lag.ms",
        of_cluster: Some("log.cleaner.max.compaction.lag.ms"),
        set: |it, text| number(text, 1..=I64_MAX).map(|value| it.max_compaction_lag_ms = value),
        get: |it| it.max_compaction_lag_ms.to_string(),
    },
    Setting {
        name: "min.cleanable.dirty.ratio",
        of_cluster: Some("log.cleaner.min.cleanable.ratio"),
        set: |it, text| ratio(text).map(|value| it.min_cleanable_dirty_ratio = value),
        get: |it| it.min_cleanable_dirty_ratio.to_string(),
    },
    Setting {
        name: "message.timestamp.type",
        of_cluster: Some("log.message.timestamp.type"),
        set: |it, text| timestamp_type(text).map(|value| it.timestamp_type = value),
        get: |it| it.timestamp_type.to_string(),
    },
    Setting {
        name: "message.timestamp.before.max.ms",
        of_cluster: Some("log.message.timestamp.before.max.ms"),
        set: |it, text| number(text, 0..=I64_MAX).map(|value| it.timestamp_before_max_ms = value),
        get: |it| it.timestamp_before_max_ms.to_string(),
    },
    Setting {
        name: "message.timestamp.after.max.ms",
        of_cluster: Some("log.message.timestamp.after.max.ms"),
        set: |it, text| number(text, 0..=I64_MAX).map(|value| it.timestamp_after_max_ms = value),
        get: |it| it.timestamp_after_max_ms.to_string(),
    },
    Setting {
        name: "compression.type",
        of_cluster: Some("compression.type"),
        set: |it, text| codec(text).map(|value| it.compression = value),
        get: |it| show_codec(it.compression).to_owned(),
    },
];

fn number(text: &str, range: RangeInclusive<u64>) -> Parsed<u64> {
    let number = text.parse().ok().filter(|it| range.contains(it));
    number.ok_or_else(|| {
        format!(
            "use a whole number from {} to {}",
            range.start(),
            range.end()
        )
    })
}

fn limit(text: &str) -> Parsed<Option<u64>> {
    (text != "-1")
        .then(|| number(text, 0..=I64_MAX))
        .transpose()
}

fn show_limit(limit: Option<u64>) -> String {
    limit.map_or_else(|| "-1".to_owned(), |it| it.to_string())
}

fn batch_bytes(text: &str) -> Parsed<u32> {
    Ok((number(text, 61..=I32_MAX)? as u32).min(TopicConfig::MAX_MESSAGE_BYTES_LIMIT))
}

fn index_interval(text: &str) -> Parsed<u32> {
    Ok((number(text, 0..=I32_MAX)? as u32).clamp(1, 1 << 30))
}

fn cleanup_policy(text: &str) -> Parsed<CleanupPolicy> {
    let advice = "use delete, compact or compact,delete, or leave it empty to keep all records";
    CleanupPolicy::parse(text).ok_or_else(|| advice.to_owned())
}

fn ratio(text: &str) -> Parsed<Ratio> {
    Ratio::parse(text).ok_or_else(|| "use a number from 0 to 1".to_owned())
}

fn timestamp_type(text: &str) -> Parsed<TimestampType> {
    match text {
        "CreateTime" => Ok(TimestampType::CreateTime),
        "LogAppendTime" => Ok(TimestampType::LogAppendTime),
        _ => Err("use CreateTime or LogAppendTime".to_owned()),
    }
}

fn codec(text: &str) -> Parsed<Option<Compression>> {
    match (text, text.parse()) {
        ("producer", _) => Ok(None),
        ("uncompressed", _) => Ok(Some(Compression::None)),
        (_, Ok(codec)) if codec != Compression::None => Ok(Some(codec)),
        _ => Err("use one of producer, uncompressed, gzip, snappy, lz4, zstd".to_owned()),
    }
}

fn show_codec(codec: Option<Compression>) -> &'static str {
    match codec {
        None => "producer",
        Some(Compression::None) => "uncompressed",
        Some(codec) => codec.name(),
    }
}
