//! Orders the requests that read records for a group, and lets them share a read.

use std::sync::Arc;

use quipu_model::batch::Record;
use tokio::{
    sync::{Mutex, OwnedMutexGuard},
    time::Instant,
};

/// The records that a request has read for the requests that waited behind it.
#[derive(Debug, Default)]
pub(crate) struct Spare {
    /// The record to deliver first is the last one.
    records: Vec<Record>,
    selected_at: Option<Instant>,
}

/// The right to select and read the records of a group.
#[derive(Debug)]
pub(crate) struct Turn {
    spare: OwnedMutexGuard<Spare>,
    requested_at: Instant,
    granted_at: Instant,
}

impl Turn {
    pub(crate) async fn wait(line: Arc<Mutex<Spare>>) -> Self {
        let requested_at = Instant::now();
        Self {
            spare: line.lock_owned().await,
            requested_at,
            granted_at: Instant::now(),
        }
    }

    /// Returns the number of requests behind this one.
    pub(crate) fn waiting(&self) -> usize {
        // The partition and this request have the other two references.
        Arc::strong_count(OwnedMutexGuard::mutex(&self.spare)).saturating_sub(2)
    }

    /// Keeps records for this request and those behind it. They are in the order of delivery.
    pub(crate) fn share(&mut self, mut records: Vec<Record>) -> Option<Record> {
        records.reverse();
        let own = records.pop();
        *self.spare = Spare {
            records,
            selected_at: Some(self.granted_at),
        };
        own
    }

    /// Returns a record that was selected after this request had arrived. An older selection could
    /// lack a message with a higher priority, or one that the client has just returned.
    pub(crate) fn take_spare(&mut self) -> Option<Record> {
        if self.spare.selected_at > Some(self.requested_at) {
            self.spare.records.pop()
        } else {
            None
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        // A record keeps its whole page in memory.
        if self.waiting() == 0 {
            self.spare.records.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::poll;
    use quipu_model::{Offset, TimestampMs};
    use tokio::time::advance;

    use super::*;

    fn record(offset: u64) -> Record {
        Record {
            offset: Offset::new(offset),
            timestamp: TimestampMs::new(0),
            key: None,
            value: None,
            headers: Vec::new(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_requests_that_came_before_a_selection_use_it() {
        let line = Arc::new(Mutex::default());
        let previous = Turn::wait(Arc::clone(&line)).await;
        let [mut first, mut early, mut late] = [(); 3].map(|()| Box::pin(wait(&line)));
        assert!(poll!(&mut first).is_pending() && poll!(&mut early).is_pending());
        advance(Duration::from_millis(1)).await;
        drop(previous);

        let mut turn = first.await;
        assert_eq!(turn.waiting(), 1);
        assert!(poll!(&mut late).is_pending());
        let own = turn.share([7, 3, 4].map(record).into());
        assert_eq!(own.map(|it| it.offset), Some(Offset::new(7)));
        drop(turn);

        let spare = early.await.take_spare();
        assert_eq!(spare.map(|it| it.offset), Some(Offset::new(3)));
        assert!(late.await.take_spare().is_none());
        assert!(line.lock().await.records.is_empty());
    }

    async fn wait(line: &Arc<Mutex<Spare>>) -> Turn {
        Turn::wait(Arc::clone(line)).await
    }
}
