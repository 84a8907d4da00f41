//! A description of a log up to an entry. Another replica uses it to copy the log.
//!
//! ```text
//! format u8 = 3 | last entry: 1 byte (1), term u64, index u64 | start offset u64 | end offset u64
//! | terms: count u32, each term u64, first index u64
//! | segments: count u32, each base u64, next offset u64, first batch's term u64,
//!   its Raft index u64, bytes u64, created i64, checksum: 1 byte (0 or 1), u32
//! | producers, origin: each length u32, the bytes of a `.producers` file
//! | the list of objects: length u32, bytes
//! ```
//!
//! All numbers are little-endian. *Origin* is the producer state at the start of the first segment.
//! Release 0.6 sends format 2, without the list, for a partition that does not use the bucket.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, TryGetError};
use quipu_model::{LogId, Offset, RaftIndex, Term, TimestampMs};

use quipu_remote::RemoteLog;

use super::{
    PartitionLog, ReadError,
    recollection::Recollection,
    segment::Segment,
    state::{get_bytes, get_log_id, put_bytes, put_log_id},
};

const FORMAT: u8 = 3;

/// A segment of another replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ManifestSegment {
    /// The first offset.
    pub base: Offset,
    /// The offset after the last one.
    pub next_offset: Offset,
    /// The Raft entry of the first batch.
    pub first: LogId,
    /// The size of the batches in bytes.
    pub bytes: u64,
    /// The time when the segment was created.
    pub created: TimestampMs,
    /// The checksum of the whole segment, if it is sealed.
    pub checksum: Option<u32>,
}

/// The extent, segments and producer state of a log up to an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    /// The last entry.
    pub last: LogId,
    /// The first offset of the log.
    pub start_offset: Offset,
    /// The offset after the last record.
    pub end_offset: Offset,
    /// The first Raft index of each term, oldest first.
    pub terms: Vec<(Term, RaftIndex)>,
    /// The segments, oldest first. There are no gaps between their offset ranges.
    pub segments: Vec<ManifestSegment>,
    /// The producer state at the end of the log, in the format of a `.producers` file.
    pub producers: Bytes,
    /// The producer state at the start of the first segment, in the same format. If it is empty and
    /// the receiver keeps its own first segment, the receiver supplies it.
    pub base_producer_snapshot: Bytes,
    /// The newest list of objects. It can include entries after `last`, because the segments may
    /// have been evicted after them.
    pub remote: Arc<RemoteLog>,
    /// What the log remembers about removed records and the order of its timestamps, or nothing. It
    /// travels beside the encoded manifest, where release 0.6 ignores it.
    pub recollection: Bytes,
}

/// The error of decoding an invalid manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the manifest of another replica's log is invalid: {0}")]
pub struct InvalidManifest(&'static str);

impl Manifest {
    /// Encodes the manifest.
    pub fn encode(&self) -> Bytes {
        let mut out = vec![FORMAT];
        put_log_id(&mut out, Some(self.last));
        out.put_u64_le(self.start_offset.get());
        out.put_u64_le(self.end_offset.get());
        out.put_u32_le(self.terms.len() as u32);
        for (term, first) in &self.terms {
            out.put_u64_le(term.get());
            out.put_u64_le(first.get());
        }
        out.put_u32_le(self.segments.len() as u32);
        for segment in &self.segments {
            out.put_u64_le(segment.base.get());
            out.put_u64_le(segment.next_offset.get());
            out.put_u64_le(segment.first.term.get());
            out.put_u64_le(segment.first.index.get());
            out.put_u64_le(segment.bytes);
            out.put_i64_le(segment.created.get());
            out.put_u8(u8::from(segment.checksum.is_some()));
            out.put_u32_le(segment.checksum.unwrap_or_default());
        }
        put_bytes(&mut out, &self.producers);
        put_bytes(&mut out, &self.base_producer_snapshot);
        put_bytes(&mut out, &self.remote.encode());
        out.into()
    }

    /// Decodes the result of [`Self::encode`].
    ///
    /// # Errors
    /// Returns an error if the bytes are not a valid manifest, or contradict each other.
    pub fn decode(mut bytes: Bytes) -> Result<Self, InvalidManifest> {
        let format = bytes.try_get_u8().unwrap_or_default();
        if !(2..=FORMAT).contains(&format) {
            return Err(InvalidManifest("its format is unknown: upgrade this node"));
        }
        let manifest = Self::decode_fields(&mut bytes, format)
            .ok()
            .flatten()
            .filter(|_| bytes.is_empty())
            .ok_or(InvalidManifest("its length is wrong"))?;
        if manifest.is_consistent() {
            Ok(manifest)
        } else {
            Err(InvalidManifest("its fields are inconsistent"))
        }
    }

    fn decode_fields(bytes: &mut Bytes, format: u8) -> Result<Option<Self>, TryGetError> {
        let Some(last) = get_log_id(bytes)? else {
            return Ok(None);
        };
        let mut manifest = Self {
            last,
            start_offset: Offset::new(bytes.try_get_u64_le()?),
            end_offset: Offset::new(bytes.try_get_u64_le()?),
            terms: Vec::new(),
            segments: Vec::new(),
            producers: Bytes::new(),
            base_producer_snapshot: Bytes::new(),
            remote: Arc::default(),
            recollection: Bytes::new(),
        };
        for _ in 0..bytes.try_get_u32_le()? {
            let term = Term::new(bytes.try_get_u64_le()?);
            let first = RaftIndex::new(bytes.try_get_u64_le()?);
            manifest.terms.push((term, first));
        }
        for _ in 0..bytes.try_get_u32_le()? {
            let segment = ManifestSegment {
                base: Offset::new(bytes.try_get_u64_le()?),
                next_offset: Offset::new(bytes.try_get_u64_le()?),
                first: LogId::new(bytes.try_get_u64_le()?, bytes.try_get_u64_le()?),
                bytes: bytes.try_get_u64_le()?,
                created: TimestampMs::new(bytes.try_get_i64_le()?),
                checksum: {
                    let present = bytes.try_get_u8()? == 1;
                    let checksum = bytes.try_get_u32_le()?;
                    present.then_some(checksum)
                },
            };
            manifest.segments.push(segment);
        }
        manifest.producers = get_bytes(bytes)?;
        manifest.base_producer_snapshot = get_bytes(bytes)?;
        if format > 2 {
            let Ok(remote) = RemoteLog::decode(&get_bytes(bytes)?) else {
                return Ok(None);
            };
            manifest.remote = Arc::new(remote);
        }
        Ok(Some(manifest))
    }

    pub(super) fn recollection(&self) -> Recollection {
        let sealed = self.segments.iter().rfind(|it| it.checksum.is_some());
        let rewritten_before = sealed.map_or(self.start_offset, |it| it.next_offset);
        let mut recollection = Recollection::decode(&self.recollection, rewritten_before);
        recollection.spans.keep(Offset::ZERO..self.end_offset);
        recollection
    }

    pub(super) fn is_consistent(&self) -> bool {
        let segments = &self.segments;
        let mut expected_offset = segments.first().map_or(self.end_offset, |first| first.base);
        let chained = segments.iter().all(|segment| {
            let here = expected_offset;
            expected_offset = segment.next_offset;
            segment.base == here && segment.next_offset > here && segment.first <= self.last
        });
        let terms_rise = self.terms.windows(2).all(|two| two[0] < two[1]);
        let last_term = self
            .terms
            .last()
            .map(|(term, first)| *term == self.last.term && *first <= self.last.index);
        let holds_start = segments
            .first()
            .map_or(self.start_offset == self.end_offset, |first| {
                first.base <= self.start_offset && self.start_offset < first.next_offset
            });
        chained
            && expected_offset == self.end_offset
            && terms_rise
            && last_term == Some(true)
            && holds_start
    }
}

impl PartitionLog {
    /// Returns a manifest of the log up to the committed entry `last`. `end` is the offset after
    /// its records. Blocks.
    ///
    /// # Errors
    /// Returns an error if the log does not contain this entry or offset, or is damaged.
    pub fn manifest(&self, last: LogId, end: Offset) -> Result<Manifest, ReadError> {
        self.check_undamaged()?;
        let (start, remote, recollection, producer_snapshots, segments, mut terms) = {
            let inner = self.inner.lock();
            let core = &inner.core;
            let reaches = core.last.is_some_and(|here| last.index <= here.index);
            if !reaches || end > core.end_offset || end < core.start_offset {
                return Err(self.out_of_range(end, core.start_offset, core.end_offset));
            }
            let segments: Vec<_> = core.segments().filter(|s| s.base < end).cloned().collect();
            let terms = core.raft.terms().to_vec();
            (
                core.copied_start().min(end),
                Arc::clone(&core.remote),
                core.recollection.encode(),
                core.producer_snapshots(),
                segments,
                terms,
            )
        };
        terms.retain(|(_, first)| *first <= last.index);
        // If the log is trimmed up to `end`, its first segment contains only later records.
        let kept = segments
            .iter()
            .filter(|s| s.next_offset() > start && start < end);
        let segments = kept
            .map(|segment| self.manifest_segment(segment, end))
            .collect::<Result<Vec<_>, _>>()?;
        let base = segments.first().map_or(end, |first| first.base);
        let now = self.context.clock.now();
        let known = |at| {
            let table = producer_snapshots.at(at, now);
            let mut table = table.map_err(|(segment, error)| self.read_error(&segment, error))?;
            table.expire(None);
            Ok::<_, ReadError>(Bytes::from(table.encode()))
        };
        Ok(Manifest {
            last,
            start_offset: start,
            end_offset: end,
            terms,
            segments,
            producers: known(end)?,
            base_producer_snapshot: known(base)?,
            remote,
            recollection,
        })
    }

    /// Returns a manifest that has only the list of objects, for a log that is trimmed beyond
    /// `end`. Returns `None` if the partition has no list.
    pub fn manifest_of_objects(&self, last: LogId, end: Offset) -> Option<Manifest> {
        let remote = self.remote();
        remote.is_used().then(|| Manifest {
            last,
            start_offset: end,
            end_offset: end,
            terms: vec![(last.term, last.index)],
            segments: Vec::new(),
            producers: Bytes::new(),
            base_producer_snapshot: Bytes::new(),
            remote,
            recollection: self.inner.lock().core.recollection.encode(),
        })
    }

    pub(super) fn manifest_segment(
        &self,
        segment: &Arc<Segment>,
        end: Offset,
    ) -> Result<ManifestSegment, ReadError> {
        let first = LogId {
            term: segment.term,
            index: segment.first_index,
        };
        let whole = ManifestSegment {
            base: segment.base,
            next_offset: segment.next_offset(),
            first,
            bytes: segment.len(),
            created: segment.created,
            checksum: segment.checksum(),
        };
        if whole.next_offset <= end {
            return Ok(whole);
        }
        let shorter = segment
            .truncated_at(end)
            .map_err(|error| self.read_error(segment, error))?;
        Ok(ManifestSegment {
            next_offset: end,
            bytes: shorter.len(),
            checksum: None,
            ..whole
        })
    }
}
