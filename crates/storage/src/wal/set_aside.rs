//! Files with records that were copied out of the log, so that it can be recycled.
//!
//! Such a file has the [format](super::format) of the log. Its records keep their LSNs, which
//! therefore have gaps, and a mark ends them. In place of a sequence number, the header has the LSN
//! of the partition's state to which the records belong.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use quipu_model::{LogId, Offset, PartitionKey, Position};

use super::{
    FileItem, Lsn, RecordKind, ReplayedRecord, WalFile, WalRecord,
    format::{
        FILE_HEADER_LEN, FileHeader, encode_file_header, encode_frame, frame_len, payload_len,
    },
    reader::open_file,
    scan::FrameScanner,
};
use crate::{
    OpenError,
    io::{Disk, DiskFile, OpenMode},
};

/// The name of these files, before their number.
pub(crate) const SET_ASIDE_STEM: &str = "unreplayed";

/// Returns the path of a partition's file with this number. Numbers start at 1.
pub(crate) fn set_aside_path(dir: &Path, number: u32) -> PathBuf {
    dir.join(format!("{SET_ASIDE_STEM}.{number}"))
}

/// A file that is being written.
#[derive(Debug)]
pub(crate) struct SetAsideWriter {
    file: Arc<dyn DiskFile>,
    state_lsn: Lsn,
    len: u64,
}

impl SetAsideWriter {
    /// Creates the file. It replaces one that an earlier start has left.
    pub(crate) fn create(disk: &dyn Disk, path: &Path, state_lsn: Lsn) -> io::Result<Self> {
        if disk.exists(path) {
            disk.remove_file(path)?;
        }
        let file = disk.open(path, OpenMode::CreateNew)?;
        let header = encode_file_header(state_lsn.get(), None);
        file.write_at(Position::default(), &[&header])?;
        Ok(Self {
            file,
            state_lsn,
            len: FILE_HEADER_LEN as u64,
        })
    }

    pub(crate) fn append(&mut self, record: ReplayedRecord) -> io::Result<()> {
        let (sequence, lsn) = (self.state_lsn.get(), record.lsn);
        let record = WalRecord {
            key: record.key,
            kind: record.kind,
            log_id: record.log_id,
            base_offset: record.base_offset,
            payload: [record.payload, Bytes::new()],
            reference: None,
            tail: None,
        };
        let mut frame = vec![0; frame_len(payload_len(&record)) as usize];
        encode_frame(&mut frame, sequence, lsn, Lsn::default(), &record);
        self.file.write_at(Position::new(self.len), &[&frame])?;
        self.len += frame.len() as u64;
        Ok(())
    }

    /// Ends the file and syncs it, but not its name.
    pub(crate) fn finish(mut self) -> io::Result<()> {
        self.append(ReplayedRecord {
            lsn: self.state_lsn.next(),
            key: PartitionKey::default(),
            kind: RecordKind::Mark,
            log_id: LogId::default(),
            base_offset: Offset::ZERO,
            payload: Bytes::new(),
        })?;
        self.file.sync()
    }
}

/// Visits the header of a file and all of its records.
///
/// # Errors
/// Returns the errors of `visit`, or an error if the file cannot be read, has a newer version, or
/// is corrupt or incomplete.
pub(crate) fn read_set_aside(
    disk: &dyn Disk,
    path: &Path,
    visit: &mut dyn FnMut(FileItem) -> Result<(), OpenError>,
) -> Result<(), OpenError> {
    let damaged = |position, detail: &str| OpenError::Damaged {
        path: path.to_owned(),
        position,
        detail: detail.to_owned(),
    };
    let (file, len, header) = open_file(disk, path, OpenMode::Read)?;
    let FileHeader::Known { sequence, .. } = header else {
        return Err(damaged(0, "the file header is invalid"));
    };
    let first = None;
    visit(FileItem::Header { sequence, first })?;
    let file = WalFile {
        sequence,
        path: path.to_owned(),
        file,
        len,
    };
    let mut scan = FrameScanner::new(&file);
    let mut position = FILE_HEADER_LEN as u64;
    while let Some((header, payload)) = scan.frame(position)? {
        if header.kind == RecordKind::Mark {
            return Ok(());
        }
        let record = ReplayedRecord::new(&header, payload);
        visit(FileItem::Record(position, record))?;
        position += header.frame_len();
    }
    Err(damaged(position, "a record is corrupt or missing"))
}
