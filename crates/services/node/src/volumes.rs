//! The space on the disks of a node. A volume that hangs can block the question for it.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use rustix::fs::{stat, statvfs};
use tokio::{task::spawn_blocking, time::timeout};

/// After this time, a caller goes on with the last answer of the volume.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// Several directories can be on one device.
    pub device: i128,
    pub size_bytes: u64,
    pub used_bytes: u64,
    /// What an unprivileged process can still write.
    pub free_bytes: u64,
}

/// Returns the space on the volume of a directory. It may block.
pub type MeasureSpace = fn(&Path) -> Option<Space>;

impl Space {
    /// Asks the file system. Blocks.
    pub fn of(dir: &Path) -> Option<Self> {
        let disk = statvfs(dir).ok()?;
        let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
        Some(Self {
            device: stat(dir).ok()?.st_dev.into(),
            size_bytes: bytes(disk.f_blocks),
            used_bytes: bytes(disk.f_blocks.saturating_sub(disk.f_bfree)),
            free_bytes: bytes(disk.f_bavail),
        })
    }

    /// Returns the same figures on each machine, so that no test depends on what else is stored.
    pub fn for_tests(dir: &Path) -> Option<Self> {
        Some(Self {
            size_bytes: 100 << 30,
            used_bytes: 10 << 30,
            free_bytes: 90 << 30,
            ..Self::of(dir)?
        })
    }
}

#[derive(Debug)]
struct Volume {
    dir: PathBuf,
    space: Mutex<Space>,
    /// Held by the one thread that may wait for this volume.
    asking: Arc<tokio::sync::Mutex<()>>,
}

/// The last known space of some directories.
#[derive(Debug)]
pub struct Volumes {
    volumes: Vec<Arc<Volume>>,
    measure: MeasureSpace,
}

impl Volumes {
    /// Blocks, so a node calls it before it serves. A directory that reports no space is left out.
    pub fn new<'a>(
        directories: impl IntoIterator<Item = &'a PathBuf>,
        measure: MeasureSpace,
    ) -> Self {
        let volumes = directories.into_iter().filter_map(|dir| {
            Some(Arc::new(Volume {
                space: Mutex::new(measure(dir)?),
                dir: dir.clone(),
                asking: Arc::default(),
            }))
        });
        let volumes = volumes.collect();
        Self { volumes, measure }
    }

    pub fn spaces(&self) -> impl Iterator<Item = (&PathBuf, Space)> {
        self.volumes.iter().map(|it| (&it.dir, *it.space.lock()))
    }

    pub async fn refresh(&self) {
        for volume in &self.volumes {
            let Ok(asking) = Arc::clone(&volume.asking).try_lock_owned() else {
                continue;
            };
            let (volume, measure) = (Arc::clone(volume), self.measure);
            let measuring = spawn_blocking(move || {
                let _asking = asking;
                if let Some(space) = measure(&volume.dir) {
                    *volume.space.lock() = space;
                }
            });
            drop(timeout(ANSWER_TIMEOUT, measuring).await);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_hanging_volume_keeps_its_last_space_and_holds_up_no_other() {
        static HANG: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
        let hang = HANG.lock().await;
        let mut volumes = Volumes::new(&[PathBuf::from("."), PathBuf::from("..")], Space::of);
        volumes.measure = |dir| {
            let _hanging = (dir == Path::new(".")).then(|| HANG.blocking_lock());
            Space::of(dir).map(|it| Space {
                size_bytes: 7,
                ..it
            })
        };
        let size = |index| volumes.spaces().nth(index).unwrap().1.size_bytes;
        let before = size(0);
        while size(1) != 7 {
            volumes.refresh().await;
        }
        assert_eq!(size(0), before);
        drop(hang);
    }
}
