//! Tracks which lines of the input are stored.

use std::collections::VecDeque;

use anyhow::{Error, Result, anyhow};
use futures::FutureExt;
use quipu_client::DeliveryFuture;

/// The maximum number of unacknowledged records. The producer's buffer limits their size.
const MAX_UNACKNOWLEDGED: usize = 1 << 18;

/// Counts acknowledgements in the order of the input. Each line is at most one record.
#[derive(Debug, Default)]
pub(super) struct Acknowledgements {
    /// The records without a result, each with the number of its line.
    pending: VecDeque<(u64, DeliveryFuture)>,
    /// The number of lines that were sent or skipped.
    lines: u64,
    acknowledged: u64,
    failure: Option<Failure>,
}

/// The first line that was not acknowledged.
#[derive(Debug)]
struct Failure {
    line: u64,
    cause: Error,
    /// The number of later lines that were acknowledged.
    acknowledged_after: u64,
}

impl Acknowledgements {
    pub(super) fn acknowledged(&self) -> u64 {
        self.acknowledged
    }

    pub(super) fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    pub(super) fn skip_line(&mut self) {
        self.lines += 1;
    }

    /// Adds the record of the next line. Waits for the oldest record if there are too many. Cancel
    /// safe.
    pub(super) async fn add(&mut self, delivery: DeliveryFuture) {
        self.lines += 1;
        self.pending.push_back((self.lines, delivery));
        if self.pending.len() >= MAX_UNACKNOWLEDGED
            && let Some((line, oldest)) = self.pending.front_mut()
        {
            let line = *line;
            let result = oldest.await;
            self.pending.pop_front();
            self.record_result(line, result.map(drop).map_err(Error::from));
            self.record_finished();
        }
    }

    /// Counts the oldest records whose results are known.
    pub(super) fn record_finished(&mut self) {
        while let Some((line, oldest)) = self.pending.front_mut()
            && let Some(result) = oldest.now_or_never()
        {
            let line = *line;
            self.pending.pop_front();
            self.record_result(line, result.map(drop).map_err(Error::from));
        }
    }

    fn record_result(&mut self, line: u64, result: Result<()>) {
        match (result, &mut self.failure) {
            (Ok(()), failure) => {
                self.acknowledged += 1;
                if let Some(failure) = failure {
                    failure.acknowledged_after += 1;
                }
            }
            (Err(cause), None) => self.fail(line, cause),
            (Err(_), Some(_)) => {}
        }
    }

    fn fail(&mut self, line: u64, cause: Error) {
        self.failure = Some(Failure {
            line,
            cause,
            acknowledged_after: 0,
        });
    }

    /// Returns the number of acknowledged records. `read` is the result of reading the input.
    ///
    /// # Errors
    /// Returns an error if a line was not acknowledged or the input was not read completely. The
    /// message contains the line from which to continue, and the cause.
    pub(super) fn finish(mut self, read: Result<()>) -> Result<u64> {
        let mut stopped = read.err();
        for (line, delivery) in std::mem::take(&mut self.pending) {
            let result = match delivery.now_or_never() {
                Some(result) => result.map(drop).map_err(Error::from),
                None => Err(stopped
                    .take()
                    .unwrap_or_else(|| anyhow!("the record was not acknowledged"))),
            };
            self.record_result(line, result);
        }
        if let (Some(cause), None) = (stopped, &self.failure) {
            self.fail(self.lines + 1, cause);
        }
        match self.failure {
            None => Ok(self.acknowledged),
            Some(failure) => Err(failure.into_error(self.acknowledged)),
        }
    }
}

impl Failure {
    fn into_error(self, acknowledged: u64) -> Error {
        let Self { line, cause, .. } = self;
        if acknowledged == 0 {
            return cause.context("no record was acknowledged");
        }
        let twice = match self.acknowledged_after {
            0 => String::new(),
            after => format!(" ({after} later lines are already stored and would be stored again)"),
        };
        anyhow!(
            "line {line}: {cause:#}; {acknowledged} record(s) acknowledged: to continue, send the input from line {line} on{twice}"
        )
    }
}
