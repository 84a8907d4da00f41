//! The names and the checksum line that several kinds of files share.

use std::path::{Path, PathBuf};

use quipu_model::PartitionKey;

/// Returns the directory of a partition. Its name consists of ids, never of names that a client has
/// chosen.
pub(crate) fn partition_dir(key: PartitionKey) -> PathBuf {
    Path::new("topics")
        .join(key.topic.to_string())
        .join(key.partition.to_string())
}

/// Returns the last line of a text file: the checksum of the lines before it.
pub(crate) fn crc_line(lines: &str) -> String {
    format!("crc {:08x}\n", crc32fast::hash(lines.as_bytes()))
}
