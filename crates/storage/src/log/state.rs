//! The state of a partition in the `raft-state` file. It contains everything that the segments do
//! not.
//!
//! ```text
//! topic id 16 | partition u32 | last LSN u64 | segment.bytes u64 | start offset u64 | end offset u64
//! | last purged, last, applied: each 1 byte (0 or 1), term u64, index u64
//! | vote: 1 byte (0 or 1), term u64, node u64, committed u8, votes from u64
//! | membership: 1 byte (0 or 1), term u64, index u64, length u32, bytes
//! | terms: count u32, each term u64, first index u64
//! | controls: count u32, each index u64, kind u8, length u32, bytes
//! | segments: count u32, each base u64, next offset u64, first batch's term u64 and Raft index u64, sealed u8, bytes u64,
//!   created i64, generation u32, compacted: 1 byte (0 or 1), at i64, tombstones u64
//! | compacted up to u64 | origin: length u32, the bytes of a `.producers` file, or none
//! ```
//!
//! *Votes from* is the field `min_vote_index`, and *origin* is `base_producer_snapshot`. Older
//! formats lack some fields. Format 4 has no origin. Format 3 also has no fields about compaction,
//! format 2 no *votes from*, and format 1 no generation.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::{Buf, BufMut, Bytes, TryGetError};
use quipu_model::{
    LogId, NodeId, Offset, PartitionId, PartitionKey, RaftIndex, Term, TimestampMs, TopicId, Vote,
};

use quipu_remote::RemoteLog;

use super::{
    recollection::Recollection,
    segment::segment_path,
    types::{Control, ControlKind},
};
use crate::wal::Lsn;

/// The compaction state of a segment. In this segment and all segments before it, only the newest
/// record of each key remains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CompactionInfo {
    /// The time when the segment was first compacted. A consumer that reads from the start needs
    /// the tombstones for at most `delete.retention.ms` after this time.
    pub(crate) at: TimestampMs,
    /// The number of remaining tombstones.
    pub(crate) tombstones: u64,
}

/// A segment in a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentState {
    pub(crate) base: Offset,
    pub(crate) next_offset: Offset,
    /// The Raft entry of the first batch.
    pub(crate) first: LogId,
    pub(crate) sealed: bool,
    pub(crate) bytes: u64,
    pub(crate) created: TimestampMs,
    /// Distinguishes segments that start at the same offset in the same term. It is 0 for segments
    /// that were appended on this replica.
    pub(crate) generation: u32,
    pub(crate) compacted: Option<CompactionInfo>,
}

impl SegmentState {
    /// Returns whether offsets may be missing between batches, because the segment was compacted
    /// here or on the replica from which it was copied.
    pub(crate) fn may_have_gaps(&self) -> bool {
        self.generation > 0
    }

    /// Returns the path of the segment's file with an extension such as `log` or `seal`.
    pub(crate) fn path(&self, dir: &Path, extension: &str) -> PathBuf {
        let path = segment_path(dir, self.base, self.first.term, extension);
        match self.generation {
            0 => path,
            generation => {
                let (base, term) = (self.base.get(), self.first.term);
                path.with_file_name(format!("{base:020}-{term}-{generation}.{extension}"))
            }
        }
    }
}

/// The format that [`PartitionState::encode`] writes. State files and records of the write-ahead
/// log that contain partition states store this number.
pub(crate) const STATE_FORMAT: u32 = 5;

/// The list of objects is stored as a control entry with this index. A node without a bucket thus
/// writes a state that earlier releases can read.
///
/// The recollection is a blank entry with the same index, before the list. Release 0.6 overwrites
/// it with the list, so it forgets what it would not keep up to date.
const REMOTE_LOG_INDEX: RaftIndex = RaftIndex::new(u64::MAX);

/// The files with the records that follow a state. See [`super::unreplayed`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SetAside {
    pub(crate) files: u32,
    /// The newest entry that the replica can have acknowledged.
    pub(crate) newest: LogId,
}

impl SetAside {
    const NEXT_OFFSET: Offset = Offset::new(u64::MAX);

    /// Returns the stored form: a last segment that has no files and reaches beyond the log. A
    /// release that ignores the records therefore opens the directory, but neither serves nor
    /// changes this partition.
    fn as_segment(self) -> SegmentState {
        SegmentState {
            base: Offset::ZERO,
            next_offset: Self::NEXT_OFFSET,
            first: self.newest,
            sealed: true,
            bytes: 0,
            created: TimestampMs::NONE,
            generation: self.files,
            compacted: None,
        }
    }

    fn take_from(segments: &mut Vec<SegmentState>) -> Option<Self> {
        let stored = segments.pop_if(|last| last.next_offset == Self::NEXT_OFFSET)?;
        Some(Self {
            files: stored.generation,
            newest: stored.first,
        })
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PartitionState {
    pub(crate) key: PartitionKey,
    /// The last record of the write-ahead log that this state includes.
    pub(crate) lsn: Lsn,
    pub(crate) segment_bytes: u64,
    pub(crate) start_offset: Offset,
    pub(crate) end_offset: Offset,
    pub(crate) last_purged: Option<LogId>,
    pub(crate) last: Option<LogId>,
    pub(crate) applied: Option<LogId>,
    pub(crate) vote: Option<Vote>,
    pub(crate) min_vote_index: RaftIndex,
    pub(crate) membership: Option<(LogId, Bytes)>,
    pub(crate) terms: Vec<(Term, RaftIndex)>,
    pub(crate) controls: BTreeMap<RaftIndex, Control>,
    pub(crate) segments: Vec<SegmentState>,
    /// See [`super::core::LogCore`].
    pub(crate) compacted_to: Offset,
    /// The encoded producer state at the start of the first segment.
    pub(crate) base_producer_snapshot: Bytes,
    pub(crate) remote: Arc<RemoteLog>,
    /// The encoded [`Recollection`], or nothing.
    pub(crate) recollection: Bytes,
    pub(crate) set_aside: Option<SetAside>,
}

/// A [`PartitionState`] in two consecutive parts.
#[derive(Clone, Debug, Default)]
pub(crate) struct EncodedState {
    pub(crate) body: Bytes,
    /// The origin. It is large and rarely changes, so it is not copied.
    pub(crate) producers: Bytes,
}

impl EncodedState {
    pub(crate) fn len(&self) -> usize {
        self.body.len() + self.producers.len()
    }
}

impl PartitionState {
    pub(super) fn recollection(&self) -> Recollection {
        let rewritten = self.segments.iter().rfind(|it| it.may_have_gaps());
        let evicted = Some(self.start_offset).filter(|_| self.remote.is_used());
        let before = rewritten.map(|it| it.next_offset).or(evicted);
        Recollection::decode(&self.recollection, before.unwrap_or_default())
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        self.encode_body(out);
        out.put_slice(&self.base_producer_snapshot);
    }

    pub(crate) fn encoded(self) -> EncodedState {
        let mut body = Vec::new();
        self.encode_body(&mut body);
        EncodedState {
            body: body.into_boxed_slice().into(),
            producers: self.base_producer_snapshot,
        }
    }

    fn encode_body(&self, out: &mut Vec<u8>) {
        out.put_slice(self.key.topic.as_bytes());
        out.put_u32_le(self.key.partition.get());
        out.put_u64_le(self.lsn.get());
        out.put_u64_le(self.segment_bytes);
        out.put_u64_le(self.start_offset.get());
        out.put_u64_le(self.end_offset.get());
        for id in [self.last_purged, self.last, self.applied] {
            put_log_id(out, id);
        }
        out.put_u8(u8::from(self.vote.is_some()));
        let vote = self.vote.unwrap_or_default();
        out.put_u64_le(vote.term.get());
        out.put_u64_le(vote.node.get());
        out.put_u8(u8::from(vote.committed));
        out.put_u64_le(self.min_vote_index.get());
        put_log_id(out, self.membership.as_ref().map(|(id, _)| *id));
        put_bytes(
            out,
            self.membership.as_ref().map_or(&[], |(_, bytes)| bytes),
        );
        out.put_u32_le(self.terms.len() as u32);
        for (term, first) in &self.terms {
            out.put_u64_le(term.get());
            out.put_u64_le(first.get());
        }
        let recollection = (!self.recollection.is_empty()).then(|| Control {
            kind: ControlKind::Blank,
            bytes: self.recollection.clone(),
        });
        let remote = (self.remote.is_used() || recollection.is_some()).then(|| Control {
            kind: ControlKind::Remote,
            bytes: self.remote.encode(),
        });
        let extra = recollection.iter().chain(&remote);
        let extra = extra.map(|control| (&REMOTE_LOG_INDEX, control));
        out.put_u32_le((self.controls.len() + extra.clone().count()) as u32);
        for (index, control) in self.controls.iter().chain(extra) {
            out.put_u64_le(index.get());
            out.put_u8(control.kind as u8);
            put_bytes(out, &control.bytes);
        }
        let set_aside = self.set_aside.map(SetAside::as_segment);
        out.put_u32_le((self.segments.len() + set_aside.iter().len()) as u32);
        for segment in self.segments.iter().chain(&set_aside) {
            out.put_u64_le(segment.base.get());
            out.put_u64_le(segment.next_offset.get());
            out.put_u64_le(segment.first.term.get());
            out.put_u64_le(segment.first.index.get());
            out.put_u8(u8::from(segment.sealed));
            out.put_u64_le(segment.bytes);
            out.put_i64_le(segment.created.get());
            out.put_u32_le(segment.generation);
            out.put_u8(u8::from(segment.compacted.is_some()));
            let (at, tombstones) = segment.compacted.map_or((0, 0), |compacted| {
                (compacted.at.get(), compacted.tombstones)
            });
            out.put_i64_le(at);
            out.put_u64_le(tombstones);
        }
        out.put_u64_le(self.compacted_to.get());
        out.put_u32_le(self.base_producer_snapshot.len() as u32);
    }

    /// Decodes one state at the start of `bytes` and removes it from there. The caller must have
    /// verified the checksum, and that the format is [`STATE_FORMAT`].
    pub(crate) fn decode(bytes: &mut Bytes) -> Result<Self, TryGetError> {
        let mut topic = [0; 16];
        bytes.try_copy_to_slice(&mut topic)?;
        let partition = PartitionId::new(bytes.try_get_u32_le()?);
        let mut state = Self {
            key: PartitionKey {
                topic: TopicId::from_bytes(topic),
                partition,
            },
            lsn: Lsn::new(bytes.try_get_u64_le()?),
            segment_bytes: bytes.try_get_u64_le()?,
            start_offset: Offset::new(bytes.try_get_u64_le()?),
            end_offset: Offset::new(bytes.try_get_u64_le()?),
            last_purged: get_log_id(bytes)?,
            last: get_log_id(bytes)?,
            applied: get_log_id(bytes)?,
            ..Self::default()
        };
        let voted = bytes.try_get_u8()? == 1;
        let vote = Vote {
            term: Term::new(bytes.try_get_u64_le()?),
            node: NodeId::new(bytes.try_get_u64_le()?),
            committed: bytes.try_get_u8()? == 1,
        };
        state.vote = voted.then_some(vote);
        state.min_vote_index = RaftIndex::new(bytes.try_get_u64_le()?);
        let membership = get_log_id(bytes)?;
        let members = get_bytes(bytes)?;
        state.membership = membership.map(|id| (id, members));
        for _ in 0..bytes.try_get_u32_le()? {
            state.terms.push((
                Term::new(bytes.try_get_u64_le()?),
                RaftIndex::new(bytes.try_get_u64_le()?),
            ));
        }
        for _ in 0..bytes.try_get_u32_le()? {
            let index = RaftIndex::new(bytes.try_get_u64_le()?);
            let kind = ControlKind::from_number(bytes.try_get_u8()?).unwrap_or(ControlKind::Blank);
            let bytes = get_bytes(bytes)?;
            if index == REMOTE_LOG_INDEX && kind == ControlKind::Blank {
                state.recollection = bytes;
            } else {
                state.controls.insert(index, Control { kind, bytes });
            }
        }
        if let Some(Control { bytes, .. }) = state.controls.remove(&REMOTE_LOG_INDEX) {
            let invalid = |_| TryGetError {
                requested: bytes.len() + 1,
                available: bytes.len(),
            };
            state.remote = Arc::new(RemoteLog::decode(&bytes).map_err(invalid)?);
        }
        for _ in 0..bytes.try_get_u32_le()? {
            state.segments.push(get_segment(bytes)?);
        }
        state.set_aside = SetAside::take_from(&mut state.segments);
        state.compacted_to = Offset::new(bytes.try_get_u64_le()?);
        state.base_producer_snapshot = get_bytes(bytes)?;
        Ok(state)
    }
}

fn get_segment(bytes: &mut Bytes) -> Result<SegmentState, TryGetError> {
    Ok(SegmentState {
        base: Offset::new(bytes.try_get_u64_le()?),
        next_offset: Offset::new(bytes.try_get_u64_le()?),
        first: LogId::new(bytes.try_get_u64_le()?, bytes.try_get_u64_le()?),
        sealed: bytes.try_get_u8()? == 1,
        bytes: bytes.try_get_u64_le()?,
        created: TimestampMs::new(bytes.try_get_i64_le()?),
        generation: bytes.try_get_u32_le()?,
        compacted: get_compacted(bytes)?,
    })
}

fn get_compacted(bytes: &mut Bytes) -> Result<Option<CompactionInfo>, TryGetError> {
    let present = bytes.try_get_u8()? == 1;
    let compacted = CompactionInfo {
        at: TimestampMs::new(bytes.try_get_i64_le()?),
        tombstones: bytes.try_get_u64_le()?,
    };
    Ok(present.then_some(compacted))
}

pub(super) fn put_log_id(out: &mut Vec<u8>, id: Option<LogId>) {
    out.put_u8(u8::from(id.is_some()));
    let id = id.unwrap_or_default();
    out.put_u64_le(id.term.get());
    out.put_u64_le(id.index.get());
}

pub(super) fn get_log_id(bytes: &mut Bytes) -> Result<Option<LogId>, TryGetError> {
    let present = bytes.try_get_u8()? == 1;
    let id = LogId::new(bytes.try_get_u64_le()?, bytes.try_get_u64_le()?);
    Ok(present.then_some(id))
}

pub(super) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_u32_le(bytes.len() as u32);
    out.put_slice(bytes);
}

pub(super) fn get_bytes(bytes: &mut Bytes) -> Result<Bytes, TryGetError> {
    let len = bytes.try_get_u32_le()? as usize;
    if len > bytes.len() {
        return Err(TryGetError {
            requested: len,
            available: bytes.len(),
        });
    }
    // A slice would keep the states of all partitions in memory.
    Ok(Bytes::copy_from_slice(&bytes.split_to(len)))
}
