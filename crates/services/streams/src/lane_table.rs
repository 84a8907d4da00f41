//! The entries that wait for their streams. `lanes` stores them.

use std::{
    collections::{HashMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use parking_lot::{Mutex, RwLock};
use quipu_metadata::BrokerError;
use quipu_model::{TopicId, batch::BatchBuilder};
use quipu_node::ProducerEpochs;
use quipu_proto::internal::v1::EntryId;
use tokio::{
    sync::{Notify, oneshot},
    time::{Instant, timeout},
};

pub(crate) type Request = (u32, oneshot::Sender<Result<EntryId, BrokerError>>);

#[derive(Debug, Default)]
pub(crate) struct Lanes {
    pub(crate) open: RwLock<HashMap<TopicId, Arc<Lane>>>,
    pub(crate) producers: ProducerEpochs,
}

#[derive(Debug, Default)]
pub(crate) struct Lane {
    pub(crate) waiting: Mutex<VecDeque<OpenBatch>>,
    pub(crate) has_batch: Notify,
    /// The number of requests in a batch at which the lane is woken too.
    pub(crate) awaited: AtomicUsize,
}

impl Lane {
    /// Returns the number of requests in the next batch, unless that is full.
    pub(crate) fn next_requests(&self) -> Option<usize> {
        let waiting = self.waiting.lock();
        (waiting.len() <= 1).then(|| waiting.front().map_or(0, |it| it.requests.len()))
    }

    /// Returns whether the next batch was full or had `count` requests within `limit`.
    pub(crate) async fn gather(&self, count: usize, limit: Duration) -> bool {
        let started = Instant::now();
        self.awaited.store(count, Ordering::Relaxed);
        let gathering = async {
            while self.next_requests().is_some_and(|it| it < count) {
                self.has_batch.notified().await;
            }
        };
        // The timer rounds up to milliseconds.
        timeout(limit, gathering).await.is_ok() && started.elapsed() <= limit
    }
}

#[derive(Debug)]
pub(crate) struct OpenBatch {
    pub(crate) builder: BatchBuilder,
    pub(crate) opened: Instant,
    /// Each request, with the index of its first entry.
    pub(crate) requests: Vec<Request>,
}
