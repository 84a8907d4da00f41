//! Routes dead letters through the dead-letter exchange of their queue.

use std::sync::Arc;

use futures::future::BoxFuture;
use quipu_coordinator::{group::GroupId, queue::Outgoing};
use quipu_metadata::BrokerError;
use quipu_model::batch::Record;
use quipu_queues::{LetterRouter, RoutedLetters};

use crate::{
    death::Death,
    exchanges::Exchanges,
    lane_table::Parcel,
    message::Message,
    publish::Routed,
    queue::Queue,
    ticket::{Share, Ticket},
};

impl Exchanges {
    /// Returns the dead letter with its queues, and whether it matches none.
    fn route_dead_letter(&self, queue: &Queue, message: &Message, death: Death) -> (Routed, bool) {
        let mut routed = self.route_now(&queue.vhost, message.died(queue, death, self.node.now()));
        let is_unroutable = routed.queues.is_empty();
        routed.queues.retain(|it| !routed.message.would_circle(it));
        (routed, is_unroutable)
    }

    /// Publishes a dead letter that is not stored anywhere, at most once.
    pub(crate) fn publish_dead_letter(
        self: &Arc<Self>,
        queue: &Queue,
        message: &Message,
        death: Death,
    ) {
        if queue.options.dead_letter_exchange.is_some()
            && let Ok(memory) = self.memory.take(message.size())
        {
            self.publish(
                self.route_dead_letter(queue, message, death).0,
                Ticket::unconfirmed(memory),
            );
        }
    }

    async fn deliver_to_volatile(&self, letters: Vec<Routed>, targets: Vec<Arc<Queue>>) {
        let ticket = Arc::new(Ticket::unconfirmed(quipu_node::MemoryPermit::default()));
        for (queue, node) in targets
            .iter()
            .filter_map(|it| Some((it, it.volatile_on()?)))
        {
            let call = |it: &Routed| {
                Parcel {
                    message: Arc::clone(&it.message),
                    queue: Arc::clone(queue),
                    delay: it.delay,
                    share: Share::of(&ticket),
                }
                .to_call()
            };
            // The queues of an unreachable node are lost.
            let _ = self
                .call_node(node, letters.iter().map(call).collect())
                .await;
        }
    }
}

impl LetterRouter for Exchanges {
    fn route<'a>(
        &'a self,
        group: &'a GroupId,
        letters: &'a [(Record, &'a Outgoing)],
        is_resent: bool,
    ) -> BoxFuture<'a, Result<RoutedLetters<'a>, BrokerError>> {
        Box::pin(async move {
            // A letter that is routed with an old topology would miss its queue for good.
            self.refresh().await?;
            let queue = self.topology.read().by_group.get(group).cloned();
            let Some(queue) = queue.filter(|it| it.options.dead_letter_exchange.is_some()) else {
                let others = Box::pin(async {});
                return Ok(RoutedLetters {
                    chosen: (0..letters.len()).collect(),
                    is_unroutable: !letters.is_empty(),
                    batches: Vec::new(),
                    others,
                });
            };
            let (mut same, mut is_unroutable) = (Vec::<Routed>::new(), false);
            let mut chosen = Vec::new();
            for (index, (record, failed)) in letters.iter().enumerate() {
                let message = Message::from_record(record.clone(), &queue);
                let (routed, matches_none) =
                    self.route_dead_letter(&queue, &message, Death::of(&failed.cause));
                match same.first() {
                    None => is_unroutable = matches_none,
                    Some(first) => {
                        let is_same = first
                            .queues
                            .iter()
                            .map(|it| it.name())
                            .eq(routed.queues.iter().map(|it| it.name()));
                        if !is_resent && (!is_same || matches_none != is_unroutable) {
                            // Later letters would overtake this one in a target that they share.
                            let is_shared = |it: &Arc<Queue>| {
                                first.queues.iter().any(|own| own.name() == it.name())
                            };
                            if routed.queues.iter().any(is_shared) {
                                break;
                            }
                            continue;
                        }
                    }
                }
                same.push(routed);
                chosen.push(index);
            }
            let (targets, now) = (
                same.first().map(|it| it.queues.clone()).unwrap_or_default(),
                self.node.now(),
            );
            let batch = |target: &Arc<Queue>| {
                let records = same
                    .iter()
                    .map(|it| it.message.to_record(target, it.delay, now));
                (target.resource.topic.clone(), records.collect())
            };
            Ok(RoutedLetters {
                chosen,
                is_unroutable,
                batches: targets
                    .iter()
                    .filter(|it| it.volatile_on().is_none())
                    .map(batch)
                    .collect(),
                others: Box::pin(self.deliver_to_volatile(same, targets)),
            })
        })
    }
}
