//! File descriptors reserved for the storage. A process that has reached its limit of open files
//! must still be able to write a checkpoint.

use std::{fs::File, io, sync::Arc};

use parking_lot::Mutex;
use rustix::{
    io::Errno,
    process::{Resource, getrlimit},
};

/// The number of reserved descriptors. It exceeds the number of files that the threads of the
/// storage open briefly at the same time.
const RESERVED_FD_COUNT: usize = 32;

#[derive(Debug)]
pub(super) struct ReservedFds {
    /// An open file. Its duplicates occupy the reserved descriptors.
    template: File,
    reserved: Mutex<Vec<File>>,
}

/// A short-lived handle that may use a reserved descriptor.
#[derive(Debug)]
pub(super) struct ShortLived<T> {
    // The order matters: the descriptor is free only after this field was dropped.
    pub(super) opened: T,
    pub(super) refill: Refill,
}

/// Reserves descriptors again when it is dropped.
#[derive(Debug)]
pub(super) struct Refill(Arc<ReservedFds>);

impl Drop for Refill {
    fn drop(&mut self) {
        self.0.refill();
    }
}

impl ReservedFds {
    pub(super) fn new(template: File) -> Arc<Self> {
        let reserved = Self {
            template,
            reserved: Mutex::default(),
        };
        reserved.refill();
        Arc::new(reserved)
    }

    /// Opens a file that stays open.
    ///
    /// # Errors
    /// Returns `StorageFull` if the process has reached its limit of open files.
    pub(super) fn open<T>(&self, open: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        open().map_err(|error| match is_limit(&error) {
            true => limit_reached(),
            false => error,
        })
    }

    /// Opens a file that is closed soon. Uses a reserved descriptor if no other is free.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::open`].
    pub(super) fn open_briefly<T>(
        self: &Arc<Self>,
        open: impl Fn() -> io::Result<T>,
    ) -> io::Result<ShortLived<T>> {
        let refill = Refill(Arc::clone(self));
        loop {
            match open() {
                Err(error) if is_limit(&error) => {
                    // Another thread may take the freed descriptor first. The next iteration then
                    // frees another one.
                    let spare = self.reserved.lock().pop();
                    drop(spare.ok_or_else(limit_reached)?);
                }
                Err(error) => return Err(error),
                Ok(opened) => return Ok(ShortLived { opened, refill }),
            }
        }
    }

    fn refill(&self) {
        let mut reserved = self.reserved.lock();
        while reserved.len() < RESERVED_FD_COUNT
            && let Ok(spare) = self.template.try_clone()
        {
            reserved.push(spare);
        }
    }
}

fn is_limit(error: &io::Error) -> bool {
    let limits = [Errno::MFILE, Errno::NFILE].map(Errno::raw_os_error);
    error
        .raw_os_error()
        .is_some_and(|code| limits.contains(&code))
}

/// Returns the error for a reached limit of open files. Like a full disk, the condition is
/// temporary: descriptors become free when connections close or retention deletes files.
fn limit_reached() -> io::Error {
    let limit = getrlimit(Resource::Nofile).current;
    let limit = limit.map_or_else(|| "the maximum of the system".to_owned(), |n| n.to_string());
    let detail = format!(
        "the process has reached its limit of open files ({limit}): raise the limit (ulimit -n, or LimitNOFILE of a systemd unit)"
    );
    io::Error::new(io::ErrorKind::StorageFull, detail)
}

#[cfg(test)]
#[allow(
    clippy::disallowed_methods,
    reason = "the test needs a process that has reached its limit of open files"
)]
mod tests {
    use std::{env, process::Command};

    use rustix::process::{Rlimit, setrlimit};

    use super::*;

    const TEST: &str = "reserved_fds::tests::briefly_opened_file_returns_its_reserved_descriptor";
    const IN_CHILD: &str = "QUIPU_TEST_OPEN_FILES";

    /// The limit of open files applies to the whole process, so the test runs in its own process.
    #[test]
    fn briefly_opened_file_returns_its_reserved_descriptor() {
        if env::var_os(IN_CHILD).is_none() {
            let mut child = Command::new(env::current_exe().unwrap());
            let output = child.args(["--exact", TEST]).env(IN_CHILD, "1").output();
            let output = output.unwrap();
            let stdout = String::from_utf8_lossy(&output.stdout);
            assert!(output.status.success(), "{stdout}");
            assert!(stdout.contains("1 passed"), "{stdout}");
            return;
        }
        let limit = Rlimit {
            current: Some(100),
            ..getrlimit(Resource::Nofile)
        };
        setrlimit(Resource::Nofile, limit).unwrap();
        let open = || File::open("/dev/null");
        let files = ReservedFds::new(open().unwrap());
        // Simulate connections that use up all free descriptors.
        let mut others: Vec<File> = std::iter::from_fn(|| open().ok()).collect();
        for _ in 0..2 * RESERVED_FD_COUNT {
            let file = files.open_briefly(open).unwrap();
            others.extend(open());
            drop(file);
            others.extend(open());
        }
        assert_eq!(files.reserved.lock().len(), RESERVED_FD_COUNT);
    }
}
