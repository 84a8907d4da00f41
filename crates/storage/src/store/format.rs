//! The `FORMAT` file of a data directory, and the `raft-state` file of its last checkpoint.
//!
//! `FORMAT` is text, so that people can read it: `quipu <format>`, `directory <uuid>`,
//! `crc <CRC-32 of the lines before, in hexadecimal>`. `raft-state` is binary:
//!
//! ```text
//! "QUIPURST" | format u32 | LSN u64 | partitions u32 | each partition's state …
//! | CRC-32 of all before it u32
//! ```
//!
//! A large `raft-state` is a *base*: later checkpoints write only the states that differ from it,
//! to `raft-state.changes`. That file has the LSN and the CRC of its base before the partitions.

use std::{collections::HashSet, path::Path};

use bytes::{Buf, BufMut, Bytes};
use uuid::Uuid;

use crate::{
    context::BaseId,
    error::OpenError,
    io::{Disk, read_file, replace_file},
    layout::crc_line,
    log::{PartitionState, STATE_FORMAT},
    wal::Lsn,
};

pub(crate) const FORMAT_FILE: &str = "FORMAT";
pub(crate) const RAFT_STATE_FILE: &str = "raft-state";
pub(crate) const CHANGES_FILE: &str = "raft-state.changes";
const FORMAT: u32 = 1;
const MAGIC: &[u8; 8] = b"QUIPURST";
const CHANGES_MAGIC: &[u8; 8] = b"QUIPUCHG";
/// The format of a base. It keeps out the versions that would ignore the changes.
const BASE_FORMAT: u32 = STATE_FORMAT + 1;

/// The content of `raft-state` or of its changes.
struct StateFile {
    lsn: Lsn,
    states: Vec<PartitionState>,
    /// Set for a base, and for the changes that belong to one.
    base: Option<BaseId>,
}

/// Writes the format file of a new data directory, and returns the directory id.
pub(super) fn create_format(disk: &dyn Disk) -> Result<[u8; 16], OpenError> {
    let id = Uuid::new_v4();
    let lines = format!("quipu {FORMAT}\ndirectory {id}\n");
    let text = lines.clone() + &crc_line(&lines);
    replace_file(disk, Path::new(FORMAT_FILE), text.as_bytes())
        .map_err(|error| io_error("writing", FORMAT_FILE, error))?;
    Ok(id.into_bytes())
}

/// Reads the format file, and returns the directory id if this version supports the format.
pub(crate) fn read_format(disk: &dyn Disk) -> Result<[u8; 16], OpenError> {
    let bytes = read_file(disk, Path::new(FORMAT_FILE))
        .map_err(|error| io_error("reading", FORMAT_FILE, error))?;
    let damaged = |detail: &str| OpenError::Damaged {
        path: FORMAT_FILE.into(),
        position: 0,
        detail: detail.to_owned(),
    };
    let text = std::str::from_utf8(&bytes).map_err(|_| damaged("it is not valid text"))?;
    let (lines, crc) = text
        .split_at_checked(text.rfind("crc ").unwrap_or(0))
        .unwrap_or_default();
    if crc != crc_line(lines) {
        return Err(damaged("its checksum does not match"));
    }
    let field = |name: &str| lines.lines().find_map(|line| line.strip_prefix(name));
    let found = field("quipu ")
        .and_then(|format| format.parse().ok())
        .ok_or_else(|| damaged("it contains no format version"))?;
    if found > FORMAT {
        return Err(OpenError::NewerFormat {
            path: FORMAT_FILE.into(),
            found,
            supported: FORMAT,
        });
    }
    let id = field("directory ")
        .and_then(|id| Uuid::parse_str(id).ok())
        .ok_or_else(|| damaged("it contains no directory id"))?;
    Ok(id.into_bytes())
}

/// Returns the content of a file, and its CRC.
fn encode(format: u32, lsn: Lsn, changes_of: Option<BaseId>, states: &[Bytes]) -> (Vec<u8>, u32) {
    let mut out = Vec::with_capacity(40 + states.iter().map(Bytes::len).sum::<usize>());
    out.put_slice(changes_of.map_or(MAGIC, |_| CHANGES_MAGIC));
    out.put_u32_le(format);
    out.put_u64_le(lsn.get());
    if let Some(base) = changes_of {
        out.put_u64_le(base.lsn.get());
        out.put_u32_le(base.crc);
    }
    out.put_u32_le(states.len() as u32);
    for state in states {
        out.put_slice(state);
    }
    let crc = crc32fast::hash(&out);
    out.put_u32_le(crc);
    (out, crc)
}

/// Replaces `raft-state`. The states must include all records up to `lsn`.
pub(super) fn write_raft_state(disk: &dyn Disk, lsn: Lsn, states: &[Bytes]) -> std::io::Result<()> {
    let (bytes, _) = encode(STATE_FORMAT, lsn, None, states);
    replace_file(disk, Path::new(RAFT_STATE_FILE), &bytes)?;
    match disk.exists(Path::new(CHANGES_FILE)) {
        true => disk.remove_file(Path::new(CHANGES_FILE)),
        false => Ok(()),
    }
}

/// Like [`write_raft_state`], but [`write_changes`] can follow.
pub(super) fn write_base(disk: &dyn Disk, lsn: Lsn, states: &[Bytes]) -> std::io::Result<BaseId> {
    // A base always has this file, so that its loss is noticed.
    if !disk.exists(Path::new(CHANGES_FILE)) {
        write_changes(disk, lsn, BaseId::default(), &[])?;
    }
    let (bytes, crc) = encode(BASE_FORMAT, lsn, None, states);
    replace_file(disk, Path::new(RAFT_STATE_FILE), &bytes)?;
    Ok(BaseId { lsn, crc })
}

/// Replaces the changes by all states that differ from those in the base.
pub(super) fn write_changes(
    disk: &dyn Disk,
    lsn: Lsn,
    base: BaseId,
    states: &[Bytes],
) -> std::io::Result<()> {
    let (bytes, _) = encode(STATE_FORMAT, lsn, Some(base), states);
    replace_file(disk, Path::new(CHANGES_FILE), &bytes)
}

/// Reads the last checkpoint. Returns the last LSN that it includes, and the state of each
/// partition.
pub(crate) fn read_raft_state(disk: &dyn Disk) -> Result<(Lsn, Vec<PartitionState>), OpenError> {
    let StateFile {
        lsn,
        mut states,
        base,
    } = read_state_file(disk, Path::new(RAFT_STATE_FILE))?;
    let changes = base.map(|_| read_state_file(disk, Path::new(CHANGES_FILE)));
    // The base includes the changes of its predecessor.
    let Some(changes) = changes.transpose()?.filter(|it| it.base == base) else {
        return Ok((lsn, states));
    };
    let changed: HashSet<_> = changes.states.iter().map(|it| it.key).collect();
    states.retain(|it| !changed.contains(&it.key));
    states.extend(changes.states);
    Ok((changes.lsn, states))
}

/// Like [`read_raft_state`], but for one file with any path.
pub(crate) fn read_raft_state_at(
    disk: &dyn Disk,
    file: &Path,
) -> Result<(Lsn, Vec<PartitionState>), OpenError> {
    read_state_file(disk, file).map(|it| (it.lsn, it.states))
}

fn read_state_file(disk: &dyn Disk, file: &Path) -> Result<StateFile, OpenError> {
    let damaged = |detail: &str| OpenError::Damaged {
        path: file.into(),
        position: 0,
        detail: detail.to_owned(),
    };
    let bytes = read_file(disk, file).map_err(|error| match error.kind() {
        std::io::ErrorKind::NotFound => damaged("the file is missing"),
        _ => io_error("reading", file, error),
    })?;
    let bytes = Bytes::from(bytes);
    let body_len = bytes
        .len()
        .checked_sub(4)
        .ok_or_else(|| damaged("it is incomplete"))?;
    let crc = bytes.slice(body_len..).get_u32_le();
    let mut rest = bytes.slice(..body_len);
    if crc32fast::hash(&rest) != crc {
        return Err(damaged("its checksum does not match"));
    }
    let has_changes = rest.len() >= 36 && rest.starts_with(CHANGES_MAGIC);
    if !(has_changes || rest.len() >= 24 && rest.starts_with(MAGIC)) {
        return Err(damaged("it is not a state file"));
    }
    rest.advance(MAGIC.len());
    let found = rest.get_u32_le();
    if found > BASE_FORMAT {
        return Err(OpenError::NewerFormat {
            path: file.into(),
            found,
            supported: BASE_FORMAT,
        });
    }
    let lsn = Lsn::new(rest.get_u64_le());
    let base = match has_changes {
        true => Some(BaseId {
            lsn: Lsn::new(rest.get_u64_le()),
            crc: rest.get_u32_le(),
        }),
        false => (found == BASE_FORMAT).then_some(BaseId { lsn, crc }),
    };
    let count = rest.get_u32_le();
    let states = (0..count)
        .map(|_| PartitionState::decode(&mut rest, found.min(STATE_FORMAT)))
        .collect::<Result<_, _>>()
        .map_err(|_| damaged("the state of a partition is incomplete"))?;
    Ok(StateFile { lsn, states, base })
}

pub(super) fn io_error(
    operation: &'static str,
    path: impl AsRef<Path>,
    error: std::io::Error,
) -> OpenError {
    OpenError::Io {
        operation,
        path: path.as_ref().to_owned(),
        error,
    }
}
