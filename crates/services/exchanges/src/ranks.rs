//! Knows the priorities of those consumers on this node that have room for a message.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use quipu_proto::peer::v1::PrecedenceRequest;
use tokio::{sync::watch, time::timeout};

/// The time after which a waiting request gets its answer, even without a change.
pub(crate) const MAX_WAIT: Duration = Duration::from_secs(5);

/// For each priority, the number of a queue's consumers that have room. It has no zeros.
type Counts = BTreeMap<i64, usize>;

fn outranks(counts: &Counts, priority: i64) -> bool {
    counts.last_key_value().is_some_and(|it| *it.0 > priority)
}

/// The counts of each queue that has consumers on this node, by its id.
#[derive(Debug, Default)]
pub(crate) struct Ranks(Mutex<HashMap<u64, Weak<watch::Sender<Counts>>>>);

impl Ranks {
    /// Adds a consumer, which has no room yet.
    pub(crate) fn add(&self, queue: u64, priority: i64) -> Rank {
        let mut all = self.0.lock();
        if all.len() == all.capacity() {
            all.retain(|_, it| it.strong_count() > 0);
        }
        let known = all.entry(queue).or_default();
        let counts = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&counts);
        Rank {
            counts,
            priority,
            has_room: AtomicBool::new(false),
        }
    }

    /// Returns whether a consumer with a higher priority has room.
    pub(crate) async fn answer(&self, request: PrecedenceRequest) -> bool {
        let known = self.0.lock().get(&request.queue).and_then(Weak::upgrade);
        let Some(counts) = known else { return false };
        let mut changes = counts.subscribe();
        if request.waits {
            let blocked = changes.wait_for(|it| !outranks(it, request.priority));
            return timeout(MAX_WAIT, blocked).await.is_err();
        }
        outranks(&changes.borrow(), request.priority)
    }
}

/// The place of one consumer among those of its queue.
#[derive(Debug)]
pub(crate) struct Rank {
    counts: Arc<watch::Sender<Counts>>,
    pub(crate) priority: i64,
    has_room: AtomicBool,
}

impl Rank {
    /// Only one task at a time may call this.
    pub(crate) fn set_room(&self, has_room: bool) {
        if self.has_room.swap(has_room, Relaxed) == has_room {
            return;
        }
        self.counts.send_if_modified(|counts| {
            let count = counts.entry(self.priority).or_default();
            *count = if has_room { *count + 1 } else { *count - 1 };
            *count == 0 && counts.remove(&self.priority).is_some()
        });
    }

    pub(crate) fn is_outranked(&self) -> bool {
        outranks(&self.counts.borrow(), self.priority)
    }
}

impl Drop for Rank {
    fn drop(&mut self) {
        self.set_room(false);
    }
}

#[cfg(test)]
mod tests {
    use futures::poll;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_consumer_waits_until_all_higher_ones_of_its_queue_are_blocked_or_gone() {
        let ranks = Ranks::default();
        let [first, second, standby] = [5, 5, -1].map(|it| ranks.add(1, it));
        let of_another_queue = ranks.add(2, 9);
        for rank in [&first, &second, &standby, &of_another_queue] {
            rank.set_room(true);
        }
        let waiting = PrecedenceRequest {
            queue: 1,
            priority: -1,
            waits: true,
        };
        assert!(standby.is_outranked() && !first.is_outranked());
        assert!(ranks.answer(waiting).await);

        let mut answer = Box::pin(ranks.answer(waiting));
        first.set_room(false);
        assert!(poll!(&mut answer).is_pending());
        drop(second);
        assert_eq!(poll!(&mut answer), false.into());

        first.set_room(true);
        assert!(standby.is_outranked());
    }
}
