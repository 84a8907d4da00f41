//! How a topic uses the bucket of its cluster.

use std::collections::HashMap;

/// The default leaves all records on the disks, as in a cluster without a bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RemoteConfig {
    /// Whether the leaders upload the records. `remote.log.copy.disable` turns this off.
    pub is_uploaded: bool,
    /// `remote.storage.enable`: whether replicas may evict the segments that are uploaded.
    pub is_tiered: bool,
    /// `local.retention.ms`: the age at which a segment is evicted.
    pub local_retention_ms: Option<u64>,
    /// `local.retention.bytes`: the size of the segments that a replica keeps.
    pub local_retention_bytes: Option<u64>,
}

impl RemoteConfig {
    /// The setting that lets replicas evict segments.
    pub const ENABLE: &'static str = "remote.storage.enable";
    const COPY_DISABLE: &'static str = "remote.log.copy.disable";
    /// The settings. They are stored like those without effect, which every release can read.
    pub const NAMES: [&'static str; 4] = [
        Self::ENABLE,
        Self::COPY_DISABLE,
        "local.retention.ms",
        "local.retention.bytes",
    ];
    /// The default of `segment.bytes` in a tiered topic. Only closed segments leave the disk.
    pub const SEGMENT_BYTES: u64 = 64 << 20;

    /// Returns whether a topic's settings ask for eviction.
    pub fn is_enabled(settings: &HashMap<String, String>) -> bool {
        is_true(settings, Self::ENABLE)
    }

    /// Reads the validated settings of a topic in a cluster that has a bucket.
    pub fn new(settings: &HashMap<String, String>, is_compacted: bool) -> Self {
        // Kafka's -1 and -2 mean no limit beyond that of the whole log.
        let limit = |name: &str| settings.get(name)?.trim().parse().ok();
        Self {
            is_uploaded: !is_true(settings, Self::COPY_DISABLE),
            is_tiered: Self::is_enabled(settings) && !is_compacted,
            local_retention_ms: limit("local.retention.ms"),
            local_retention_bytes: limit("local.retention.bytes"),
        }
    }
}

fn is_true(settings: &HashMap<String, String>, name: &str) -> bool {
    settings
        .get(name)
        .is_some_and(|it| it.trim().eq_ignore_ascii_case("true"))
}
