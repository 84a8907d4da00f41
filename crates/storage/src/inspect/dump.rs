//! Prints the content of one file, item by item.

use std::path::Path;

use quipu_model::{Offset, Position, RecordBatch, batch::Marker};

use super::{DumpItem, batches, damaged, io_error};
use crate::{
    OpenError,
    io::{Disk, OpenMode, read_file},
    log::{
        BatchReference, ENTRY_LEN, Extent, MarkerFile, PartitionState, ProducerTable, SUMMARY_FILE,
        Seal, SummaryPart, decode_index_entry, next_valid_batch,
    },
    store::{CHANGES_FILE, RAFT_STATE_FILE, read_raft_state_at},
    wal::{
        FRAME_HEADER_LEN, FileItem, RecordKind, SET_ASIDE_STEM, dump_file, dump_intact,
        read_set_aside,
    },
};

/// Visits the items of a file in a data directory: a segment (`.log`), its `.index`, `.seal`,
/// `.producers` or `.markers` file, a `.wal` file, `unreplayed.N`, `summary` or `raft-state`. If
/// the file is not full, stops at the end of the data. Takes no lock, so a file that is being
/// written may appear incomplete.
///
/// # Errors
/// Returns an error if the file cannot be read, has another type, or is corrupt. All intact
/// batches have been visited then, and the other items before the corrupt position.
pub fn dump(
    disk: &dyn Disk,
    path: &Path,
    visit: &mut dyn FnMut(DumpItem),
) -> Result<(), OpenError> {
    if path
        .file_name()
        .is_some_and(|name| name == RAFT_STATE_FILE || name == CHANGES_FILE)
    {
        return raft_state(disk, path, visit);
    }
    if path.file_name().is_some_and(|name| name == SUMMARY_FILE) {
        return summary(disk, path, visit);
    }
    if path.file_stem().is_some_and(|stem| stem == SET_ASIDE_STEM) {
        let read = read_set_aside(disk, path, &mut |item| {
            visit_wal_item(item, visit);
            Ok(())
        });
        return past_damage(disk, path, read, visit);
    }
    match path.extension().and_then(|extension| extension.to_str()) {
        Some("log") => segment(disk, path, visit),
        Some("index") => index(disk, path, visit),
        Some("seal") => seal(disk, path, visit),
        Some("producers") => producers(disk, path, visit),
        Some("markers") => markers(disk, path, visit),
        Some("wal") => {
            let read = dump_file(disk, path, &mut |item| visit_wal_item(item, visit));
            past_damage(disk, path, read, visit)
        }
        _ => {
            let detail = "only .log, .index, .seal, .producers, .markers and .wal files, \
                          unreplayed.N, summary and raft-state are supported";
            let error = std::io::Error::new(std::io::ErrorKind::InvalidInput, detail);
            Err(io_error(path, error))
        }
    }
}

/// Goes on after each damage, and returns the first one.
fn segment(disk: &dyn Disk, path: &Path, visit: &mut dyn FnMut(DumpItem)) -> Result<(), OpenError> {
    let failed = |error| io_error(path, error);
    let file = disk.open(path, OpenMode::Read).map_err(failed)?;
    let extent = Extent {
        bytes: file.len().map_err(failed)?,
        next_offset: Offset::new(u64::MAX),
    };
    let (mut start, mut outcome) = (0, Ok(()));
    loop {
        let mut reached = start;
        let read = batches(disk, path, start, None, |position, batch| {
            reached = position.get() + batch.bytes().len() as u64;
            visit_batch(position, batch, visit);
        });
        // A batch that does not continue the offsets can be intact.
        let from = reached.max(start + 1);
        let found = next_valid_batch(&*file, extent, from, Offset::ZERO).map_err(failed)?;
        outcome = outcome.and(read);
        let Some((next, _)) = found else {
            return outcome;
        };
        outcome = outcome.and(Err(damaged(path, reached, "zeros replace a batch")));
        let (position, end) = (Position::new(reached), Position::new(next));
        visit(DumpItem::Damage { position, end });
        start = next;
    }
}

fn visit_batch(position: Position, batch: &RecordBatch, visit: &mut dyn FnMut(DumpItem)) {
    let header = *batch.header();
    visit(DumpItem::Batch { position, header });
    if let Some(marker) = Marker::parse(&header, batch.bytes()) {
        visit(DumpItem::Marker(marker));
    }
}

/// Visits the intact records after the damage at which the read of a file has ended.
fn past_damage(
    disk: &dyn Disk,
    path: &Path,
    read: Result<(), OpenError>,
    visit: &mut dyn FnMut(DumpItem),
) -> Result<(), OpenError> {
    if let Err(OpenError::Damaged { position, .. }) = &read {
        dump_intact(disk, path, *position, &mut |item| {
            visit_wal_item(item, visit)
        })?;
    }
    read
}

fn visit_wal_item(item: FileItem, visit: &mut dyn FnMut(DumpItem)) {
    let batch = match &item {
        FileItem::Record(position, record) if record.kind == RecordKind::Batch => {
            let payload = Position::new(position + FRAME_HEADER_LEN as u64);
            RecordBatch::from_bytes(record.payload.clone())
                .ok()
                .zip(Some(payload))
        }
        _ => None,
    };
    visit(wal_item(item));
    if let Some((batch, position)) = batch {
        visit_batch(position, &batch, visit);
    }
}

fn read_contents(disk: &dyn Disk, path: &Path) -> Result<Vec<u8>, OpenError> {
    read_file(disk, path).map_err(|error| io_error(path, error))
}

fn index(disk: &dyn Disk, path: &Path, visit: &mut dyn FnMut(DumpItem)) -> Result<(), OpenError> {
    let bytes = read_contents(disk, path)?;
    let entries = bytes.chunks_exact(ENTRY_LEN);
    let rest = entries.remainder().len();
    for entry in entries.map(decode_index_entry) {
        visit(DumpItem::Index {
            offset: entry.offset,
            raft_index: Some(entry.raft_index).filter(|index| index.get() != u64::MAX),
            position: entry.position,
            max_timestamp_before: entry.max_timestamp_before,
        });
    }
    if rest == 0 {
        return Ok(());
    }
    let detail = "the file ends in the middle of an entry";
    Err(damaged(path, (bytes.len() - rest) as u64, detail))
}

fn seal(disk: &dyn Disk, path: &Path, visit: &mut dyn FnMut(DumpItem)) -> Result<(), OpenError> {
    let seal =
        Seal::decode(&read_contents(disk, path)?).map_err(|detail| damaged(path, 0, detail))?;
    visit(DumpItem::Seal {
        base: seal.base,
        next_offset: seal.next_offset,
        first_index: seal.first_index,
        max_timestamp: seal.max_timestamp,
        data_bytes: seal.data_bytes,
        blocks: seal.block_crcs.len(),
    });
    Ok(())
}

fn producers(
    disk: &dyn Disk,
    path: &Path,
    visit: &mut dyn FnMut(DumpItem),
) -> Result<(), OpenError> {
    let table = ProducerTable::decode(&read_contents(disk, path)?)
        .ok_or_else(|| damaged(path, 0, "its checksum does not match"))?;
    visit_producers(&table, visit);
    Ok(())
}

fn markers(disk: &dyn Disk, path: &Path, visit: &mut dyn FnMut(DumpItem)) -> Result<(), OpenError> {
    let bytes = read_contents(disk, path)?;
    let file = MarkerFile::decode(&bytes)
        .ok_or_else(|| damaged(path, 0, "its checksum does not match"))?;
    for marker in file.markers() {
        visit(DumpItem::IndexedMarker {
            producer: marker.producer,
            offset: marker.offset,
            decision: marker.decision,
        });
    }
    Ok(())
}

fn summary(disk: &dyn Disk, path: &Path, visit: &mut dyn FnMut(DumpItem)) -> Result<(), OpenError> {
    let bytes = read_contents(disk, path)?;
    let mut rest = bytes.as_slice();
    while !rest.is_empty() {
        let position = (bytes.len() - rest.len()) as u64;
        let part = SummaryPart::decode(&mut rest).ok_or_else(|| {
            let detail = format!(
                "the part at position {position} is torn or corrupt. No record is affected, and \
                 the next start replaces the file"
            );
            io_error(
                path,
                std::io::Error::new(std::io::ErrorKind::InvalidData, detail),
            )
        })?;
        visit(DumpItem::Summary {
            positions: part.positions,
            next_offset: part.next_offset,
            last: part.last,
        });
        visit_producers(&part.producers, visit);
    }
    Ok(())
}

fn visit_producers(table: &ProducerTable, visit: &mut dyn FnMut(DumpItem)) {
    for (id, entry) in table.entries() {
        visit(DumpItem::Producer { id, entry });
    }
}

fn raft_state(
    disk: &dyn Disk,
    path: &Path,
    visit: &mut dyn FnMut(DumpItem),
) -> Result<(), OpenError> {
    let (lsn, states) = read_raft_state_at(disk, path)?;
    visit(DumpItem::Checkpoint {
        lsn: lsn.get(),
        partitions: states.len(),
    });
    for state in &states {
        visit(partition(state));
        visit_producers(
            &ProducerTable::decode(&state.base_producer_snapshot).unwrap_or_default(),
            visit,
        );
        for segment in &state.segments {
            visit(DumpItem::Segment {
                base: segment.base,
                next_offset: segment.next_offset,
                first: segment.first,
                bytes: segment.bytes,
                sealed: segment.sealed,
            });
        }
    }
    Ok(())
}

fn partition(state: &PartitionState) -> DumpItem {
    DumpItem::Partition {
        key: state.key,
        start_offset: state.start_offset,
        end_offset: state.end_offset,
        last_purged: state.last_purged,
        last: state.last,
        applied: state.applied,
        vote: state.vote,
        controls: state.controls.len(),
    }
}

fn wal_item(item: FileItem) -> DumpItem {
    match item {
        FileItem::Header { sequence, first } => DumpItem::WalFile { sequence, first },
        FileItem::Record(position, record) => DumpItem::WalRecord {
            position: Position::new(position),
            lsn: record.lsn.get(),
            kind: match record.kind {
                RecordKind::Batch if BatchReference::decode(&record.payload).is_some() => {
                    "reference".to_owned()
                }
                kind => format!("{kind:?}").to_lowercase(),
            },
            key: record.key,
            log_id: record.log_id,
            base_offset: record.base_offset,
            payload_bytes: record.payload.len(),
        },
    }
}
