//! Exponential backoff with jitter.

use std::time::Duration;

use quipu_model::Backoff;

use crate::duration::bounded;

/// Returns the delay before retry number `attempt`, which starts at 1.
///
/// The delay doubles from `initial` up to `max`. The function returns a random value between half
/// of this delay and all of it, so that clients that failed together do not retry together.
pub(crate) fn backoff(attempt: u32, initial: Duration, max: Duration) -> Duration {
    let full = Backoff::new(initial, bounded(max)).after(attempt);
    full.mul_f64(rand::random_range(0.5..=1.0))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::backoff;

    #[test]
    fn backoff_doubles_up_to_max_with_jitter() {
        let (initial, max) = (Duration::from_millis(10), Duration::from_secs(1));
        for (attempt, full) in [(1, 10), (2, 20), (5, 160), (8, 1000), (u32::MAX, 1000)] {
            let wait = backoff(attempt, initial, max);
            let full = Duration::from_millis(full);
            assert!(
                wait >= full / 2 && wait <= full,
                "attempt {attempt}: {wait:?}"
            );
        }
        assert!(backoff(1, Duration::MAX, Duration::MAX) < Duration::MAX);
    }
}
