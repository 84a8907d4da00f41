//! The expiry of a stream. The ledger orders it with the commands that postpone it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering::Relaxed},
    },
    time::Duration,
};

use quipu_coordinator::Now;
use quipu_proto::{
    internal::v1::{StreamHead, stream_record::Change},
    peer::v1::{ExpireStream, KeyExpiry},
};

use super::{Effects, Kept, Ledger, Trim};

/// The time of day can jump, so a ledger looks at it at least this often.
const MAX_WAIT_MS: i64 = 10_000;
/// The interval of the reminders while the expiry is overdue.
const OVERDUE_WAIT_MS: i64 = 5_000;
/// The time that the node of a client has for the deletion of a stream that it has ended. Only that
/// node can name the client in the audit log.
const DELETION_MS: i64 = 5_000;

/// Returns the time of day at which a key or a stream expires.
fn end_of(expiry: KeyExpiry, now: Now) -> i64 {
    expiry.ms.saturating_add(if expiry.is_absolute {
        0
    } else {
        now.wall.get()
    })
}

/// The time at which a stream expires, for the operations that do not pass through its ledger.
#[derive(Clone, Debug)]
pub(crate) struct Deadline(Arc<AtomicI64>);

impl Default for Deadline {
    fn default() -> Self {
        Self(Arc::new(i64::MAX.into()))
    }
}

impl Deadline {
    pub(crate) fn get(&self) -> Option<i64> {
        Some(self.0.load(Relaxed)).filter(|it| *it != i64::MAX)
    }
}

impl Ledger {
    pub(crate) fn sharing(self, deadline: Deadline) -> Self {
        Self { deadline, ..self }
    }

    /// Returns whether the conditions hold, or `None` if the stream has expired. With
    /// `first_unread`, a time that has passed only removes the entries before that offset.
    pub(crate) fn expire(
        &mut self,
        request: ExpireStream,
        first_unread: Option<u64>,
        now: Now,
        effects: &mut Effects,
    ) -> Option<bool> {
        let before = self.head.expires_ms;
        let after = request.expiry.map(|it| end_of(it, now));
        let order = after.unwrap_or(i64::MAX).cmp(&before.unwrap_or(i64::MAX));
        let is_met = request.if_expiring.is_none_or(|it| it == before.is_some())
            && (request.if_later).is_none_or(|it| order.is_ne() && it == order.is_gt());
        if self.head.has_expired {
            return None;
        }
        match first_unread.filter(|_| after.is_some_and(|it| it <= now.wall.get())) {
            _ if !is_met => {}
            Some(end) => {
                let trim = Trim {
                    kept: Kept::From(end),
                    is_approximate: false,
                    end,
                    limit: u64::MAX,
                };
                self.trim(trim, effects);
            }
            None => {
                self.store_expiry(after, false, effects);
                self.schedule(now);
            }
        }
        Some(is_met)
    }

    /// Ends the stream for a client that deletes it.
    pub(crate) fn end(&mut self, now: Now, effects: &mut Effects) {
        if !self.head.has_expired {
            let limit = now.wall.get().saturating_add(DELETION_MS);
            self.store_expiry(Some(limit), true, effects);
            self.schedule(now);
        }
    }

    /// Returns whether the node that has ended the stream may still delete it.
    pub(crate) fn awaits_deletion(&self, now_ms: i64) -> bool {
        let left = self.head.expires_ms.map(|it| it.saturating_sub(now_ms));
        self.head.has_expired && left.is_some_and(|it| (1..=DELETION_MS).contains(&it))
    }

    /// Returns whether the time of the stream has passed.
    pub(crate) fn is_due(&self, now_ms: i64) -> bool {
        self.head.has_expired || self.head.expires_ms.is_some_and(|it| it <= now_ms)
    }

    /// Ends a stream whose time has passed, or else removes its expiry. Returns whether it has
    /// ended, or `None` if a command has postponed that.
    pub(crate) fn decide_expiry(
        &mut self,
        now_ms: i64,
        may_end: bool,
        effects: &mut Effects,
    ) -> Option<bool> {
        if !self.is_due(now_ms) {
            return None;
        }
        // An earlier leader may still delete the topic, so an end is final.
        if !self.head.has_expired {
            self.store_expiry(self.head.expires_ms.filter(|_| may_end), may_end, effects);
        }
        Some(self.head.has_expired)
    }

    fn store_expiry(&mut self, expires_ms: Option<i64>, has_expired: bool, effects: &mut Effects) {
        assert!(!self.head.has_expired, "an expired stream returns");
        let head = StreamHead {
            expires_ms,
            has_expired,
            ..self.head()
        };
        self.write(Change::Head(head), effects);
        self.share_deadline();
    }

    pub(super) fn share_deadline(&self) {
        let deadline = match self.head.has_expired {
            true => i64::MIN,
            false => self.head.expires_ms.unwrap_or(i64::MAX),
        };
        self.deadline.0.store(deadline, Relaxed);
    }

    /// Plans the tick that reminds the upkeep of the expiry.
    pub(super) fn schedule(&mut self, now: Now) {
        self.next_tick = self.head.expires_ms.map(|at| {
            let wait = match at.saturating_sub(now.wall.get()) {
                ..=0 => OVERDUE_WAIT_MS,
                left => left.min(MAX_WAIT_MS),
            };
            now.elapsed + Duration::from_millis(wait.unsigned_abs())
        });
    }
}

#[cfg(test)]
mod tests {
    use quipu_coordinator::{Rewritten, StateMachine};
    use quipu_model::TimestampMs;
    use quipu_proto::peer::v1::KeyExpiry;

    use super::*;
    use crate::ledger::LedgerShare;

    fn at(ms: u64) -> Now {
        Now {
            elapsed: Duration::from_millis(ms),
            wall: TimestampMs::new(ms.cast_signed()),
            confirmed: true,
        }
    }

    fn after(ms: i64) -> ExpireStream {
        ExpireStream {
            expiry: Some(KeyExpiry {
                ms,
                is_absolute: false,
            }),
            ..ExpireStream::default()
        }
    }

    fn new_ledger() -> (Ledger, Effects) {
        let memory = LedgerShare::alone(usize::MAX);
        (Ledger::new(memory), Effects::default())
    }

    #[test]
    fn a_command_postpones_the_expiry_until_the_stream_has_ended() {
        let (mut ledger, mut effects) = new_ledger();
        assert_eq!(
            ledger.expire(after(100), None, at(0), &mut effects),
            Some(true)
        );
        assert_eq!(ledger.next_deadline(), Some(Duration::from_millis(100)));
        assert_eq!(
            ledger.expire(after(100), None, at(101), &mut effects),
            Some(true)
        );
        assert_eq!(ledger.decide_expiry(100, true, &mut effects), None);
        assert_eq!(ledger.decide_expiry(201, true, &mut effects), Some(true));
        assert_eq!(ledger.expire(after(100), None, at(0), &mut effects), None);
        assert_eq!(ledger.decide_expiry(0, false, &mut effects), Some(true));

        let (mut loaded, mut rewritten) = new_ledger();
        ledger.rewrite(None, &mut rewritten);
        for record in rewritten.records {
            loaded.replay(record);
        }
        loaded.on_loaded(at(0), Arc::default(), &mut effects);
        assert_eq!(loaded.deadline.get(), Some(i64::MIN));
    }

    #[test]
    fn a_stream_that_a_client_has_ended_is_deleted_even_if_that_client_fails() {
        let (mut ledger, mut effects) = new_ledger();
        ledger.end(at(100), &mut effects);
        assert_eq!(ledger.deadline.get(), Some(i64::MIN));
        assert_eq!(
            ledger.expire(after(9_000), None, at(101), &mut effects),
            None
        );
        assert!(ledger.awaits_deletion(101));

        assert_eq!(ledger.next_deadline(), Some(Duration::from_millis(5_100)));
        assert!(!ledger.awaits_deletion(5_100));
        assert_eq!(ledger.decide_expiry(5_100, false, &mut effects), Some(true));
    }

    #[test]
    fn a_time_that_has_passed_keeps_the_unread_entries() {
        let (mut ledger, mut effects) = new_ledger();
        assert_eq!(
            ledger.expire(after(0), Some(3), at(5), &mut effects),
            Some(true)
        );
        assert_eq!((ledger.head().start, ledger.deadline.get()), (3, None));
        assert_eq!(
            ledger.expire(after(1), Some(4), at(5), &mut effects),
            Some(true)
        );
        assert_eq!((ledger.head().start, ledger.deadline.get()), (3, Some(6)));
    }

    #[test]
    fn a_stream_that_may_not_end_loses_its_expiry() {
        let (mut ledger, mut effects) = new_ledger();
        ledger.expire(after(100), None, at(0), &mut effects);
        assert_eq!(ledger.decide_expiry(100, false, &mut effects), Some(false));
        assert_eq!(ledger.decide_expiry(999, true, &mut effects), None);
        assert_eq!(ledger.deadline.get(), None);
    }
}
