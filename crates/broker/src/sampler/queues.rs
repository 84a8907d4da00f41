//! Measures the queues of the partitions that this node leads.

use quipu_coordinator::queue::{DropReason, Outcomes};
use quipu_exchanges::Discard;
use quipu_queues::QueueName;

use super::Sampler;
use crate::statistics::GroupLag;

/// Returns one entry for each queue in each partition.
pub(super) async fn measure(sampler: &Sampler) -> Vec<(QueueName, GroupLag)> {
    let measured = sampler.queues.measure_queues().await;
    let lags = measured.into_iter().map(|(name, figures)| {
        if sampler.queues.group_config(&name.group).queue.follows_amqp {
            note_discards(sampler, &name, figures.outcomes);
        }
        let lag = GroupLag {
            is_queue: true,
            length: figures.length,
            retention_ratio: figures.retention_ratio,
            outcomes: figures.outcomes,
            ..GroupLag::default()
        };
        (name, lag)
    });
    lags.collect()
}

fn note_discards(sampler: &Sampler, queue: &QueueName, outcomes: Outcomes) {
    let (discards, place) = (&sampler.discards, queue.group.as_str());
    for (reason, discard) in [
        (DropReason::Expired, Discard::Expired),
        (DropReason::TooLong, Discard::MaxLength),
        (DropReason::Rejected, Discard::Rejected),
        (DropReason::DeliveryLimit, Discard::DeliveryLimit),
    ] {
        discards.note(discard, place, outcomes.dropped_for[reason as usize]);
    }
    // The others were dead letters when a policy took the exchange from their queue.
    let others = outcomes.dropped - outcomes.dropped_for.iter().sum::<u64>();
    discards.note(Discard::Unroutable, place, others);
}
