//! The circuit breaker, which pauses a worker while its handler fails for most records.
//!
//! It reads no clock. Callers pass the time.

use std::time::Duration;

use tokio::time::Instant;

use crate::duration::bounded;

/// The settings of the circuit breaker, which pauses a worker while most records fail, for example
/// because a service that the handler needs is unavailable.
///
/// Without a breaker, an outage uses up the attempts of every record and moves it to the
/// dead-letter topic. With one, the worker stops after some failures and then tries a few records
/// at a time until one succeeds.
///
/// Only the first attempt of each record counts. Records that failed before and fail again neither
/// open the breaker nor extend a pause. The worker tries them during an outage only if the queue
/// delivers no new record, for example because a failed record holds back each key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CircuitBreakerConfig {
    /// The breaker opens when the failures outnumber the successes by this value, at least 1. Only
    /// transient failures count. Default: 20.
    ///
    /// A higher value tolerates more single failures, but more records need a retry after an
    /// outage.
    pub failure_threshold: u32,
    /// The pause before the worker tries a record again. Default: 1 s.
    ///
    /// After a pause, the worker tries one record. If it fails, the worker pauses for twice as
    /// long, and then tries twice as many records.
    pub pause: Duration,
    /// The maximum pause. Default: 1 min.
    pub max_pause: Duration,
}

impl Default for CircuitBreakerConfig {
    fn default() -> Self {
        Self {
            failure_threshold: 20,
            pause: Duration::from_secs(1),
            max_pause: Duration::from_secs(60),
        }
    }
}

/// Which records may be started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Permit {
    All,
    /// One record, to test whether the handler works again. It should be one that has not failed
    /// yet.
    Probe,
    /// Another record of this round of probes. It must be one that has not failed yet.
    ProbeFurther,
    /// No record before this time.
    After(Instant),
    /// No record until the running probes have ended.
    Probing,
}

/// An attempt to process a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Attempt {
    /// Whether this is the first attempt for the record.
    is_first: bool,
    /// The round of probes to which the attempt belongs.
    round: Option<u32>,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Closed {
        /// How many more records failed than succeeded.
        failures: u32,
    },
    Open {
        until: Instant,
        next: Round,
    },
    Probing {
        round: Round,
        /// The number of probes that may still start.
        probes_left: u32,
        probes_running: u32,
        /// Whether the first attempt of a record failed in this round.
        has_new_failure: bool,
    },
}

/// A pause and the probes after it.
#[derive(Clone, Copy, Debug)]
struct Round {
    number: u32,
    pause: Duration,
    probes: u32,
}

#[derive(Debug)]
pub(super) struct Breaker {
    config: Option<CircuitBreakerConfig>,
    max_probes: u32,
    rounds: u32,
    state: State,
}

impl Breaker {
    /// Creates a closed breaker. Without a configuration, it never opens.
    pub(super) fn new(config: Option<CircuitBreakerConfig>, concurrency: usize) -> Self {
        Self {
            config,
            max_probes: u32::try_from(concurrency).unwrap_or(u32::MAX),
            rounds: 0,
            state: State::Closed { failures: 0 },
        }
    }

    pub(super) fn permit(&self, now: Instant) -> Permit {
        match self.state {
            State::Closed { .. } => Permit::All,
            State::Open { until, .. } if now < until => Permit::After(until),
            State::Open { .. } => Permit::Probe,
            State::Probing { probes_left: 0, .. } => Permit::Probing,
            State::Probing { .. } => Permit::ProbeFurther,
        }
    }

    /// Starts an attempt that [`Breaker::permit`] allowed.
    pub(super) fn begin_attempt(&mut self, is_first: bool) -> Attempt {
        let (round, probes_left, probes_running, has_new_failure) = match self.state {
            State::Closed { .. } => {
                return Attempt {
                    is_first,
                    round: None,
                };
            }
            State::Open { next, .. } => (next, next.probes, 0, false),
            State::Probing {
                round,
                probes_left,
                probes_running,
                has_new_failure,
            } => (round, probes_left, probes_running, has_new_failure),
        };
        self.state = State::Probing {
            round,
            // A failed retry says little about the handler and uses up an attempt of the record.
            // Start only one.
            probes_left: if is_first {
                probes_left.saturating_sub(1)
            } else {
                0
            },
            probes_running: probes_running + 1,
            has_new_failure,
        };
        Attempt {
            is_first,
            round: Some(round.number),
        }
    }

    /// Ends the round of probes early because there are no more suitable records. Returns `false`
    /// if a probe is still running.
    pub(super) fn end_round(&mut self, now: Instant) -> bool {
        let State::Probing {
            round,
            probes_running: 0,
            has_new_failure,
            ..
        } = self.state
        else {
            return false;
        };
        self.open_again(round, has_new_failure, now);
        true
    }

    /// Counts the result of an attempt. While the breaker is not closed, only the current probes
    /// count.
    pub(super) fn record_outcome(&mut self, attempt: Attempt, failed: bool, now: Instant) {
        let Some(config) = self.config else {
            return;
        };
        match self.state {
            State::Closed { failures } if !failed => {
                let failures = failures.saturating_sub(1);
                self.state = State::Closed { failures };
            }
            State::Closed { failures } if attempt.is_first => {
                let failures = failures + 1;
                match failures < config.failure_threshold {
                    true => self.state = State::Closed { failures },
                    false => self.open(config.pause, 1, now),
                }
            }
            State::Probing { round, .. } if attempt.round == Some(round.number) && !failed => {
                tracing::info!("a record was processed successfully: the worker resumes");
                self.state = State::Closed { failures: 0 };
            }
            State::Probing {
                round,
                probes_left,
                probes_running,
                has_new_failure,
            } if attempt.round == Some(round.number) => {
                let has_new_failure = has_new_failure || attempt.is_first;
                // The round continues while probes are running or have yet to start.
                if probes_running > 1 || probes_left > 0 {
                    self.state = State::Probing {
                        round,
                        probes_left,
                        probes_running: probes_running - 1,
                        has_new_failure,
                    };
                } else {
                    self.open_again(round, has_new_failure, now);
                }
            }
            _ => {}
        }
    }

    /// Starts the next pause after all probes of a round failed. The pause grows only if a record
    /// failed for the first time, because a failed retry says little about the handler.
    fn open_again(&mut self, round: Round, has_new_failure: bool, now: Instant) {
        let longest = self.config.unwrap_or_default().max_pause;
        let (pause, probes) = match has_new_failure {
            true => (
                round.pause.saturating_mul(2),
                round.probes.saturating_mul(2),
            ),
            false => (round.pause, round.probes),
        };
        self.open(pause.min(longest), probes.min(self.max_probes), now);
    }

    fn open(&mut self, pause: Duration, probes: u32, now: Instant) {
        tracing::warn!(?pause, "too many records failed: the worker pauses");
        self.rounds = self.rounds.wrapping_add(1);
        self.state = State::Open {
            until: now + bounded(pause),
            next: Round {
                number: self.rounds,
                pause,
                probes,
            },
        };
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::Instant;

    use super::{Attempt, Breaker, CircuitBreakerConfig, Permit};

    const SECOND: Duration = Duration::from_secs(1);
    /// A first attempt, and an attempt after a failure.
    const FIRST: Attempt = Attempt {
        is_first: true,
        round: None,
    };
    const RETRY: Attempt = Attempt {
        is_first: false,
        round: None,
    };

    fn breaker() -> Breaker {
        let config = CircuitBreakerConfig {
            failure_threshold: 3,
            pause: SECOND,
            max_pause: 3 * SECOND,
        };
        Breaker::new(Some(config), 5)
    }

    fn open(now: Instant) -> Breaker {
        let mut breaker = breaker();
        for _ in 0..3 {
            breaker.record_outcome(FIRST, true, now);
        }
        assert_eq!(breaker.permit(now), Permit::After(now + SECOND));
        breaker
    }

    /// Starts all permitted probes, as first attempts or as retries.
    fn probe(breaker: &mut Breaker, is_first: bool, now: Instant) -> Vec<Attempt> {
        let mut attempts = Vec::new();
        while matches!(breaker.permit(now), Permit::Probe | Permit::ProbeFurther) {
            attempts.push(breaker.begin_attempt(is_first));
        }
        assert_eq!(breaker.permit(now), Permit::Probing);
        attempts
    }

    #[test]
    fn breaker_opens_only_when_most_records_fail() {
        let (mut breaker, now) = (breaker(), Instant::now());
        for failed in [true, true, false, true, false, true, false, false].repeat(20) {
            breaker.record_outcome(FIRST, failed, now);
            assert_eq!(breaker.permit(now), Permit::All);
        }
        for failed in [true, false, true, true, false, true, true] {
            assert_eq!(breaker.permit(now), Permit::All);
            breaker.record_outcome(FIRST, failed, now);
        }
        assert_eq!(breaker.permit(now), Permit::After(now + SECOND));
        assert_eq!(breaker.permit(now + SECOND), Permit::Probe);
    }

    #[test]
    fn failing_retries_do_not_open_breaker() {
        let (mut breaker, now) = (breaker(), Instant::now());
        for _ in 0..2 {
            breaker.record_outcome(FIRST, true, now);
        }
        for _ in 0..100 {
            breaker.record_outcome(RETRY, true, now);
        }
        assert_eq!(breaker.permit(now), Permit::All);
    }

    #[test]
    fn pauses_and_probes_grow_until_a_probe_succeeds() {
        let mut now = Instant::now();
        let mut breaker = open(now);
        for (seconds, probes) in [(1, 1), (2, 2), (3, 4), (3, 5), (3, 5)] {
            let until = now + seconds * SECOND;
            assert_eq!(breaker.permit(now), Permit::After(until));
            now = until;
            let attempts = probe(&mut breaker, true, now);
            assert_eq!(attempts.len(), probes);
            // Attempts that started before the pause do not count.
            breaker.record_outcome(FIRST, false, now);
            breaker.record_outcome(FIRST, true, now);
            for attempt in attempts {
                assert_eq!(breaker.permit(now), Permit::Probing);
                breaker.record_outcome(attempt, true, now);
            }
        }
        now += 3 * SECOND;
        let attempts = probe(&mut breaker, true, now);
        breaker.record_outcome(attempts[0], true, now);
        breaker.record_outcome(attempts[1], false, now);
        assert_eq!(breaker.permit(now), Permit::All);
        breaker.record_outcome(attempts[2], true, now);
        assert_eq!(
            breaker.permit(now),
            Permit::All,
            "the number of failures starts at 0 again"
        );
    }

    #[test]
    fn a_retry_that_fails_does_not_lengthen_the_pause() {
        let mut now = Instant::now();
        let mut breaker = open(now);
        for _ in 0..50 {
            now += SECOND;
            let attempts = probe(&mut breaker, false, now);
            assert_eq!(attempts.len(), 1);
            breaker.record_outcome(attempts[0], true, now);
            assert_eq!(breaker.permit(now), Permit::After(now + SECOND));
        }
        let attempts = probe(&mut breaker, false, now + SECOND);
        breaker.record_outcome(attempts[0], false, now);
        assert_eq!(breaker.permit(now), Permit::All);
    }

    #[test]
    fn probe_round_ends_early_without_more_records() {
        let now = Instant::now();
        let mut breaker = open(now);
        let first = probe(&mut breaker, true, now + SECOND);
        breaker.record_outcome(first[0], true, now);
        let attempt = breaker.begin_attempt(true);
        assert_eq!(breaker.permit(now + 2 * SECOND), Permit::ProbeFurther);
        assert!(!breaker.end_round(now), "an attempt is still running");
        breaker.record_outcome(attempt, true, now);
        assert!(breaker.end_round(now));
        assert_eq!(breaker.permit(now), Permit::After(now + 3 * SECOND));
    }

    #[test]
    fn a_probe_of_an_earlier_round_does_not_count() {
        let now = Instant::now();
        let mut breaker = open(now);
        let late = probe(&mut breaker, true, now + SECOND);
        breaker.record_outcome(late[0], true, now + SECOND);
        let attempts = probe(&mut breaker, true, now + 3 * SECOND);
        breaker.record_outcome(late[0], false, now + 3 * SECOND);
        assert_eq!(breaker.permit(now), Permit::Probing);
        assert_eq!(attempts.len(), 2);
    }

    #[test]
    fn breaker_without_config_never_opens() {
        let (mut breaker, now) = (Breaker::new(None, 1), Instant::now());
        for _ in 0..1000 {
            breaker.record_outcome(FIRST, true, now);
        }
        assert_eq!(breaker.permit(now), Permit::All);
    }
}
