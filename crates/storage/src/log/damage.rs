//! The damage of a partition, in memory and across restarts.
//!
//! If damage is found while the partition is served, it is recorded in a file in the partition's
//! directory. The file is text, like `FORMAT`: `damaged 1`, `file <name>`, `position <number>`,
//! `detail <one line>`, `crc <CRC-32 of the lines before, in hexadecimal>`. After a restart, a
//! partition with this file is checked, and repaired if needed, before it is served.

use std::{
    fmt, io,
    path::Path,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use parking_lot::Mutex;
use quipu_model::PartitionKey;

use super::PartitionLog;
use crate::{
    PartitionDamage,
    io::{Disk, is_disk_full, is_unreadable, read_file, replace_file},
    layout::crc_line,
};

pub(super) const DAMAGE_MARKER_FILE: &str = "damaged";
const HEADER: &str = "damaged 1";

/// The damage of a partition, if there is any. It is checked before every read and append.
#[derive(Default)]
pub(super) struct DamageLatch {
    is_set: AtomicBool,
    damage: Mutex<Option<Arc<PartitionDamage>>>,
    callback: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

impl fmt::Debug for DamageLatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("DamageLatch").field(&self.damage).finish()
    }
}

impl DamageLatch {
    pub(super) fn new(damage: Option<PartitionDamage>) -> Self {
        Self {
            is_set: damage.is_some().into(),
            damage: Mutex::new(damage.map(Arc::new)),
            callback: OnceLock::new(),
        }
    }

    pub(super) fn get(&self) -> Option<Arc<PartitionDamage>> {
        if !self.is_set.load(Ordering::Acquire) {
            return None;
        }
        self.damage.lock().clone()
    }

    /// Sets the damage unless there is one already. Returns the current damage, and whether it was
    /// set by this call.
    pub(super) fn set(&self, found: PartitionDamage) -> (Arc<PartitionDamage>, bool) {
        let mut damage = self.damage.lock();
        if let Some(first) = &*damage {
            return (Arc::clone(first), false);
        }
        let found = Arc::clone(damage.insert(Arc::new(found)));
        self.is_set.store(true, Ordering::Release);
        drop(damage);
        if let Some(callback) = self.callback.get() {
            callback();
        }
        (found, true)
    }

    /// Replaces the damage without calling the callback. `None` means that the partition is
    /// repaired.
    pub(super) fn replace(&self, found: Option<PartitionDamage>) {
        let mut damage = self.damage.lock();
        self.is_set.store(found.is_some(), Ordering::Release);
        *damage = found.map(Arc::new);
    }

    /// Sets the function that is called when damage is found. Only the first call has an effect.
    pub(super) fn on_set(&self, callback: Box<dyn Fn() + Send + Sync>) {
        let _ = self.callback.set(callback);
    }
}

impl PartitionLog {
    /// Records the damage in a file, if the partition is still damaged. A full disk is not an
    /// error, because a later read or scrub finds the damage again.
    pub(crate) fn write_damage_marker(&self) {
        // This lock excludes the completion of a repair and the removal of the partition.
        let _alone = self.context.checkpointing.lock();
        let dir = {
            let inner = self.inner.lock();
            if inner.stop_reason.is_some() {
                return;
            }
            inner.core.dir.clone()
        };
        let Some(damage) = self.damage() else { return };
        let path = dir.join(DAMAGE_MARKER_FILE);
        match replace_file(&*self.context.disk, &path, to_text(&damage).as_bytes()) {
            Ok(()) => {}
            Err(error) if is_disk_full(&error) => {
                tracing::warn!(path = %path.display(), %error, "no space for the corruption marker of a partition: free space on the disk");
            }
            Err(error) => drop(self.fail("write", path, error)),
        }
    }
}

fn to_text(damage: &PartitionDamage) -> String {
    let file = damage.path.file_name().unwrap_or_default();
    let detail: String = damage.detail.lines().collect::<Vec<_>>().join(" ");
    let lines = format!(
        "{HEADER}\nfile {}\nposition {}\ndetail {detail}\n",
        file.to_string_lossy(),
        damage.position,
    );
    let crc = crc_line(&lines);
    lines + &crc
}

/// Returns the damage that was recorded before a restart, if there is any. A corrupt marker file
/// also counts as damage.
///
/// # Errors
/// Returns an error if the file cannot be read.
pub(crate) fn read_damage_marker(
    disk: &dyn Disk,
    dir: &Path,
    key: PartitionKey,
) -> io::Result<Option<PartitionDamage>> {
    let path = dir.join(DAMAGE_MARKER_FILE);
    let bytes = match read_file(disk, &path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) if is_unreadable(&error) => Vec::new(),
        Err(error) => return Err(error),
    };
    let (file, position, detail) = parse(&bytes).unwrap_or_else(|| {
        let detail = "the corruption marker does not match its checksum".to_owned();
        (DAMAGE_MARKER_FILE.to_owned(), 0, detail)
    });
    Ok(Some(PartitionDamage {
        key,
        path: dir.join(file),
        position,
        detail,
    }))
}

fn parse(bytes: &[u8]) -> Option<(String, u64, String)> {
    let text = std::str::from_utf8(bytes).ok()?;
    let (lines, crc) = text.split_at_checked(text.rfind("crc ")?)?;
    if crc != crc_line(lines) {
        return None;
    }
    let mut lines = lines.lines();
    (lines.next()? == HEADER).then_some(())?;
    let file = lines.next()?.strip_prefix("file ")?;
    let position = lines.next()?.strip_prefix("position ")?.parse().ok()?;
    let detail = lines.next()?.strip_prefix("detail ")?;
    Some((file.to_owned(), position, detail.to_owned()))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use quipu_model::PartitionKey;

    use super::{DAMAGE_MARKER_FILE, read_damage_marker, to_text};
    use crate::{
        PartitionDamage,
        io::{Disk, FaultyDisk, replace_file},
    };

    #[test]
    fn damage_marker_survives_bit_flips() {
        let disk = FaultyDisk::new(1);
        let dir = Path::new("topics/t/0");
        disk.create_dir_all(dir).unwrap();
        let key = PartitionKey::default();
        assert!(read_damage_marker(&disk, dir, key).unwrap().is_none());
        let damage = PartitionDamage {
            key,
            path: dir.join("0-1.log"),
            position: 65_536,
            detail: "a block\ndoes not match".to_owned(),
        };
        let mark = dir.join(DAMAGE_MARKER_FILE);
        let text = to_text(&damage);
        replace_file(&disk, &mark, text.as_bytes()).unwrap();
        let read = read_damage_marker(&disk, dir, key).unwrap().unwrap();
        assert_eq!((&read.path, read.position), (&damage.path, 65_536));
        assert_eq!(read.detail, "a block does not match");
        for byte in 0..text.len() as u64 {
            disk.flip_bit(&mark, byte, (byte % 7) as u8);
            assert!(
                read_damage_marker(&disk, dir, key).unwrap().is_some(),
                "{byte}"
            );
            disk.flip_bit(&mark, byte, (byte % 7) as u8);
        }
    }
}
