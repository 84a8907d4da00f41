//! The order in which restarted replicas campaign. See `elections`.

use std::collections::{BTreeMap, VecDeque};

use parking_lot::Mutex;

/// A replica's position in the queue. After a failed election, a replica waits behind all replicas
/// with fewer attempts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Turn {
    pub(crate) attempt: u32,
    /// The number of replicas that come before this replica in the order of preferred leaders.
    pub(crate) rank: u32,
    number: u64,
}

impl Turn {
    pub(crate) fn new(attempt: u32, rank: u32) -> Self {
        Self {
            attempt,
            rank,
            number: 0,
        }
    }
}

/// The replicas of a node that wait for their turn.
#[derive(Debug)]
pub(crate) struct ElectionQueue<T> {
    max_concurrent: usize,
    state: Mutex<QueueState<T>>,
}

#[derive(Debug)]
struct QueueState<T> {
    waiting: BTreeMap<Turn, T>,
    /// The replicas that were moved to the front of the queue. They are in `waiting` as well.
    advanced: VecDeque<T>,
    added: u64,
    /// The number of tasks that run elections from this queue.
    running: usize,
}

impl<T> QueueState<T> {
    /// Adds a replica behind those with the same attempt and rank.
    fn push(&mut self, turn: Turn, replica: T) {
        self.added += 1;
        let number = self.added;
        self.waiting.insert(Turn { number, ..turn }, replica);
    }
}

impl<T> ElectionQueue<T> {
    /// Creates an empty queue. At most `max_concurrent` tasks run elections.
    pub(crate) fn new(max_concurrent: usize) -> Self {
        let state = QueueState {
            waiting: BTreeMap::new(),
            advanced: VecDeque::new(),
            added: 0,
            running: 0,
        };
        Self {
            max_concurrent: max_concurrent.max(1),
            state: Mutex::new(state),
        }
    }

    /// Returns `replica` if it may campaign now. The caller must then start a task that runs
    /// elections. Otherwise, calls `wait` and adds the replica.
    pub(crate) fn begin_or_wait(&self, turn: Turn, replica: T, wait: impl FnOnce()) -> Option<T> {
        let mut state = self.state.lock();
        if state.running < self.max_concurrent {
            state.running += 1;
            return Some(replica);
        }
        wait();
        state.push(turn, replica);
        None
    }

    /// Adds a replica whose turn has ended without a leader. The caller is a task that runs
    /// elections, so no new task is needed.
    pub(crate) fn push(&self, turn: Turn, replica: T) {
        self.state.lock().push(turn, replica);
    }

    /// Moves a waiting replica to the front of the queue, unless `max_concurrent` moved replicas
    /// are already waiting there.
    pub(crate) fn advance(&self, replica: T) {
        let mut state = self.state.lock();
        if state.advanced.len() < self.max_concurrent {
            state.advanced.push_back(replica);
        }
    }

    /// Removes the next replica. Returns `None` if there is none, and the calling task must end.
    pub(crate) fn next(&self) -> Option<(Turn, T)> {
        let mut state = self.state.lock();
        if let Some(replica) = state.advanced.pop_front() {
            return Some((Turn::default(), replica));
        }
        let next = state.waiting.pop_first();
        if next.is_none() {
            state.running -= 1;
        }
        next
    }

    pub(crate) fn has_advanced(&self) -> bool {
        !self.state.lock().advanced.is_empty()
    }

    pub(crate) fn is_empty(&self) -> bool {
        let state = self.state.lock();
        state.waiting.is_empty() && state.advanced.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::{ElectionQueue, Turn};

    #[test]
    fn turns_begin_with_preferred_leaders_and_end_with_failed_attempts() {
        let queue = ElectionQueue::new(1);
        assert_eq!(
            queue.begin_or_wait(Turn::new(0, 2), "first", || ()),
            Some("first")
        );
        for (rank, replica) in [(1, "b"), (0, "a"), (1, "c"), (2, "d")] {
            assert_eq!(
                queue.begin_or_wait(Turn::new(0, rank), replica, || ()),
                None
            );
        }
        queue.push(Turn::new(1, 0), "first");
        queue.advance("d");
        let next = || queue.next().map(|(_, replica)| replica);
        let order: Vec<_> = std::iter::from_fn(next).collect();
        assert_eq!(order, ["d", "a", "b", "c", "d", "first"]);
        assert_eq!(
            queue.begin_or_wait(Turn::new(0, 0), "new", || ()),
            Some("new")
        );
    }
}
