//! The outcomes that nodes can ask for again.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;

use crate::{record::Entry, request::Outcome, store::KEY_BYTES};

/// Far longer than an attempt can be under way.
const SESSION_TIMEOUT: Duration = Duration::from_secs(600);

/// The bits of a session that differ between the starts of one node.
const START_BITS: u64 = u32::MAX as u64;

/// Returns the session for a start of a node.
pub fn session_of(node: u64, random: u32) -> u64 {
    // Large ids often differ only in their upper half.
    let node = node ^ (node >> 32).wrapping_mul(0x9E37_79B9);
    (node << 32) | u64::from(random)
}

/// Returns whether two sessions belong to different starts of one node.
pub(crate) fn is_other_start(one: u64, other: u64) -> bool {
    one != other && one | START_BITS == other | START_BITS
}

#[derive(Debug, Default)]
struct Session {
    confirmed_below: u64,
    /// The packed outcomes by the numbers of their requests.
    outcomes: BTreeMap<u64, Bytes>,
    bytes: usize,
    /// `None` if the session is parked: it has timed out, and its node may still need its replies.
    deadline: Option<Duration>,
}

impl Session {
    /// A reply can be the only copy of a job, or the proof that the job was pushed back.
    fn is_needed(&self) -> bool {
        let mut outcomes = self.outcomes.values().cloned().filter_map(Outcome::unpack);
        outcomes.any(|it| !it.replies.is_empty())
    }
}

#[derive(Debug, Default)]
pub(crate) struct Outcomes(BTreeMap<u64, Session>);

impl Outcomes {
    /// Leaves out the parked sessions. No client could free their memory.
    pub(crate) fn bytes(&self) -> usize {
        let active = self.0.values().filter(|it| it.deadline.is_some());
        active.map(|it| KEY_BYTES + it.bytes).sum()
    }

    pub(crate) fn parked_bytes(&self) -> usize {
        let parked = self.0.values().filter(|it| it.deadline.is_none());
        parked.map(|it| KEY_BYTES + it.bytes).sum()
    }

    /// Returns the parked sessions of the same node, each with a number above its outcomes.
    ///
    /// They belong to earlier starts: the request of `session` was under way for less than the
    /// timeout, so it was sent after theirs had arrived. An active session can be a later start.
    pub(crate) fn parked_before(&self, session: u64) -> Vec<(u64, u64)> {
        let of_node = (session & !START_BITS)..=(session | START_BITS);
        self.0
            .range(of_node)
            .filter(|(_, it)| it.deadline.is_none())
            .filter_map(|(id, it)| Some((*id, it.outcomes.last_key_value()?.0 + 1)))
            .collect()
    }

    /// Drops the outcomes that a node has received. Returns the first number that can still run.
    pub(crate) fn confirm(&mut self, session: u64, below: u64, now: Duration) -> u64 {
        let session = self.0.entry(session).or_default();
        session.deadline = Some(now + SESSION_TIMEOUT);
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
        self.0
            .values_mut()
            .for_each(|it| it.deadline = Some(now + SESSION_TIMEOUT));
    }

    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.0.values().filter_map(|it| it.deadline).min()
    }

    /// A session without replies ends without a record. It is missing from the next rewrite.
    pub(crate) fn trim(&mut self, now: Duration) {
        self.0
            .retain(|_, it| it.deadline.take_if(|end| *end <= now).is_none() || it.is_needed());
    }
}
