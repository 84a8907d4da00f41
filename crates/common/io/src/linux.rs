//! The system calls that only Linux has.

use std::{fs::File, io, num::NonZeroU64, ops::Range};

use rustix::{
    fs::{Advice, FallocateFlags, OFlags, fadvise, fallocate, fcntl_setfl, fstatfs, syncfs},
    io::{Errno, ReadWriteFlags, preadv2, retry_on_intr},
    system::uname,
};

use super::{
    kernel::Kernel,
    mmap::{Map, start_writeback, take_lease},
};

/// The first version in which `syncfs` reports that data could not be written.
const SYNCFS_REPORTS_ERRORS_SINCE: [u32; 2] = [5, 8];
/// The increment of the nice value of low-priority threads. Next to threads that are always busy,
/// such a thread still gets about a tenth of a core.
const NICE_INCREMENT: i32 = 10;
/// The types of ext4, XFS, Btrfs and tmpfs. Only there do `syncfs` and leases keep their promises
/// for certain. FUSE and a suspended ZFS pool can report a `syncfs` that they have not done. On an
/// overlay, a map refers to the file of a lower layer, so a lease would not notice it.
const KNOWN_FILE_SYSTEMS: [u32; 4] = [0xEF53, 0x5846_5342, 0x9123_683E, 0x0102_1994];

#[derive(Debug)]
pub(super) struct Linux;

impl Kernel for Linux {
    fn sync_file_system(&self, dir: &File) -> io::Result<()> {
        Ok(syncfs(dir)?)
    }

    fn can_sync_file_system(&self, dir: &File) -> bool {
        syncfs_reports_errors(&uname().release().to_string_lossy())
            && is_on_known_file_system(dir).unwrap_or(false)
    }

    fn allocate(&self, file: &File, len: u64) -> io::Result<()> {
        match retry_on_intr(|| fallocate(file, FallocateFlags::empty(), 0, len)) {
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => Err(io::ErrorKind::Unsupported.into()),
            result => Ok(result?),
        }
    }

    fn set_direct(&self, file: &File, is_direct: bool) -> io::Result<()> {
        let mut flags = OFlags::empty();
        flags.set(OFlags::DIRECT, is_direct);
        Ok(fcntl_setfl(file, flags)?)
    }

    fn populate(&self, map: &Map, start: usize, len: usize) -> io::Result<()> {
        match map.advise(memmap2::Advice::PopulateRead, start, len) {
            // Kernels before 5.14 do not know `MADV_POPULATE_READ`.
            Err(error) if Errno::from_io_error(&error) == Some(Errno::INVAL) => {
                Err(io::ErrorKind::Unsupported.into())
            }
            result => result,
        }
    }

    fn is_cached(&self, map: &Map, range: Range<usize>) -> bool {
        map.is_cached(range)
    }

    fn read_cached(&self, file: &File, position: u64, buffer: &mut [u8]) -> bool {
        let (len, buffers) = (buffer.len(), &mut [io::IoSliceMut::new(buffer)]);
        preadv2(file, buffers, position, ReadWriteFlags::NOWAIT) == Ok(len)
    }

    fn start_reading(&self, file: &File, range: Range<usize>) {
        let len = NonZeroU64::new(range.len() as u64);
        let _hint = fadvise(file, range.start as u64, len, Advice::WillNeed);
    }

    fn start_writeback(&self, file: &File, position: u64, len: u64) {
        start_writeback(file, position, len);
    }

    fn evict_from_cache(&self, file: &File, position: u64, len: u64) {
        let _hint = fadvise(file, position, NonZeroU64::new(len), Advice::DontNeed);
    }

    fn deallocate(&self, file: &File, range: Range<u64>) {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        if let Err(error) = fallocate(file, flags, range.start, range.end - range.start) {
            tracing::debug!(%error, "could not release the unused space at the end of a file");
        }
    }

    fn claim(&self, file: &File) -> io::Result<()> {
        match is_on_known_file_system(file)? {
            true => take_lease(file),
            false => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// On other systems, `nice` would affect the whole process.
    fn lower_thread_priority(&self) {
        let _hint = rustix::process::nice(NICE_INCREMENT);
    }
}

fn is_on_known_file_system(file: &File) -> io::Result<bool> {
    Ok(KNOWN_FILE_SYSTEMS.contains(&(fstatfs(file)?.f_type as u32)))
}

/// Returns whether `syncfs` can be trusted in a kernel release such as `6.1.0-18-amd64`. A release
/// that cannot be parsed is not trusted.
fn syncfs_reports_errors(release: &str) -> bool {
    let numbers = release.split(|character: char| !character.is_ascii_digit());
    let version = numbers.map_while(|number| number.parse::<u32>().ok());
    version.take(2).ge(SYNCFS_REPORTS_ERRORS_SINCE)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;
    use crate::file_system::FileSystem;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the test runs on no runtime")]
    fn a_file_system_that_only_reports_a_sync_is_not_trusted() {
        let root = File::open("/proc").unwrap();
        let device = root.metadata().unwrap().dev();
        let file_system = FileSystem::new(root, &Linux).unwrap();
        let error = file_system.sync().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::Unsupported);
        assert!(!file_system.has_synced(1) && !file_system.covers(device));
    }

    #[test]
    fn syncfs_is_trusted_from_linux_5_8() {
        for release in ["5.8", "5.8-rc1", "5.10.0-28-cloud-arm64", "6.1.0", "10.0.1"] {
            assert!(syncfs_reports_errors(release), "{release}");
        }
        for release in ["5.7.19", "4.18.0-513.el8.x86_64", "3.10.0", "5", "v6.1", ""] {
            assert!(!syncfs_reports_errors(release), "{release}");
        }
    }
}
