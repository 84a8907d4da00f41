//! The items of a dump. Each item is printed on one line.

use std::{fmt, ops::Range};

use quipu_model::{
    Decision, LogId, Offset, PartitionKey, Position, ProducerId, RaftIndex, TimestampMs, Vote,
    batch::{BatchHeader, Marker},
};

use crate::ProducerEntry;

/// An item of a file. `Display` writes it on one line.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DumpItem {
    /// A batch in a segment, or in the preceding record of the write-ahead log.
    Batch {
        /// The position of the batch.
        position: Position,
        /// The header of the batch.
        header: BatchHeader,
    },
    /// Bytes that cannot be read, and that intact ones follow.
    Damage {
        /// The position of the damage.
        position: Position,
        /// The position at which the dump continues.
        end: Position,
    },
    /// The content of the preceding batch, if that is a transaction marker.
    Marker(Marker),
    /// An entry of a segment's marker index.
    IndexedMarker {
        /// The producer.
        producer: ProducerId,
        /// The offset of the marker.
        offset: Offset,
        /// The outcome of the producer's transactions since its previous entry.
        decision: Decision,
    },
    /// An entry of a segment's index.
    Index {
        /// The first offset of the batch.
        offset: Offset,
        /// The Raft index of the batch. `None` if the index was rebuilt from the segment alone.
        raft_index: Option<RaftIndex>,
        /// The position of the batch in the segment.
        position: Position,
        /// The greatest timestamp of the batches before it.
        max_timestamp_before: TimestampMs,
    },
    /// The seal of a segment.
    Seal {
        /// The first offset of the segment.
        base: Offset,
        /// The offset after the last one.
        next_offset: Offset,
        /// The Raft index of the first batch.
        first_index: RaftIndex,
        /// The greatest timestamp.
        max_timestamp: TimestampMs,
        /// The size of the segment's data in bytes.
        data_bytes: u64,
        /// The number of blocks with a checksum.
        blocks: usize,
    },
    /// A part of the summary of an active segment.
    Summary {
        /// The bytes of the segment that the part describes.
        positions: Range<u64>,
        /// The offset after these bytes.
        next_offset: Offset,
        /// The last entry of the log when the part was written.
        last: LogId,
    },
    /// The state of an idempotent producer: at the end of a segment or of a part of a summary, or
    /// in a `raft-state` file at the start of the partition's first segment.
    Producer {
        /// The id of the producer.
        id: ProducerId,
        /// The state of the producer.
        entry: ProducerEntry,
    },
    /// The header of a `raft-state` file.
    Checkpoint {
        /// The last record of the write-ahead log that the checkpoint includes.
        lsn: u64,
        /// The number of partitions.
        partitions: usize,
    },
    /// A partition in a `raft-state` file.
    Partition {
        /// The partition.
        key: PartitionKey,
        /// The log start offset.
        start_offset: Offset,
        /// The offset after the last record.
        end_offset: Offset,
        /// The last entry that Raft has purged.
        last_purged: Option<LogId>,
        /// The last entry.
        last: Option<LogId>,
        /// The last applied entry.
        applied: Option<LogId>,
        /// The vote.
        vote: Option<Vote>,
        /// The number of entries that are not batches.
        controls: usize,
    },
    /// A segment in a `raft-state` file.
    Segment {
        /// The first offset.
        base: Offset,
        /// The offset after the last one.
        next_offset: Offset,
        /// The Raft entry of the first batch.
        first: LogId,
        /// The size of the segment in bytes.
        bytes: u64,
        /// Whether the segment is sealed.
        sealed: bool,
    },
    /// The header of a write-ahead log file.
    WalFile {
        /// The sequence number of the file.
        sequence: u64,
        /// The LSN of the first record. `None` in a preallocated file.
        first: Option<u64>,
    },
    /// A record of the write-ahead log.
    WalRecord {
        /// The position of the record.
        position: Position,
        /// The log sequence number.
        lsn: u64,
        /// The kind of the record.
        kind: String,
        /// The partition.
        key: PartitionKey,
        /// The Raft entry that the record contains or refers to.
        log_id: LogId,
        /// The offset that the record contains or refers to.
        base_offset: Offset,
        /// The size of the payload in bytes.
        payload_bytes: usize,
    },
}

impl fmt::Display for DumpItem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Batch { position, header } => write!(
                f,
                "position {position} offsets {}..{} records {} bytes {} epoch {} newest {} attributes {:#06x} producer {} \
                 epoch {} sequence {} crc {:08x}",
                header.base_offset,
                header.next_offset(),
                header.record_count,
                header.total_len(),
                header.leader_epoch,
                header.max_timestamp,
                header.attributes,
                header.producer_id,
                header.producer_epoch,
                header.base_sequence,
                header.crc,
            ),
            Self::Damage { position, end } => {
                write!(f, "position {position} damaged up to position {end}")
            }
            Self::Index {
                offset,
                raft_index,
                position,
                max_timestamp_before,
            } => write!(
                f,
                "offset {offset} raft-index {} position {position} newest-before {max_timestamp_before}",
                or_dash(*raft_index)
            ),
            Self::Seal {
                base,
                next_offset,
                first_index,
                max_timestamp,
                data_bytes,
                blocks,
            } => write!(
                f,
                "seal offsets {base}..{next_offset} first-raft-index {first_index} newest {max_timestamp} bytes {data_bytes} blocks {blocks}"
            ),
            Self::Summary {
                positions,
                next_offset,
                last,
            } => write!(
                f,
                "summary positions {positions:?} next-offset {next_offset} last {last}"
            ),
            Self::Producer { id, entry } => fmt_producer(*id, entry, f),
            Self::Marker(marker) => {
                write!(
                    f,
                    "  {} transaction {}",
                    verb(marker.decision),
                    marker.number
                )
            }
            Self::IndexedMarker {
                producer,
                offset,
                decision,
            } => write!(f, "producer {producer} offset {offset} {}", verb(*decision)),
            Self::Checkpoint { lsn, partitions } => {
                write!(f, "checkpoint lsn {lsn} partitions {partitions}")
            }
            Self::Partition { .. } | Self::Segment { .. } => self.fmt_state(f),
            Self::WalFile { sequence, first } => {
                write!(f, "file {sequence} first-lsn {}", or_dash(*first))
            }
            Self::WalRecord {
                position,
                lsn,
                kind,
                key,
                log_id,
                base_offset,
                payload_bytes,
            } => write!(
                f,
                "position {position} lsn {lsn} {kind} partition {key} entry {log_id} offset {base_offset} bytes {payload_bytes}"
            ),
        }
    }
}

impl DumpItem {
    fn fmt_state(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Partition {
                key,
                start_offset,
                end_offset,
                last_purged,
                last,
                applied,
                vote,
                controls,
            } => {
                write!(
                    f,
                    "partition {key} offsets {start_offset}..{end_offset} purged {} last {} applied {} controls {controls}",
                    or_dash(*last_purged),
                    or_dash(*last),
                    or_dash(*applied)
                )?;
                match vote {
                    Some(vote) => write!(
                        f,
                        " vote term {} node {} committed {}",
                        vote.term, vote.node, vote.committed
                    ),
                    None => f.write_str(" vote -"),
                }
            }
            Self::Segment {
                base,
                next_offset,
                first,
                bytes,
                sealed,
            } => write!(
                f,
                "  segment offsets {base}..{next_offset} first-entry {first} bytes {bytes} sealed {sealed}"
            ),
            _ => Ok(()),
        }
    }
}

fn fmt_producer(id: ProducerId, entry: &ProducerEntry, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    write!(f, "producer {id} epoch {}", entry.epoch)?;
    if let Some(offset) = entry.open_since {
        write!(f, " open-since {offset}")?;
    }
    if entry.last_ended.get() > 0 {
        write!(f, " last-ended {}", entry.last_ended)?;
    }
    entry.batches.iter().try_for_each(|batch| {
        write!(
            f,
            " [{}..={} at {}]",
            batch.first, batch.last, batch.base_offset
        )
    })
}

fn verb(decision: Decision) -> &'static str {
    match decision {
        Decision::Abort => "abort",
        Decision::Commit => "commit",
    }
}

fn or_dash(value: Option<impl fmt::Display>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}
