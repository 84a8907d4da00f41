//! What the tasks of a mirror show to reports and metrics.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, atomic::AtomicU64},
};

use parking_lot::Mutex;
use quipu_model::PartitionKey;
use quipu_proto::peer::v1::MirrorNotes;
use tokio::time::Instant;

use crate::{
    copy::PartitionCopy,
    source::{BrokerId, Catalog, Fetcher, Source},
};

/// A status shows so many lines on one subject.
const MAX_LINES: usize = 20;

/// By the id of the mirror.
pub(crate) type Boards = Mutex<BTreeMap<u64, Arc<Board>>>;

pub(crate) type Copies = BTreeMap<PartitionKey, PartitionCopy>;

#[derive(Debug, Default)]
pub(crate) struct Board {
    /// The partitions that this node leads. Only the puller changes them.
    pub(crate) copies: Mutex<Copies>,
    pub(crate) fetched_bytes: AtomicU64,
    /// Empty unless the steward runs on this node.
    pub(crate) notes: Mutex<Notes>,
    /// The puller closes it when it expires.
    pub(crate) verifier: Mutex<Option<Verifier>>,
}

/// The connections that one request of a verification leaves to the next.
pub(crate) struct Verifier {
    pub(crate) source: Arc<dyn Source>,
    pub(crate) catalog: Catalog,
    pub(crate) fetchers: BTreeMap<BrokerId, Box<dyn Fetcher>>,
    pub(crate) expires: Instant,
}

impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Verifier")
    }
}

#[derive(Debug, Default)]
pub(crate) struct Notes {
    /// By subject.
    pub(crate) problems: BTreeMap<&'static str, Vec<String>>,
    pub(crate) waits_for: Vec<String>,
    pub(crate) groups: Vec<String>,
    pub(crate) groups_copied_ms: i64,
    pub(crate) kept_groups: Vec<String>,
}

impl Notes {
    pub(crate) fn to_message(&self) -> MirrorNotes {
        MirrorNotes {
            waits_for: self.waits_for.clone(),
            problems: self.problems.values().flatten().cloned().collect(),
            groups: self.groups.clone(),
            groups_copied_ms: self.groups_copied_ms,
            kept_groups: self.kept_groups.clone(),
        }
    }
}

pub(crate) fn shortened(mut lines: Vec<String>) -> Vec<String> {
    let more = lines.len().saturating_sub(MAX_LINES);
    lines.truncate(MAX_LINES);
    lines.extend((more > 0).then(|| format!("{more} more of this kind")));
    lines
}
