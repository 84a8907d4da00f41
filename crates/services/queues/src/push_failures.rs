//! The failed deliveries of a push subscription on this node.

use parking_lot::Mutex;
use quipu_proto::v1::FailingSubscription;

use crate::messages::QueueName;

/// The failures since the latest success.
#[derive(Debug, Default)]
pub(crate) struct PushFailures(Mutex<Option<FailingSubscription>>);

impl PushFailures {
    pub(crate) fn count(&self, queue: &QueueName, cause: &str) {
        let mut failing = self.0.lock();
        *failing = Some(FailingSubscription {
            topic: queue.topic.to_string(),
            group: queue.group.to_string(),
            failures: failing.as_ref().map_or(0, |it| it.failures) + 1,
            cause: cause.to_owned(),
        });
    }

    pub(crate) fn clear(&self) {
        *self.0.lock() = None;
    }

    /// Returns `None` if the latest delivery has succeeded.
    pub(crate) fn read(&self) -> Option<FailingSubscription> {
        self.0.lock().clone()
    }
}
