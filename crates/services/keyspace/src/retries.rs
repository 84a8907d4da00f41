//! Slows the pops down while failed jobs exceed the limit.
//!
//! Sidekiq drops a failed job that it cannot store, and the job comes back larger by its error. So
//! the pops must fail before the retries do. But only a pop shows that the jobs succeed again.

use std::time::Duration;

use crate::{
    record::Entry,
    reply::Error,
    store::{Change, Kind},
};

/// The percentage above the limit from which no pause ends. The rest is for the running jobs.
pub(crate) const MAX_EXCESS: usize = 10;

pub(crate) fn without_namespace(key: &[u8]) -> &[u8] {
    key.rsplit(|it| *it == b':').next().unwrap_or_default()
}

/// Sidekiq stores a failed job on any connection, and with the same command as a new scheduled
/// job. Only the key tells them apart.
pub(crate) fn is_retry(entry: &Entry) -> bool {
    let Entry::Key(key, Change::Put(Kind::Sorted, ..)) = entry else {
        return false;
    };
    holds_failed_jobs(&key.name)
}

pub(crate) fn holds_failed_jobs(key: &[u8]) -> bool {
    matches!(without_namespace(key), b"retry" | b"dead")
}

#[derive(Debug, Default)]
pub(crate) struct Retries {
    last_excess: Option<Duration>,
}

impl Retries {
    pub(crate) fn count(&mut self, (used_bytes, limit): (usize, usize), now: Duration) {
        self.last_excess = (used_bytes > limit).then_some(now);
    }

    /// The pause after a failed job doubles with each percent above the limit.
    pub(crate) fn check_pop(
        &mut self,
        (used_bytes, limit): (usize, usize),
        now: Duration,
    ) -> Result<(), Error> {
        self.last_excess.take_if(|_| used_bytes <= limit);
        let Some(failed_at) = self.last_excess else {
            return Ok(());
        };
        let state = match (used_bytes - limit) * 100 / limit.max(1) {
            MAX_EXCESS.. => "have stopped".to_owned(),
            percent if now < failed_at + Duration::from_secs(1 << percent) => {
                format!("pause for {} s after each failure", 1 << percent)
            }
            _ => return Ok(()),
        };
        Err(Error(format!(
            "OOM the keyspace exceeds its limit and jobs fail, so pops {state}: raise \
             quipu.keyspace.max.bytes"
        )))
    }
}
