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
//! A large `raft-state` is a *base*: later checkpoints write only [patches](super::patch) for it,
//! to `raft-state.changes`. That file has the LSN and the CRC of its base before the partitions.

use std::{collections::BTreeMap, path::Path};

use bytes::{Buf, BufMut, Bytes};
use quipu_model::{PartitionId, PartitionKey, TopicId};
use uuid::Uuid;

use super::patch;
use crate::{
    error::OpenError,
    io::{Disk, read_file, replace_file},
    layout::crc_line,
    log::{EncodedState, PartitionState, STATE_FORMAT},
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
/// The format of changes that are patches. In earlier formats, they are whole states.
const PATCHES_FORMAT: u32 = BASE_FORMAT + 1;

/// Identifies the content of `raft-state`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct BaseId {
    lsn: Lsn,
    crc: u32,
}

/// `raft-state` or its changes, with a valid checksum.
struct StateFile<'a> {
    path: &'a Path,
    format: u32,
    lsn: Lsn,
    /// Set for a base, and for the changes that belong to one.
    base: Option<BaseId>,
    count: u32,
    entries: Bytes,
}

/// Each state with the bytes from which it was decoded.
type States = BTreeMap<PartitionKey, (PartitionState, Bytes)>;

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

/// Returns the content of `raft-state`, and its CRC.
fn encode(format: u32, lsn: Lsn, states: &[&EncodedState]) -> (Vec<u8>, u32) {
    let mut out = Vec::with_capacity(28 + states.iter().map(|it| it.len()).sum::<usize>());
    out.put_slice(MAGIC);
    out.put_u32_le(format);
    out.put_u64_le(lsn.get());
    out.put_u32_le(states.len() as u32);
    for state in states {
        out.put_slice(&state.body);
        out.put_slice(&state.producers);
    }
    let crc = crc32fast::hash(&out);
    out.put_u32_le(crc);
    (out, crc)
}

/// Replaces `raft-state`. The states must include all records up to `lsn`.
pub(super) fn write_raft_state(
    disk: &dyn Disk,
    lsn: Lsn,
    states: &[&EncodedState],
) -> std::io::Result<()> {
    let (bytes, _) = encode(STATE_FORMAT, lsn, states);
    replace_file(disk, Path::new(RAFT_STATE_FILE), &bytes)?;
    match disk.exists(Path::new(CHANGES_FILE)) {
        true => disk.remove_file(Path::new(CHANGES_FILE)),
        false => Ok(()),
    }
}

/// Like [`write_raft_state`], but [`write_changes`] can follow.
pub(super) fn write_base(
    disk: &dyn Disk,
    lsn: Lsn,
    states: &[&EncodedState],
) -> std::io::Result<BaseId> {
    // A base always has this file, so that its loss is noticed.
    if !disk.exists(Path::new(CHANGES_FILE)) {
        write_changes(disk, lsn, BaseId::default(), &[])?;
    }
    let (bytes, crc) = encode(BASE_FORMAT, lsn, states);
    replace_file(disk, Path::new(RAFT_STATE_FILE), &bytes)?;
    Ok(BaseId { lsn, crc })
}

/// Replaces the changes by the patches of all partitions that differ from the base. An empty patch
/// removes its partition.
pub(super) fn write_changes(
    disk: &dyn Disk,
    lsn: Lsn,
    base: BaseId,
    patches: &[(PartitionKey, &[u8])],
) -> std::io::Result<()> {
    let mut out = CHANGES_MAGIC.to_vec();
    out.put_u32_le(PATCHES_FORMAT);
    out.put_u64_le(lsn.get());
    out.put_u64_le(base.lsn.get());
    out.put_u32_le(base.crc);
    out.put_u32_le(patches.len() as u32);
    for (key, patch) in patches {
        out.put_slice(key.topic.as_bytes());
        out.put_u32_le(key.partition.get());
        out.put_u32_le(patch.len() as u32);
        out.put_slice(patch);
    }
    out.put_u32_le(crc32fast::hash(&out));
    replace_file(disk, Path::new(CHANGES_FILE), &out)
}

/// Reads the last checkpoint. Returns the last LSN that it includes, and the state of each
/// partition.
pub(crate) fn read_raft_state(disk: &dyn Disk) -> Result<(Lsn, Vec<PartitionState>), OpenError> {
    let file = read_state_file(disk, Path::new(RAFT_STATE_FILE))?;
    let (mut lsn, mut states) = (file.lsn, file.states()?);
    let changes = file
        .base
        .map(|_| read_state_file(disk, Path::new(CHANGES_FILE)));
    // The base includes the changes of its predecessor.
    if let Some(changes) = changes.transpose()?.filter(|it| it.base == file.base) {
        lsn = changes.lsn;
        let changed = changes.changed_states(&mut states)?;
        states.extend(changed);
    }
    Ok((lsn, states.into_values().map(|it| it.0).collect()))
}

/// Like [`read_raft_state`], but for one file with any path. Patches need their base beside them.
pub(crate) fn read_raft_state_at(
    disk: &dyn Disk,
    path: &Path,
) -> Result<(Lsn, Vec<PartitionState>), OpenError> {
    let (file, beside) = (
        read_state_file(disk, path)?,
        path.with_file_name(RAFT_STATE_FILE),
    );
    let states = match file.format {
        PATCHES_FORMAT => match read_state_file(disk, &beside)? {
            base if base.base == file.base => file.changed_states(&mut base.states()?)?,
            _ => States::new(),
        },
        _ => file.states()?,
    };
    Ok((file.lsn, states.into_values().map(|it| it.0).collect()))
}

impl StateFile<'_> {
    fn states(&self) -> Result<States, OpenError> {
        let mut rest = self.entries.clone();
        let states = (0..self.count).map(|_| self.take_state(&mut rest));
        states
            .collect::<Option<_>>()
            .ok_or_else(|| self.incomplete())
    }

    fn take_state(&self, rest: &mut Bytes) -> Option<(PartitionKey, (PartitionState, Bytes))> {
        let mut bytes = rest.clone();
        let state = PartitionState::decode(rest).ok()?;
        bytes.truncate(bytes.len() - rest.len());
        Some((state.key, (state, bytes)))
    }

    /// Returns the states that this file changes. Those that it patches or removes leave `base`.
    fn changed_states(&self, base: &mut States) -> Result<States, OpenError> {
        if self.format < PATCHES_FORMAT {
            return self.states();
        }
        let (mut rest, mut changed) = (&self.entries[..], States::new());
        let mut take_patch = || {
            let key = PartitionKey {
                topic: TopicId::from_bytes(rest.split_off(..16)?.try_into().ok()?),
                partition: PartitionId::new(rest.try_get_u32_le().ok()?),
            };
            let len = rest.try_get_u32_le().ok()? as usize;
            let old = base.remove(&key).map(|it| it.1).unwrap_or_default();
            if len > 0 {
                let new = patch::apply(&old, rest.split_off(..len)?)?;
                changed.extend([self.take_state(&mut new.into())?]);
            }
            Some(())
        };
        let taken = (0..self.count).try_for_each(|_| take_patch());
        taken.map(|()| changed).ok_or_else(|| self.incomplete())
    }

    fn incomplete(&self) -> OpenError {
        OpenError::Damaged {
            path: self.path.into(),
            position: 0,
            detail: "the state of a partition is incomplete".to_owned(),
        }
    }
}

fn read_state_file<'a>(disk: &dyn Disk, file: &'a Path) -> Result<StateFile<'a>, OpenError> {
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
    let supported = if has_changes {
        PATCHES_FORMAT
    } else {
        BASE_FORMAT
    };
    if found > supported {
        return Err(OpenError::NewerFormat {
            path: file.into(),
            found,
            supported,
        });
    }
    if found < STATE_FORMAT {
        return Err(damaged(&format!(
            "it has format {found}, which no release has written"
        )));
    }
    let lsn = Lsn::new(rest.get_u64_le());
    let base = match has_changes {
        true => Some(BaseId {
            lsn: Lsn::new(rest.get_u64_le()),
            crc: rest.get_u32_le(),
        }),
        false => (found == BASE_FORMAT).then_some(BaseId { lsn, crc }),
    };
    Ok(StateFile {
        path: file,
        format: found,
        lsn,
        base,
        count: rest.get_u32_le(),
        entries: rest,
    })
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
