//! Counts the messages that end without an acknowledgement or a dead letter, and logs them.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::names::is_server_named;

/// Each reason has at most one line of the log in this time.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// `docs/amqp.md` describes the reasons.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Discard {
    Unroutable,
    Expired,
    MaxLength,
    Rejected,
    DeliveryLimit,
    Purged,
    Deleted,
    Cycle,
    Refused,
    // No argument or request asks for the reasons from here on.
    Memory,
    Unreachable,
}

const NAMES: [&str; Discard::Unreachable as usize + 1] = [
    "unroutable",
    "expired",
    "maxlen",
    "rejected",
    "delivery_limit",
    "purged",
    "deleted",
    "cycle",
    "refused",
    "memory",
    "unreachable",
];

/// For each reason, the total and the time of the last line of the log.
#[derive(Debug, Default)]
pub struct Discards(Mutex<[(u64, Option<Instant>); NAMES.len()]>);

impl Discards {
    /// `place` is the name of the queue, or else that of the exchange or the vhost.
    pub fn note(&self, discard: Discard, place: &str, messages: u64) {
        if messages == 0 {
            return;
        }
        let mut all = self.0.lock();
        let (total, logged_at) = &mut all[discard as usize];
        *total += messages;
        if logged_at.is_some_and(|at| at.elapsed() < LOG_INTERVAL) {
            return;
        }
        *logged_at = Some(Instant::now());
        let (total, reason) = (*total, NAMES[discard as usize]);
        drop(all);
        // The name of such a queue is a secret.
        let place = if is_server_named(place) {
            "amq.*"
        } else {
            place
        };
        let remedy = match discard {
            Discard::Memory => {
                "consume volatile queues faster, raise --memory, or use replicated queues"
            }
            Discard::Unreachable => {
                "the node of their queue has stopped or does not answer, so check `quipu cluster status`, and use replicated queues with publisher confirms"
            }
            _ => return tracing::info!(reason, ?place, total, "AMQP messages are discarded"),
        };
        tracing::warn!(reason, ?place, total, "AMQP messages are lost: {remedy}");
    }

    /// Returns the name and the total of each reason.
    pub fn totals(&self) -> impl Iterator<Item = (&'static str, u64)> + use<> {
        NAMES.into_iter().zip((*self.0.lock()).map(|it| it.0))
    }
}
