//! Condenses the records of the log into a snapshot, so that they can be deleted.

use std::{collections::VecDeque, ops::ControlFlow};

use bytes::Bytes;
use prost::Message;
use quipu_model::{Offset, TimestampMs};
use quipu_proto::internal::v1::{
    KeptChange, KeptChanges, LogSnapshot, SnapshotPart, metadata_record::Record,
};
use quipu_storage::PartitionLog;

use crate::{
    MetadataImage,
    history::{self, HistoryEntry},
    stored_log::{ReplayError, apply, read_records, read_snapshot, take_image},
};

/// Other changes pass between two parts.
const PART_BYTES: usize = 256 << 10;
/// The size of each of the two lists of the history.
const MAX_HISTORY_BYTES: usize = 2 << 20;
/// A node that has missed more deletions keeps the files of topics that it never saw in an image.
const MAX_DELETED_TOPICS: usize = 1 << 16;

/// Returns the snapshot of the records before `end`, which must be committed. Blocks.
pub(crate) fn condense(log: &PartitionLog, end: Offset) -> Result<LogSnapshot, ReplayError> {
    let (mut earlier, empty) = (read_snapshot(log)?, MetadataImage::empty(&[]));
    let mut image = take_image(&mut earlier, &empty)?;
    let mut deleted = VecDeque::from(earlier.deleted_topics);
    let mut access = History::from(earlier.access_changes.unwrap_or_default());
    let mut other = History::from(earlier.other_changes.unwrap_or_default());
    let mut next = Offset::new(earlier.next_offset);
    read_records(log, next, |stored| {
        if stored.offset >= end {
            return Ok(ControlFlow::Break(()));
        }
        assert_eq!(stored.offset, next, "the log of the metadata has no gaps");
        next = next.plus(1);
        let kept = match &stored.message.record {
            Some(Record::UserChanged(_) | Record::AclsChanged(_)) => &mut access,
            _ => &mut other,
        };
        let entries = history::entries(&stored, &image);
        entries.into_iter().for_each(|it| kept.add(it));
        if let Some(Record::TopicDeleted(it)) = &stored.message.record {
            // A slice would keep all bytes of its read.
            deleted.push_back(Bytes::copy_from_slice(&it.topic_id));
            deleted.drain(..deleted.len().saturating_sub(MAX_DELETED_TOPICS));
        }
        apply(&mut image, stored.offset, stored.message).map(ControlFlow::Continue)
    })?;
    let snapshot = LogSnapshot {
        next_offset: next.get(),
        image: Some(image.to_snapshot()),
        deleted_topics: deleted.into(),
        access_changes: Some(access.into()),
        other_changes: Some(other.into()),
    };
    // The records are about to be deleted, so a snapshot that does not load would end the cluster.
    take_image(&mut snapshot.clone(), &empty)?;
    Ok(snapshot)
}

pub(crate) fn to_parts(snapshot: &LogSnapshot) -> Vec<SnapshotPart> {
    let bytes = Bytes::from(snapshot.encode_to_vec());
    let chunks = bytes.chunks(PART_BYTES);
    let count = chunks.len() as u32;
    let part = |(index, chunk)| SnapshotPart {
        index,
        count,
        data: bytes.slice_ref(chunk),
    };
    (0..).zip(chunks).map(part).collect()
}

/// Returns the history of a snapshot, the oldest first. An entry stands for those that are dropped.
pub(crate) fn kept_history(snapshot: LogSnapshot) -> Vec<HistoryEntry> {
    let lists = [
        ("of users and ACLs", snapshot.access_changes),
        ("of topics, settings and nodes", snapshot.other_changes),
    ];
    let mut entries = Vec::new();
    for (subject, list) in lists {
        let list = list.unwrap_or_default();
        entries.extend((list.dropped > 0).then(|| HistoryEntry {
            offset: Offset::new(list.dropped_offset),
            timestamp: TimestampMs::new(list.dropped_time_ms),
            principal: String::new(),
            description: format!(
                "no longer keeps {} change(s) {subject} up to here",
                list.dropped
            ),
        }));
        entries.extend(list.changes.into_iter().map(|it| HistoryEntry {
            offset: Offset::new(it.offset),
            timestamp: TimestampMs::new(it.time_ms),
            principal: it.principal,
            description: it.description,
        }));
    }
    entries.sort_by_key(|it| it.offset);
    entries
}

/// A list of the history that drops its oldest entries.
struct History {
    changes: VecDeque<KeptChange>,
    bytes: usize,
    /// Describes the dropped entries.
    list: KeptChanges,
}

impl History {
    fn add(&mut self, entry: HistoryEntry) {
        let change = KeptChange {
            offset: entry.offset.get(),
            time_ms: entry.timestamp.get(),
            principal: entry.principal,
            description: entry.description,
        };
        self.bytes += change.encoded_len();
        self.changes.push_back(change);
        while let Some(oldest) = self
            .changes
            .pop_front_if(|_| self.bytes > MAX_HISTORY_BYTES)
        {
            self.bytes -= oldest.encoded_len();
            self.list.dropped += 1;
            self.list.dropped_offset = oldest.offset;
            self.list.dropped_time_ms = oldest.time_ms;
        }
    }
}

impl From<KeptChanges> for History {
    fn from(mut list: KeptChanges) -> Self {
        let changes = VecDeque::from(std::mem::take(&mut list.changes));
        Self {
            bytes: changes.iter().map(Message::encoded_len).sum(),
            changes,
            list,
        }
    }
}

impl From<History> for KeptChanges {
    fn from(history: History) -> Self {
        Self {
            changes: history.changes.into(),
            ..history.list
        }
    }
}
