//! The push subscriptions that deliver nothing.

use std::fmt;

use quipu_client::{QueueName, monitor::Report};

/// An endpoint may fail now and then. This many failures in a row are a problem.
const MIN_FAILURES: u64 = 3;

/// The result of a subscription's latest deliveries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// No delivery has failed since the latest success.
    Active,
    /// The latest deliveries have failed.
    Failing {
        /// Their number.
        failures: u64,
        /// Why one of the latest has failed.
        cause: String,
    },
    /// The endpoint has responded with status 410.
    Disabled,
}

impl Delivery {
    /// Returns the state of one subscription, given those that are disabled.
    pub fn of(queue: &QueueName, disabled: &[QueueName], report: &Report) -> Self {
        let parts = report.failing_subscriptions.iter();
        let parts = parts.filter(|it| it.topic == queue.topic && it.group == queue.group);
        match parts.clone().next() {
            _ if disabled.contains(queue) => Self::Disabled,
            None => Self::Active,
            Some(first) => Self::Failing {
                failures: parts.map(|it| it.failures).sum(),
                cause: first.cause.clone(),
            },
        }
    }
}

/// A subscription that needs its owner's attention.
#[derive(Debug)]
pub struct BrokenWebhook {
    /// The queue of the subscription.
    pub queue: QueueName,
    delivery: Delivery,
}

/// Returns the subscriptions that are disabled, or whose deliveries only fail.
pub fn broken(disabled: &[QueueName], report: &Report) -> Vec<BrokenWebhook> {
    let failing = report.failing_subscriptions.iter().map(|it| QueueName {
        topic: it.topic.clone(),
        group: it.group.clone(),
    });
    let mut broken = Vec::<BrokenWebhook>::new();
    for queue in disabled.iter().cloned().chain(failing) {
        let delivery = Delivery::of(&queue, disabled, report);
        let is_brief =
            matches!(delivery, Delivery::Failing { failures, .. } if failures < MIN_FAILURES);
        if !is_brief && broken.iter().all(|it| it.queue != queue) {
            broken.push(BrokenWebhook { queue, delivery });
        }
    }
    broken
}

impl fmt::Display for BrokenWebhook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let QueueName { topic, group } = &self.queue;
        write!(f, "the webhook {group:?} of topic {topic} ")?;
        match &self.delivery {
            Delivery::Failing { failures, cause } => write!(
                f,
                "has failed {failures} times in a row ({cause}): repair its endpoint, or change it with `quipu push create --replace`"
            ),
            _ => f.write_str(
                "is disabled, because its endpoint responded with status 410: enable it with `quipu push create`, or delete it",
            ),
        }
    }
}
