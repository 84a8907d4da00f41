//! The `directories` file, which ties the data directories of a node together.
//!
//! A node that started without one of its directories, or with an empty or older one, would lack
//! votes and records that it has acknowledged. The first directory therefore lists the others, and
//! each of them names the first one. The file is text: `directories 1`, then `first <id>
//! <revision>` or a line `further <id> <revision> <path>` for each other directory, and a checksum
//! as in `FORMAT`.

use std::{
    fmt::Write as _,
    io,
    path::{Path, PathBuf},
};

use uuid::Uuid;

use super::{Revision, Store, format::io_error};
use crate::{
    error::OpenError,
    io::{read_file, replace_file},
    layout::crc_line,
};

const FILE: &str = "directories";
const HEADER: &str = "directories 1\n";

#[derive(Debug, Default)]
pub(super) struct Directories {
    /// The id and the revision of the node's first directory. `None` in that directory.
    pub(super) first: Option<(Uuid, Revision)>,
    pub(super) further: Vec<FurtherDirectory>,
}

#[derive(Debug)]
pub(super) struct FurtherDirectory {
    pub(super) id: Uuid,
    pub(super) revision: Revision,
    /// The path at the last start. It only appears in errors.
    pub(super) path: PathBuf,
}

impl Directories {
    /// Reads the file. A node with one directory has none.
    pub(super) fn read(store: &Store, root: &Path) -> Result<Self, OpenError> {
        let bytes = match read_file(&*store.context.disk, Path::new(FILE)) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            Err(error) => return Err(io_error("reading", root.join(FILE), error)),
        };
        let parsed = std::str::from_utf8(&bytes).ok().and_then(Self::parse);
        parsed.ok_or_else(|| OpenError::Damaged {
            path: root.join(FILE),
            position: 0,
            detail: "its content is invalid, or its checksum does not match".to_owned(),
        })
    }

    fn parse(text: &str) -> Option<Self> {
        let (lines, crc) = text.split_at(text.rfind("crc ")?);
        let body = lines
            .strip_prefix(HEADER)
            .filter(|_| crc == crc_line(lines))?;
        let mut directories = Self::default();
        for line in body.lines() {
            match *line.splitn(5, ' ').collect::<Vec<_>>() {
                ["first", id, number, revision] => {
                    let revision = format!("{number} {revision}").parse().ok()?;
                    directories.first = Some((id.parse().ok()?, revision));
                }
                ["further", id, number, revision, path] => {
                    directories.further.push(FurtherDirectory {
                        id: id.parse().ok()?,
                        revision: format!("{number} {revision}").parse().ok()?,
                        path: path.into(),
                    })
                }
                _ => return None,
            }
        }
        Some(directories)
    }

    pub(super) fn write(&self, store: &Store, root: &Path) -> Result<(), OpenError> {
        let mut lines = HEADER.to_owned();
        // Writing to a string cannot fail.
        if let Some((id, revision)) = self.first {
            let _ = writeln!(lines, "first {id} {revision}");
        }
        for FurtherDirectory { id, revision, path } in &self.further {
            let path = std::path::absolute(path).unwrap_or_default();
            let path = path.to_string_lossy().replace(char::is_control, "?");
            let _ = writeln!(lines, "further {id} {revision} {path}");
        }
        let text = lines.clone() + &crc_line(&lines);
        replace_file(&*store.context.disk, Path::new(FILE), text.as_bytes())
            .map_err(|error| io_error("writing", root.join(FILE), error))
    }
}
