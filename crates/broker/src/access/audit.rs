//! The audit log of a node: the log target `quipu::audit`.
//!
//! Refused clients retry. The log therefore has one line for the first of several equal events, and
//! then one line a minute with their number.

use std::{collections::HashMap, net::IpAddr, time::Duration};

use parking_lot::Mutex;
use prometheus_client::{
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};
use quipu_model::acl::Principal;

const SUMMARY_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of different entries of one event in an interval. Each event has its own
/// limit, so that a flood of failed authentications cannot hide other events.
const MAX_ENTRIES: usize = 16_384;
/// The same limit for one principal, so that a user cannot hide the events of other users.
const MAX_ENTRIES_OF_PRINCIPAL: u64 = 1024;

#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    Authenticated,
    AuthenticationFailed,
    /// An operation that creates, changes or deletes a resource was allowed.
    Allowed,
    Refused,
    /// An operation was allowed only because the ACLs are not enforced.
    WouldRefuse,
}

/// The names of the events, in the order of [`Event`].
const EVENT_NAMES: [&str; 5] = [
    "authenticated",
    "authentication_failed",
    "allowed",
    "refused",
    "would_refuse",
];

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Entry {
    /// `None` if the client has not named a valid user.
    pub(super) principal: Option<Principal>,
    pub(super) address: IpAddr,
    pub(super) message: String,
}

#[derive(Debug, Default)]
struct Unreported {
    repeats: HashMap<Entry, u64>,
    /// The number of entries of each principal, including those beyond its limit.
    by_principal: HashMap<Option<Principal>, u64>,
    /// The number of entries beyond the total limit.
    omitted: u64,
}

#[derive(Debug)]
struct EventLog {
    name: &'static str,
    total: Counter,
    unreported: Mutex<Unreported>,
}

impl EventLog {
    fn write(&self, entry: &Entry, count: u64) {
        let principal = entry.principal.as_ref().map(Principal::as_str);
        tracing::info!(target: "quipu::audit", event = self.name, principal, address = %entry.address, count, "{}", entry.message);
    }

    fn write_summary(&self) {
        let mut unreported = self.unreported.lock();
        let Unreported {
            mut repeats,
            by_principal,
            omitted,
        } = std::mem::take(&mut *unreported);
        repeats.retain(|_, count| *count > 0);
        for entry in repeats.keys() {
            unreported.repeats.insert(entry.clone(), 0);
            *unreported
                .by_principal
                .entry(entry.principal.clone())
                .or_default() += 1;
        }
        drop(unreported);
        for (entry, count) in repeats {
            self.write(&entry, count);
        }
        let beyond = by_principal.into_iter().map(|(principal, entries)| {
            (principal, entries.saturating_sub(MAX_ENTRIES_OF_PRINCIPAL))
        });
        for (principal, count) in beyond
            .chain([(None, omitted)])
            .filter(|(_, count)| *count > 0)
        {
            let principal = principal.as_ref().map(Principal::as_str);
            tracing::warn!(target: "quipu::audit", event = self.name, principal, count, "too many different events in a minute: some were omitted");
        }
    }
}

#[derive(Debug)]
pub(super) struct AuditLog([EventLog; EVENT_NAMES.len()]);

impl AuditLog {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let totals = Family::<[(&str, &str); 1], Counter>::default();
        registry.register(
            "audit_events",
            "Authentications and authorization decisions, by the event in the audit log",
            totals.clone(),
        );
        Self(EVENT_NAMES.map(|name| EventLog {
            name,
            total: totals.get_or_create(&[("event", name)]).clone(),
            unreported: Mutex::default(),
        }))
    }

    pub(super) fn record(&self, event: Event, entry: Entry) {
        let log = &self.0[event as usize];
        log.total.inc();
        let mut unreported = log.unreported.lock();
        if let Some(count) = unreported.repeats.get_mut(&entry) {
            *count += 1;
        } else if unreported.repeats.len() >= MAX_ENTRIES {
            unreported.omitted += 1;
        } else {
            let entries = unreported
                .by_principal
                .entry(entry.principal.clone())
                .or_default();
            *entries += 1;
            if *entries > MAX_ENTRIES_OF_PRINCIPAL {
                return;
            }
            unreported.repeats.insert(entry.clone(), 0);
            drop(unreported);
            log.write(&entry, 1);
        }
    }

    pub(super) async fn write_summaries(&self) {
        loop {
            tokio::time::sleep(SUMMARY_INTERVAL).await;
            self.0.iter().for_each(EventLog::write_summary);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_one_user_hides_no_other_user() {
        let log = AuditLog::new(&mut Registry::default());
        let entry = |user, topic: usize| Entry {
            principal: Principal::user(user).ok(),
            address: IpAddr::from([10, 0, 0, 1]),
            message: topic.to_string(),
        };
        for topic in 0..=MAX_ENTRIES {
            log.record(Event::Refused, entry("eve", topic));
        }
        log.record(Event::Refused, entry("ada", 0));
        let unreported = log.0[Event::Refused as usize].unreported.lock();
        assert!(unreported.repeats.contains_key(&entry("ada", 0)));
    }
}
