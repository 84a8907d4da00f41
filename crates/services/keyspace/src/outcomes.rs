//! The outcomes that nodes can ask for again.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;

use crate::{record::Entry, store::KEY_BYTES};

/// Far longer than a node repeats a client's request. A withdrawal can come later.
const SESSION_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
struct Session {
    confirmed_below: u64,
    /// The packed outcomes by the numbers of their requests.
    outcomes: BTreeMap<u64, Bytes>,
    bytes: usize,
    last_seen: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct Outcomes(BTreeMap<u64, Session>);

impl Outcomes {
    pub(crate) fn bytes(&self) -> usize {
        self.0.values().map(|it| KEY_BYTES + it.bytes).sum()
    }

    /// Drops the outcomes that a node has received. Returns the first number that can still run.
    pub(crate) fn confirm(&mut self, session: u64, below: u64, now: Duration) -> u64 {
        let session = self.0.entry(session).or_default();
        session.last_seen = now;
        session.confirmed_below = session.confirmed_below.max(below);
        for (_, packed) in session.outcomes.extract_if(..below, |_, _| true) {
            session.bytes -= KEY_BYTES + packed.len();
        }
        session.confirmed_below
    }

    pub(crate) fn get(&self, session: u64, number: u64) -> Option<&Bytes> {
        self.0.get(&session)?.outcomes.get(&number)
    }

    pub(crate) fn add(&mut self, session: u64, number: u64, packed: Bytes) {
        let session = self.0.entry(session).or_default();
        session.bytes += KEY_BYTES + packed.len();
        if let Some(old) = session.outcomes.insert(number, packed) {
            session.bytes -= KEY_BYTES + old.len();
        }
    }

    /// Returns the records from a session and a number on, each after its own session and number.
    pub(crate) fn entries(&self, from: (u64, u64)) -> impl Iterator<Item = ((u64, u64), Entry)> {
        self.0.range(from.0..).flat_map(move |(&session, it)| {
            let confirmed_below = it.confirmed_below;
            let entry = move |outcome| Entry::Session {
                session,
                confirmed_below,
                outcome,
            };
            let first = if session == from.0 { from.1 } else { 0 };
            let outcomes = it.outcomes.range(first..).map(move |(&number, packed)| {
                ((session, number), entry(Some((number, packed.clone()))))
            });
            outcomes.chain([((session, u64::MAX), entry(None))])
        })
    }

    /// Starts the timeouts of the replayed sessions.
    pub(crate) fn renew(&mut self, now: Duration) {
        self.0.values_mut().for_each(|it| it.last_seen = now);
    }

    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.0
            .values()
            .map(|it| it.last_seen + SESSION_TIMEOUT)
            .min()
    }

    /// An ended session needs no record. It is missing from the next rewrite.
    pub(crate) fn trim(&mut self, now: Duration) {
        self.0.retain(|_, it| it.last_seen + SESSION_TIMEOUT > now);
    }
}
