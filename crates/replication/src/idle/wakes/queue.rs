//! The order in which idle replicas wake.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use quipu_model::PartitionKey;
use tokio::time::Instant;

/// Why a group must wake, the most urgent reason first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Need {
    /// A client or a candidate waits for this group.
    Requested,
    /// The group was in use lately, or a client has asked for the leaders of its topic.
    Expected,
    /// A restarted replica may be able to rejoin its group without a wake. See `rejoin`.
    Comparison,
    /// Deadlines need a leader too, and so do clients that come later.
    Background,
}

/// A replica's position in the queue. After a failed election, a replica waits behind all replicas
/// with fewer attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ticket {
    pub(crate) need: Need,
    pub(crate) attempt: u32,
    /// The number of the group's replicas that should campaign before this one.
    pub(crate) rank: u32,
    number: u64,
    not_before: Option<Instant>,
}

impl Ticket {
    pub(crate) fn new(need: Need, attempt: u32, rank: u32) -> Self {
        Self {
            need,
            attempt,
            rank,
            number: 0,
            not_before: None,
        }
    }

    /// Returns a turn that waits for some time, and holds up the later ones.
    pub(crate) fn after(self, time: Duration) -> Self {
        let not_before = Some(Instant::now() + time);
        Self { not_before, ..self }
    }
}

/// The result of [`WakeQueue::next`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Next<T> {
    Turn(Ticket, T),
    /// Only less urgent replicas wait.
    Later,
    /// No replica waits, and the calling task must end.
    End,
}

/// The replicas of a node that wait for their turn. Each has one place.
#[derive(Debug)]
pub(crate) struct WakeQueue<T> {
    max_concurrent: usize,
    state: Mutex<QueueState<T>>,
}

#[derive(Debug)]
struct QueueState<T> {
    order: BTreeMap<Ticket, PartitionKey>,
    waiting: BTreeMap<PartitionKey, (Ticket, T)>,
    added: u64,
    /// The number of tasks that run elections from this queue.
    running: usize,
}

impl<T> QueueState<T> {
    /// Adds a replica behind those with the same ticket, unless its place is at least as urgent.
    fn push(&mut self, key: PartitionKey, mut ticket: Ticket, replica: T) {
        self.added += 1;
        ticket.number = self.added;
        if let Some((known, _)) = self.waiting.remove(&key) {
            self.order.remove(&known);
            ticket = if known.need <= ticket.need {
                known
            } else {
                ticket
            };
        }
        self.order.insert(ticket, key);
        self.waiting.insert(key, (ticket, replica));
        assert_eq!(
            self.order.len(),
            self.waiting.len(),
            "each replica has one place"
        );
    }

    fn add_task(&mut self, max_concurrent: usize) -> bool {
        let has_room = self.running < max_concurrent;
        self.running += usize::from(has_room);
        has_room
    }
}

impl<T> WakeQueue<T> {
    /// Creates an empty queue. At most `max_concurrent` tasks run elections.
    pub(crate) fn new(max_concurrent: usize) -> Self {
        let state = QueueState {
            order: BTreeMap::new(),
            waiting: BTreeMap::new(),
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
    pub(crate) fn begin_or_wait(
        &self,
        (key, ticket): (PartitionKey, Ticket),
        replica: T,
        wait: impl FnOnce(),
    ) -> Option<T> {
        let mut state = self.state.lock();
        if state.add_task(self.max_concurrent) {
            return Some(replica);
        }
        wait();
        state.push(key, ticket, replica);
        None
    }

    /// Adds a replica, or moves it forward. Returns whether the caller must start another task that
    /// runs elections.
    ///
    /// Requested groups pass the gate at once, so only `max_concurrent` of them count as such.
    #[must_use]
    pub(crate) fn push(&self, key: PartitionKey, mut ticket: Ticket, replica: T) -> bool {
        let mut state = self.state.lock();
        if ticket.need == Need::Requested
            && let Some(last) = state.order.keys().nth(self.max_concurrent - 1)
            && last.need == Need::Requested
        {
            ticket.need = Need::Expected;
        }
        state.push(key, ticket, replica);
        state.add_task(self.max_concurrent)
    }

    pub(crate) fn first(&self) -> Option<Ticket> {
        self.state.lock().order.keys().next().copied()
    }

    /// Removes the next replica, if `may_begin` allows its need.
    pub(crate) fn next(&self, may_begin: impl FnOnce(Need) -> bool) -> Next<T> {
        let state = &mut *self.state.lock();
        let Some(first) = state.order.first_entry() else {
            state.running -= 1;
            return Next::End;
        };
        if first.key().not_before > Some(Instant::now()) || !may_begin(first.key().need) {
            return Next::Later;
        }
        let next = state.waiting.remove(&first.remove());
        next.map_or(Next::Later, |(ticket, replica)| Next::Turn(ticket, replica))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.state.lock().order.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use quipu_model::{PartitionId, TopicId};

    use super::{Need::*, *};

    fn key(replica: char) -> PartitionKey {
        PartitionKey {
            topic: TopicId::from_bytes([7; 16]),
            partition: PartitionId::new(replica.into()),
        }
    }

    fn take_all(queue: &WakeQueue<char>, least_urgent: Need) -> String {
        let next = || match queue.next(|need| need <= least_urgent) {
            Next::Turn(_, replica) => Some(replica),
            Next::Later | Next::End => None,
        };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn turns_begin_with_preferred_leaders_and_end_with_failed_attempts() {
        let queue = WakeQueue::new(1);
        let begin =
            |rank, it| queue.begin_or_wait((key(it), Ticket::new(Background, 0, rank)), it, || ());
        assert_eq!(begin(2, 'f'), Some('f'));
        for (rank, replica) in [(1, 'b'), (0, 'a'), (1, 'c'), (2, 'd')] {
            assert_eq!(begin(rank, replica), None);
        }
        assert!(!queue.push(key('f'), Ticket::new(Background, 1, 0), 'f'));
        assert!(!queue.push(key('d'), Ticket::new(Requested, 0, 0), 'd'));
        assert_eq!(take_all(&queue, Background), "dabcf");
        assert_eq!(begin(0, 'n'), Some('n'));
    }

    #[test]
    fn a_replica_has_one_place_and_few_count_as_requested() {
        let queue = WakeQueue::new(2);
        let push = |need, it| queue.push(key(it), Ticket::new(need, 0, 0), it);
        let tasks = "abcde".chars().filter(|it| push(Background, *it)).count();
        assert_eq!(tasks, 2);
        for need in [Requested, Requested, Background] {
            assert!(!"edc".chars().any(|it| push(need, it)));
        }
        assert_eq!(take_all(&queue, Requested), "ed");
        assert_eq!(take_all(&queue, Expected), "c");
        assert_eq!(take_all(&queue, Background), "ab");
    }
}
