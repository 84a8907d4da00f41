//! The limits of one run.

use std::cell::Cell;
use std::fmt;
use std::rc::Rc;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

/// A step is one instruction of Lua, or work of a similar cost.
pub(crate) const MAX_STEPS: usize = 50_000_000;
/// One instruction can copy or compare megabytes, so the steps alone do not bound the time.
/// Only the time in which the thread runs counts, so that a pause of the node fails no script.
const RUN_TIMEOUT: Duration = Duration::from_secs(5);

/// The limit that has ended a script. The caller undoes the script's writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exceeded {
    Steps,
    Time,
    Memory,
}

impl fmt::Display for Exceeded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let limit = match self {
            Self::Steps => format!("{MAX_STEPS} steps"),
            Self::Time => format!("{} s", RUN_TIMEOUT.as_secs()),
            Self::Memory => "memory".to_owned(),
        };
        write!(
            f,
            "OOM the script exceeded its limit of {limit}, and its writes were undone. \
             Divide its work among several calls"
        )
    }
}

impl std::error::Error for Exceeded {}

impl From<Exceeded> for mlua::Error {
    fn from(limit: Exceeded) -> Self {
        Self::external(limit)
    }
}

/// The steps and the time that the scripts of one transaction share. The first run starts them.
#[derive(Debug)]
pub struct Allowance {
    pub(crate) budget: Option<Rc<Budget>>,
    pub(crate) memory: usize,
}

impl Allowance {
    /// `memory` bounds the Lua state of a run, the arguments of a call, and the result.
    pub fn new(memory: usize) -> Self {
        let budget = None;
        Self { budget, memory }
    }

    /// Returns what is left, and leaves a new allowance.
    #[must_use]
    pub fn take(&mut self) -> Self {
        std::mem::replace(self, Self::new(self.memory))
    }

    pub(crate) fn budget(&mut self) -> &Rc<Budget> {
        self.budget
            .get_or_insert_with(|| Rc::new(Budget::new(MAX_STEPS, RUN_TIMEOUT, self.memory)))
    }
}

/// Returns the time for which this thread has run.
fn thread_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

#[derive(Debug)]
pub(crate) struct Budget {
    steps: Cell<usize>,
    start: Instant,
    start_of_thread: Duration,
    timeout: Duration,
    pub(crate) memory: usize,
    exceeded: Cell<Option<Exceeded>>,
}

impl Budget {
    #[expect(
        clippy::disallowed_methods,
        reason = "a virtual clock stands still during a script"
    )]
    pub(crate) fn new(steps: usize, timeout: Duration, memory: usize) -> Self {
        Self {
            steps: Cell::new(steps),
            start: Instant::now(),
            start_of_thread: thread_time(),
            timeout,
            memory,
            exceeded: Cell::new(None),
        }
    }

    pub(crate) fn spend(&self, steps: usize) -> Result<(), Exceeded> {
        let left = self.steps.get().checked_sub(steps);
        self.steps
            .set(left.ok_or_else(|| self.end(Exceeded::Steps))?);
        Ok(())
    }

    /// Also reads the clock, which costs more than a step.
    pub(crate) fn spend_in_time(&self, steps: usize) -> Result<(), Exceeded> {
        // The time of the thread needs a system call.
        if self.start.elapsed() >= self.timeout
            && thread_time().saturating_sub(self.start_of_thread) >= self.timeout
        {
            return Err(self.end(Exceeded::Time));
        }
        self.spend(steps)
    }

    pub(crate) fn exceeded(&self) -> Option<Exceeded> {
        self.exceeded.get()
    }

    fn end(&self, limit: Exceeded) -> Exceeded {
        let first = self.exceeded.get().unwrap_or(limit);
        self.exceeded.set(Some(first));
        self.steps.set(0);
        first
    }
}
