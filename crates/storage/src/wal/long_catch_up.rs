//! Notices a catch-up that may lack bandwidth.
//!
//! A catch-up yields to producers, so their flushes stay quick while their second writes take the
//! bandwidth that it needs. Only its duration shows that.

use std::{ops::Range, time::Duration};

/// A catch-up that ends within this time is not worth the further syncs of references.
const LONG: Duration = Duration::from_secs(30);
/// A catch-up has ended after this time without work.
const MAX_PAUSE: Duration = Duration::from_secs(10);

/// The times of the first and the last work of the current catch-up.
#[derive(Debug, Default)]
pub(super) struct LongCatchUp(Option<Range<Duration>>);

impl LongCatchUp {
    /// Counts a flush, and whether the disk has worked for a catch-up since the last one.
    pub(super) fn record(&mut self, now: Duration, has_worked: bool) {
        self.0.take_if(|it| now > it.end + MAX_PAUSE);
        if has_worked {
            self.0.get_or_insert(now..now).end = now;
        }
    }

    pub(super) fn is_running(&self) -> bool {
        self.0.as_ref().is_some_and(|it| it.end >= it.start + LONG)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_catch_up_is_long_from_half_a_minute_on_and_until_it_ends() {
        let mut catch_up = LongCatchUp::default();
        let running = (0..200).filter(|second| {
            let has_worked = (0..20).contains(second) || (50..=100).contains(second);
            catch_up.record(Duration::from_secs(*second), has_worked);
            catch_up.is_running()
        });
        assert!(running.eq(80..=110));
    }
}
