//! Output for the commands that finish the records which they print.
//!
//! A write into a pipe proves nothing, because the reader may never read. An empty pipe proves
//! little more if it held several records: `head -1` reads all that is there, and uses one line.
//! So the last record of each step goes into an empty pipe by itself. A reader that takes it has
//! come back for more after all the others.

use std::{
    io::{self, Stdout, Write, stdout},
    time::Duration,
};

use quipu_model::batch::Record;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    fs::{FileType, fstat},
    io::Errno,
};

use super::BUFFER_BYTES;
use crate::{format::Printer, signals::Stop};

/// A step has one record, and one more for each time that the reader has taken this many. Steps of
/// one record would slow a fast reader. One that ends within a step gets that step again.
const RECORDS_PER_STEP_GROWTH: usize = 1000;
/// No event says that a pipe has become empty, so it is checked at growing intervals.
const MIN_CHECK_INTERVAL: Duration = Duration::from_micros(20);
const MAX_CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// How long a reader has after a signal to take what is in the pipe, which would else come twice.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// A record and its place.
pub(crate) struct Line<'a> {
    pub(crate) topic: &'a str,
    pub(crate) partition: u32,
    pub(crate) record: &'a Record,
}

/// Standard output that tells which records its reader has taken.
pub(crate) struct Handover {
    printer: Printer,
    buffer: Vec<u8>,
    out: Stdout,
    is_pipe: bool,
    taken: usize,
    stop: Stop,
}

impl Handover {
    pub(crate) fn new(printer: Printer, stop: Stop) -> io::Result<Self> {
        let out = stdout();
        Ok(Self {
            printer,
            buffer: Vec::new(),
            is_pipe: FileType::from_raw_mode(fstat(&out)?.st_mode) == FileType::Fifo,
            out,
            taken: 0,
            stop,
        })
    }

    /// Returns the most records that the next step passes on.
    pub(crate) fn step_size(&self) -> usize {
        match self.is_pipe {
            true => 1 + self.taken / RECORDS_PER_STEP_GROWTH,
            false => usize::MAX,
        }
    }

    /// Prints the first of these records as one step, and blocks until the reader has taken them.
    /// Returns their number, or 0 if a signal has ended the wait.
    ///
    /// # Errors
    /// Returns `BrokenPipe` if the reader has ended first.
    pub(crate) fn pass<'a>(
        &mut self,
        lines: impl IntoIterator<Item = Line<'a>>,
    ) -> io::Result<usize> {
        // The pipe can still hold a heading.
        if !self.await_reader()? {
            return Ok(0);
        }
        let (mut count, mut last_start) = (0, 0);
        self.buffer.clear();
        for line in lines.into_iter().take(self.step_size()) {
            (count, last_start) = (count + 1, self.buffer.len());
            self.printer
                .write(&mut self.buffer, line.topic, line.partition, line.record)?;
            if self.buffer.len() >= BUFFER_BYTES {
                break;
            }
        }
        let (others, last) = self.buffer.split_at(last_start);
        for part in [others, last].into_iter().filter(|it| !it.is_empty()) {
            self.out.write_all(part)?;
            self.out.flush()?;
            if !self.await_reader()? {
                return Ok(0);
            }
        }
        self.taken += count;
        Ok(count)
    }

    /// Waits until the pipe is empty. Returns `false` if a signal has ended the wait.
    fn await_reader(&self) -> io::Result<bool> {
        let (mut waited, mut waited_since_stop) = (Duration::ZERO, Duration::ZERO);
        while self.is_pipe && !is_empty(&self.out)? {
            if waited_since_stop >= STOP_TIMEOUT {
                return Ok(false);
            }
            let interval = (waited / 4).clamp(MIN_CHECK_INTERVAL, MAX_CHECK_INTERVAL);
            // A reader can take the rest just before it ends.
            if is_closed_within(&self.out, interval)? && !is_empty(&self.out)? {
                return Err(io::ErrorKind::BrokenPipe.into());
            }
            waited += interval;
            if self.stop.is_requested() {
                waited_since_stop += interval;
            }
        }
        Ok(true)
    }
}

#[cfg(target_os = "linux")]
fn is_empty(pipe: &Stdout) -> io::Result<bool> {
    Ok(rustix::io::ioctl_fionread(pipe)? == 0)
}

/// macOS gives the unread bytes as the size of the pipe, and forgets them when the reader ends.
#[cfg(not(target_os = "linux"))]
fn is_empty(pipe: &Stdout) -> io::Result<bool> {
    Ok(fstat(pipe)?.st_size == 0 && !is_closed_within(pipe, Duration::ZERO)?)
}

fn is_closed_within(pipe: &Stdout, time: Duration) -> io::Result<bool> {
    let time = Timespec::try_from(time).map_err(io::Error::other)?;
    let mut watched = [PollFd::new(pipe, PollFlags::ERR | PollFlags::HUP)];
    match poll(&mut watched, Some(&time)) {
        Err(Errno::INTR) => Ok(false),
        events => Ok(events? > 0),
    }
}
