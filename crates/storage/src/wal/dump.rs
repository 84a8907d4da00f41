//! Reading of a single file of the log, record by record, for `quipu log dump`.

use std::path::Path;

use super::{
    Lsn, ReplayedRecord, WalFile,
    format::{ALIGNMENT, FILE_HEADER_LEN, FileHeader},
    reader::{inspect_tail, open_file},
    scan::FrameScanner,
};
use crate::{
    OpenError,
    io::{Disk, OpenMode},
};

pub(crate) enum FileItem {
    /// The sequence number of the file, and the LSN of its first record if there is one.
    Header { sequence: u64, first: Option<u64> },
    /// The position of a record, and the record.
    Record(u64, ReplayedRecord),
}

/// Visits the header of a file and all of its records.
///
/// # Errors
/// Returns an error if the file cannot be read, has a newer version, or is corrupt before its end.
pub(crate) fn dump_file(
    disk: &dyn Disk,
    path: &Path,
    visit: &mut dyn FnMut(FileItem),
) -> Result<(), OpenError> {
    let (file, len, header) = open_file(disk, path, OpenMode::Read)?;
    let FileHeader::Known { sequence, first } = header else {
        return Err(OpenError::Damaged {
            path: path.to_owned(),
            position: 0,
            detail: "the file header is invalid".to_owned(),
        });
    };
    visit(FileItem::Header {
        sequence,
        first: first.map(Lsn::get),
    });
    let Some(mut expected_lsn) = first else {
        return Ok(());
    };
    let file = WalFile {
        sequence,
        path: path.to_owned(),
        file,
        len,
    };
    let mut scan = FrameScanner::new(&file);
    let mut position = FILE_HEADER_LEN as u64;
    while let Some((header, payload)) = scan
        .frame(position)?
        .filter(|(found, _)| found.lsn == expected_lsn)
    {
        let record = ReplayedRecord::new(&header, payload);
        visit(FileItem::Record(position, record));
        position += header.frame_len();
        expected_lsn = expected_lsn.next();
    }
    inspect_tail(&file, position, expected_lsn).map(drop)
}

/// Visits each record from `position` on that matches its checksum, whatever precedes it.
///
/// # Errors
/// Returns an error if the file cannot be read.
pub(crate) fn dump_intact(
    disk: &dyn Disk,
    path: &Path,
    mut position: u64,
    visit: &mut dyn FnMut(FileItem),
) -> Result<(), OpenError> {
    let (file, len, header) = open_file(disk, path, OpenMode::Read)?;
    // The checksums cover the sequence number.
    let FileHeader::Known { sequence, .. } = header else {
        return Ok(());
    };
    let file = WalFile {
        sequence,
        path: path.to_owned(),
        file,
        len,
    };
    let mut scan = FrameScanner::new(&file);
    while let Some(candidate) = scan.next_candidate(position)? {
        position = candidate + ALIGNMENT as u64;
        if let Some((header, payload)) = scan.frame(candidate)? {
            position = candidate + header.frame_len();
            visit(FileItem::Record(
                candidate,
                ReplayedRecord::new(&header, payload),
            ));
        }
    }
    Ok(())
}
