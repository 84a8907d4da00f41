//! The files of a node. Their contents are never read: they are records and credentials.

use std::{fs, path::Path, time::UNIX_EPOCH};

use anyhow::{Context, Result};
use serde_json::{Value, json};

use super::section::time;

const MAX_FILES: usize = 100_000;

pub(super) fn describe(root: &Path) -> Result<Value> {
    let cannot_read = || format!("cannot read the directory {}", root.display());
    fs::read_dir(root).with_context(cannot_read)?;
    let space = rustix::fs::statvfs(root).with_context(cannot_read)?;
    let (mut files, mut open, mut seen) = (Vec::new(), vec![root.to_owned()], 0);
    while let Some(directory) = open.pop() {
        let relative = |path: &Path| {
            path.strip_prefix(root)
                .unwrap_or(path)
                .display()
                .to_string()
        };
        let entries = match fs::read_dir(&directory) {
            Ok(entries) => entries,
            Err(error) => {
                files.push(format!("{}: {error}", relative(&directory)));
                continue;
            }
        };
        for entry in entries.flatten().take(MAX_FILES - seen) {
            seen += 1;
            let name = relative(&entry.path());
            // Links are not followed. A running node can have deleted the file since.
            match entry.metadata() {
                Ok(found) if found.is_dir() => open.push(entry.path()),
                Ok(found) if found.is_symlink() => files.push(format!("{name}: a link")),
                Ok(found) => {
                    let age = found.modified().ok();
                    let age = age.and_then(|it| it.duration_since(UNIX_EPOCH).ok());
                    let changed = time(age.unwrap_or_default().as_millis() as i64);
                    let changed = changed.as_str().unwrap_or_default();
                    files.push(format!("{name}: {} bytes, {changed}", found.len()));
                }
                Err(error) => files.push(format!("{name}: {error}")),
            }
        }
    }
    files.sort();
    Ok(json!({
        "path": root.display().to_string(),
        "disk_bytes": space.f_blocks.saturating_mul(space.f_frsize),
        "disk_free_bytes": space.f_bavail.saturating_mul(space.f_frsize),
        "complete": seen < MAX_FILES,
        "files": files,
    }))
}
