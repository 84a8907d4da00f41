//! Slows down the guessing of passwords.
//!
//! After 10 failures for a user from one address, the node checks one attempt a second, until a
//! minute passes without a failure. No account is locked, because anyone could then lock out the
//! administrator.

use std::{collections::HashMap, net::IpAddr, time::Duration};

use parking_lot::Mutex;
use quipu_model::acl::Principal;
use quipu_model::client_network;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep},
};

const FREE_FAILURES: u32 = 10;
const ATTEMPT_INTERVAL: Duration = Duration::from_secs(1);
const EXPIRY: Duration = Duration::from_secs(60);
const MAX_ENTRIES: usize = 16_384;
/// The maximum number of waiting attempts. The limit is needed because the node cannot close their
/// connections to make room for new ones.
const MAX_WAITING: usize = 32;
const WAIT_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct RecentFailures {
    /// The number of failures and the time of the last one, by user and network.
    entries: Mutex<HashMap<(Principal, IpAddr), (u32, Instant)>>,
    waiting: Semaphore,
}

impl Default for RecentFailures {
    fn default() -> Self {
        Self {
            entries: Mutex::default(),
            waiting: Semaphore::new(MAX_WAITING),
        }
    }
}

impl RecentFailures {
    /// Waits until an attempt may be checked. Returns `false` if too many attempts are already
    /// waiting, or if this attempt gets no turn within `WAIT_TIMEOUT`.
    pub(super) async fn wait_for_turn(&self, user: &Principal, address: IpAddr) -> bool {
        let (permit, started) = (self.waiting.try_acquire(), Instant::now());
        while self.is_throttled(user, address) {
            if permit.is_err() || started.elapsed() >= WAIT_TIMEOUT {
                return false;
            }
            // Random pauses give each waiting attempt the same chance.
            sleep(ATTEMPT_INTERVAL.mul_f64(rand::random_range(0.05..0.2))).await;
        }
        true
    }

    /// Returns whether an attempt must not be checked now.
    pub(super) fn is_throttled(&self, user: &Principal, address: IpAddr) -> bool {
        let known = self
            .entries
            .lock()
            .get(&(user.clone(), client_network(address)))
            .copied();
        known.is_some_and(|(count, last)| {
            count >= FREE_FAILURES && last.elapsed() < ATTEMPT_INTERVAL
        })
    }

    pub(super) fn record(&self, user: &Principal, address: IpAddr) {
        let (mut entries, now) = (self.entries.lock(), Instant::now());
        if entries.len() >= MAX_ENTRIES {
            // Keep the half of the entries with the most failures. Otherwise, an attacker could
            // remove a throttled entry by filling the table with invented user names.
            let mut kept: Vec<_> = entries
                .drain()
                .filter(|(_, (_, last))| now - *last < EXPIRY)
                .collect();
            kept.sort_unstable_by_key(|(_, failures)| *failures);
            entries.extend(kept.into_iter().rev().take(MAX_ENTRIES / 2));
        }
        let (count, last) = entries
            .entry((user.clone(), client_network(address)))
            .or_insert((0, now));
        *count = if now - *last < EXPIRY {
            count.saturating_add(1)
        } else {
            1
        };
        *last = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn guesser_gets_one_attempt_a_second_and_locks_out_no_other_address() {
        let (failures, admin) = (RecentFailures::default(), Principal::admin());
        let (guesser, other) = (IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2]));
        for _ in 0..FREE_FAILURES {
            assert!(!failures.is_throttled(&admin, guesser));
            failures.record(&admin, guesser);
        }
        for name in 0..2 * MAX_ENTRIES {
            failures.record(&Principal::user(&name.to_string()).unwrap(), guesser);
        }
        assert!(failures.entries.lock().len() <= MAX_ENTRIES);
        assert!(failures.is_throttled(&admin, guesser));
        assert!(!failures.is_throttled(&admin, other));

        for (pause, stays_throttled) in [(ATTEMPT_INTERVAL, true), (EXPIRY, false)] {
            tokio::time::advance(pause).await;
            assert!(!failures.is_throttled(&admin, guesser));
            failures.record(&admin, guesser);
            assert_eq!(failures.is_throttled(&admin, guesser), stays_throttled);
        }
    }
}
