//! A child process that cannot outlive its parent. Tests and benchmarks start each broker as one.

use std::{
    io,
    ops::{Deref, DerefMut},
    os::unix::process::CommandExt,
    process::{Child, Command, Stdio},
};

/// Dropping it kills the process and its children, and waits for its end.
#[derive(Debug)]
pub struct GuardedChild {
    child: Child,
    _guard: Guard,
}

impl GuardedChild {
    /// Starts a command without input.
    ///
    /// # Errors
    /// Returns an error if the process or its guard cannot be started.
    pub fn spawn(command: &mut Command) -> io::Result<Self> {
        let guard = Guard::spawn()?;
        let command = command.process_group(guard.0.id().cast_signed());
        Ok(Self {
            child: command.stdin(Stdio::null()).spawn()?,
            _guard: guard,
        })
    }
}

impl Deref for GuardedChild {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.child
    }
}

impl DerefMut for GuardedChild {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.child
    }
}

impl Drop for GuardedChild {
    fn drop(&mut self) {
        // These fail only if the process is gone.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A shell that leads a new process group, and kills that group when its input closes. The system
/// closes the input also if the test is killed, or never drops its cluster.
#[derive(Debug)]
struct Guard(Child);

impl Guard {
    fn spawn() -> io::Result<Self> {
        let shell = Command::new("/bin/sh")
            .args(["-c", "read line; kill -s KILL 0"])
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        let failed = |error| io::Error::other(format!("/bin/sh did not start: {error}"));
        shell.map(Self).map_err(failed)
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        // This closes the input first.
        let _ = self.0.wait();
    }
}
