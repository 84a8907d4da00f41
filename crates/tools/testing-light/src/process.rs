//! The process of a node, which cannot outlive that of the test.

use std::{
    collections::VecDeque,
    io::{self, BufRead, BufReader},
    process::{ChildStderr, Command, ExitStatus, Stdio},
    thread::{self, JoinHandle},
};

use crate::{
    error::{Error, Result},
    guarded::GuardedChild,
};

/// The most lines of a log that an error quotes.
const MAX_QUOTED_LINES: usize = 10;

/// Dropping it kills the process, and waits for its end.
#[derive(Debug)]
pub(crate) struct Process {
    node: u64,
    /// `None` only while the process ends.
    child: Option<GuardedChild>,
    /// Returns the last lines of the log.
    log: Option<JoinHandle<String>>,
}

impl Process {
    pub(crate) fn spawn(node: u64, mut command: Command) -> io::Result<Self> {
        let mut child = GuardedChild::spawn(command.stdout(Stdio::null()).stderr(Stdio::piped()))?;
        let relay = |log| thread::spawn(move || relay_log(node, log));
        Ok(Self {
            node,
            log: child.stderr.take().map(relay),
            child: Some(child),
        })
    }

    pub(crate) fn has_ended(&mut self) -> bool {
        !matches!(self.status(), Ok(None))
    }

    /// Blocks. Returns an error if the process had ended by itself.
    pub(crate) fn kill(mut self) -> Result<()> {
        let status = self.status().map_err(Error::new)?;
        let (node, log) = (self.node, self.end());
        match status {
            None => Ok(()),
            Some(status) => Err(Error::new(format_args!(
                "the process of node {node} has ended ({status}){log}"
            ))),
        }
    }

    fn status(&mut self) -> io::Result<Option<ExitStatus>> {
        self.child.as_mut().map_or(Ok(None), |it| it.try_wait())
    }

    fn end(&mut self) -> String {
        // The binary can be a script, whose children keep the log open.
        self.child = None;
        let log = self.log.take().and_then(|log| log.join().ok());
        log.unwrap_or_default()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.end();
    }
}

/// The test harness captures `eprintln!`, but not the output of a child.
fn relay_log(node: u64, log: ChildStderr) -> String {
    let mut last = VecDeque::new();
    for line in BufReader::new(log).split(b'\n').map_while(io::Result::ok) {
        let line = String::from_utf8_lossy(&line);
        eprintln!("node {node}: {line}");
        if last.len() == MAX_QUOTED_LINES {
            last.pop_front();
        }
        last.push_back(format!("\n{line}"));
    }
    last.into_iter().collect()
}
