//! Numbers the requests of a node, so that the leader recognizes a repetition.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use quipu_keyspace::{Command, MAX_PUSHES_FOR_POP, Origin, Step};

/// The leader keeps the replies of the node's earlier sessions while this number is open.
const EARLIER_SESSIONS: u64 = 0;

pub(crate) struct Numbers {
    session: u64,
    /// The last number, and those of the requests that this node may still repeat.
    state: Mutex<(u64, BTreeSet<u64>)>,
}

impl Numbers {
    pub(crate) fn new(session: u64) -> Self {
        let state = Mutex::new((EARLIER_SESSIONS, [EARLIER_SESSIONS].into()));
        Self { session, state }
    }

    pub(crate) fn session(&self) -> u64 {
        self.session
    }

    /// Also reserves the `spares` following numbers, for the pushes that undo the request.
    pub(crate) fn take(&self, spares: u64) -> Origin {
        let (last, open) = &mut *self.state.lock();
        let number = *last + 1;
        *last = number + spares;
        open.insert(number);
        Origin {
            session: self.session,
            number,
            confirmed_below: open.first().copied().unwrap_or(number),
            is_repeat: false,
        }
    }

    /// Returns an origin that needs no confirmation. The leader keeps no reply of a read.
    pub(crate) fn for_read(&self) -> Origin {
        Origin {
            session: self.session,
            number: u64::MAX,
            confirmed_below: EARLIER_SESSIONS,
            is_repeat: false,
        }
    }

    pub(crate) fn confirm_earlier_sessions(&self) {
        self.state.lock().1.remove(&EARLIER_SESSIONS);
    }

    /// Lets the leader forget the replies of a request.
    pub(crate) fn confirm(&self, origin: Origin) {
        if origin.session == self.session {
            self.state.lock().1.remove(&origin.number);
        }
    }
}

pub(crate) fn repeated(origin: Origin) -> Origin {
    Origin {
        is_repeat: true,
        ..origin
    }
}

/// Returns the most pushes that can be needed to undo these steps, or to keep their replies.
pub(crate) fn spares_for(steps: &[Step]) -> u64 {
    let pushes = |it: &Command| match it.spec().pops() {
        true => MAX_PUSHES_FOR_POP,
        false => it.gives_back().into(),
    };
    let commands = steps.iter().flat_map(Step::commands);
    let replies = steps.iter().filter(|it| it.is_compound()).count();
    (commands.map(pushes).sum::<usize>() + replies * MAX_PUSHES_FOR_POP) as u64
}

pub(crate) fn spare(origin: Origin, index: u64) -> Origin {
    Origin {
        number: origin.number + 1 + index,
        ..origin
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_request_is_not_confirmed_by_later_ones() {
        let numbers = Numbers::new(7);
        let (first, second) = (numbers.take(0), numbers.take(2));
        assert_eq!(second.confirmed_below, 0);
        numbers.confirm_earlier_sessions();
        let before_restart = Numbers::new(6).take(0);
        for (ended, expected) in [(second, 1), (before_restart, 1), (first, 5)] {
            numbers.confirm(ended);
            assert_eq!(numbers.take(0).confirmed_below, expected);
        }
    }
}
