//! Routes dead letters through the dead-letter exchange of their queue.

use std::{collections::BTreeMap, sync::Arc};

use futures::future::{BoxFuture, join_all};
use quipu_coordinator::{
    group::GroupId,
    queue::{DropReason, Outgoing},
};
use quipu_metadata::{BrokerError, Reason};
use quipu_model::batch::Record;
use quipu_queues::{Discarded, Grouping, LetterRouter, RoutedLetters};
use tokio::sync::oneshot;

use crate::{
    death::Death,
    discards::Discard,
    message::Message,
    parcel::Parcel,
    queue::Queue,
    router::{Router, Target},
};

/// Routes the stored dead letters of the queues that this node leads.
#[derive(Debug)]
pub(crate) struct DeadLetters(pub(crate) Arc<Router>);

fn is_same(a: &[Target], b: &[Target]) -> bool {
    a.iter()
        .map(|it| it.queue.name())
        .eq(b.iter().map(|it| it.queue.name()))
}

fn no_route(queue: &Queue) -> BrokerError {
    let message = format!(
        "the dead letters of {queue} match no queue, and wait for one: bind a queue to its dead-letter exchange"
    );
    BrokerError::new(Reason::UnknownTopic, message)
}

impl LetterRouter for DeadLetters {
    fn route<'a>(
        &'a self,
        group: &'a GroupId,
        letters: &'a [(Record, &'a Outgoing)],
        grouping: Grouping,
    ) -> BoxFuture<'a, Result<RoutedLetters, BrokerError>> {
        Box::pin(async move {
            let (router, mut all) = (&self.0, RoutedLetters::default());
            // A letter that is routed with an old topology would miss its queue for good.
            router.topology.refresh().await?;
            let queue = router.topology.read().by_group.get(group).cloned();
            let Some(queue) = queue.filter(|it| it.options.dead_letter_exchange.is_some()) else {
                (all.count, all.unroutable) = (letters.len(), (0..letters.len()).collect());
                return Ok(all);
            };
            // A deletion waits for the letters of its queue.
            let keeps_letters = queue.options.keeps_letters
                && queue.is_live()
                && !queue.is_closing(&router.topology.node.metadata.image());
            let mut topics = BTreeMap::<_, (Vec<usize>, Vec<Parcel>)>::new();
            let (mut nodes, mut first) = (BTreeMap::<_, Vec<Parcel>>::new(), None);
            for (index, (record, failed)) in letters.iter().enumerate() {
                let (message, death) = (
                    Message::from_record(record.clone(), &queue),
                    Death::of(&failed.cause),
                );
                let (mut routed, mut is_unroutable) =
                    router.route_dead_letter(&queue, &message, death).await?;
                match grouping {
                    _ if !(is_unroutable && keeps_letters) => {}
                    Grouping::Repeated if first.is_some() => {}
                    Grouping::Repeated => return Err(no_route(&queue)),
                    Grouping::Mixed | Grouping::Alike => {
                        all.waiting.push(index);
                        continue;
                    }
                }
                let first = first.get_or_insert_with(|| (routed.targets.clone(), is_unroutable));
                match grouping {
                    _ if is_same(&first.0, &routed.targets) && first.1 == is_unroutable => {}
                    Grouping::Mixed => all.is_mixed = true,
                    Grouping::Alike => break,
                    Grouping::Repeated => (routed.targets, is_unroutable) = first.clone(),
                }
                all.count = index + 1;
                if routed.targets.is_empty() && !is_unroutable {
                    router
                        .owners
                        .local
                        .discards
                        .note(Discard::Cycle, queue.name(), 1);
                }
                if let Some(exchange) = queue.delays_for().filter(|_| is_unroutable) {
                    let discards = &router.owners.local.discards;
                    discards.note(Discard::Unroutable, exchange, 1);
                }
                all.unroutable.extend(is_unroutable.then_some(index));
                for Target { queue, key } in &routed.targets {
                    let parcel = Parcel::new(&routed, queue);
                    if let Some(node) = queue.volatile_on() {
                        nodes.entry(node).or_default().push(parcel);
                        continue;
                    }
                    let missing = || BrokerError::unknown_topic(queue.resource.topic.as_str());
                    let part = topics.entry(key.ok_or_else(missing)?.topic).or_default();
                    part.0.push(index);
                    part.1.push(parcel);
                }
            }
            if first.is_none() && !all.waiting.is_empty() {
                return Err(no_route(&queue));
            }
            for (topic, (indexes, parcels)) in topics {
                all.parts.push((topic, indexes, Box::new(parcels)));
            }
            let owners = Arc::clone(&router.owners);
            all.others = Some(Box::pin(async move {
                for (node, parcels) in nodes {
                    let delivered = parcels.into_iter().map(|parcel| {
                        let (sender, ended) = oneshot::channel::<()>();
                        let discards = Arc::clone(&owners.local.discards);
                        owners.enqueue(node, parcel.to_call(), move |reply| {
                            let name = parcel.queue.name();
                            match reply {
                                Ok(it) => {
                                    discards.note(Discard::Refused, name, it.is_refused.into())
                                }
                                // The queues of an unreachable node are lost.
                                Err(_) => discards.note(Discard::Unreachable, name, 1),
                            }
                            drop(sender);
                        });
                        ended
                    });
                    join_all(Vec::from_iter(delivered)).await;
                }
            }));
            Ok(all)
        })
    }

    fn note(&self, group: &GroupId, discarded: Discarded) {
        let discards = &self.0.owners.local.discards;
        let note = |reason, messages| discards.note(reason, group.as_str(), messages);
        let outcomes = match discarded {
            Discarded::Purged(messages) => return note(Discard::Purged, messages),
            Discarded::Deleted(messages) => return note(Discard::Deleted, messages),
            Discarded::Dropped(outcomes) => outcomes,
        };
        for (reason, discard) in [
            (DropReason::Expired, Discard::Expired),
            (DropReason::TooLong, Discard::MaxLength),
            (DropReason::Rejected, Discard::Rejected),
            (DropReason::DeliveryLimit, Discard::DeliveryLimit),
        ] {
            note(discard, outcomes.dropped_for[reason as usize]);
        }
        // The others were dead letters when a policy took the exchange from their queue.
        let known: u64 = outcomes.dropped_for.iter().sum();
        note(Discard::Unroutable, outcomes.dropped - known);
    }
}
