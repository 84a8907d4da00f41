//! Queues that expire or are deleted, and are declared again. Each name has one client.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use quipu_broker::Reason;
use tokio::time::Instant;

use super::{Work, requests, stale::Held, topology::Rules};
use crate::{
    brokers::{PROGRESS_TIMEOUT, client::Client, fronts::insist},
    trace::note,
};

impl Work {
    /// Returns a queue with an exchange of its own, whose dead letters go to lasting queues.
    fn transient(&self, client: &mut Client, name: String) -> Rules {
        let exchanges = self.account.lock().exchanges();
        Rules {
            dead_letter_exchange: Some(client.rng.pick(&exchanges).clone()),
            ..Rules::plain(name.clone(), name)
        }
    }

    /// Delays messages as Symfony Messenger does: their queue expires soon after them.
    pub(super) async fn delay(self, mut client: Client, number: usize) {
        let (ttl_ms, spare_ms) = (client.rng.within(50..2000), client.rng.within(1500..4000));
        let rules = &Rules {
            ttl_ms: Some(ttl_ms),
            expires_ms: Some(ttl_ms + spare_ms),
            ..self.transient(&mut client, format!("delay-{number}"))
        };
        let queue = self.account.lock().add_queue(rules.clone());
        while !self.ending.has_begun() {
            // The queue often expires at about the time of the next declaration.
            client.pause(0..2 * (ttl_ms + spare_ms)).await;
            let (node, declared_at) = (client.any_node(), Instant::now());
            let declaring = client.on(node, |session| requests::declare(session, rules));
            let declared = declaring.await;
            note!(
                client.cluster.trace,
                "declare {} on node {node}: {declared:?}",
                rules.name
            );
            if declared.is_err() {
                continue;
            }
            let numbers = self.publish(&mut client, &rules.source, Some(queue)).await;
            let is_late = declared_at.elapsed() + Duration::from_millis(100)
                > Duration::from_millis(spare_ms);
            if is_late || client.cluster.steps_clocks.load(Relaxed) {
                for number in numbers {
                    self.account.lock().sent(number).ends_with_queue = Some("x-expires");
                }
            }
        }
    }

    /// Fills a queue, consumes some or all of its messages, and deletes it.
    pub(super) async fn recreate(self, mut client: Client, number: usize) {
        let (mut round, mut stale) = (0, None);
        while !self.ending.has_begun() {
            round += 1;
            client.pause(100..3000).await;
            let rules = &match client.rng.per_mille(300) {
                // A node that is out of reach can keep its queue, so the name must be new.
                true => Rules {
                    is_volatile: true,
                    ..Rules::plain(
                        format!("volatile-{number}-{round}"),
                        format!("volatile-{number}-{round}"),
                    )
                },
                false => Rules {
                    auto_delete: number == 1,
                    ..self.transient(&mut client, format!("again-{number}"))
                },
            };
            let queue = self.account.lock().add_queue(rules.clone());
            let subject = format!("declare {} as queue {queue}", rules.name);
            insist(&mut client, &subject, |it| requests::declare(it, rules)).await;
            let mut numbers = Vec::new();
            for _ in 0..client.rng.within(1..4) {
                numbers.extend(self.publish(&mut client, &rules.source, Some(queue)).await);
            }
            if !rules.is_volatile {
                stale = Held::succeed(&mut client, &rules.name, stale).await.ok();
            }
            let event = self.drain(&mut client, (queue, rules), &numbers).await;
            for number in numbers {
                let mut account = self.account.lock();
                let message = account.sent(number);
                // A rejection without a confirmation may have left its message in the queue.
                message.ends_with_queue = event.or(message.is_in_doubt(queue).then_some("deleted"));
            }
            let subject = format!("delete {}", rules.name);
            insist(&mut client, &subject, |it| requests::delete(it, rules)).await;
        }
    }

    /// Consumes the messages. Returns the event that excuses the others, if there is one.
    async fn drain(
        &self,
        client: &mut Client,
        (queue, rules): (usize, &Rules),
        numbers: &[usize],
    ) -> Option<&'static str> {
        let (is_hasty, mut deadline) = (client.rng.per_mille(300), None);
        loop {
            let node = client.any_node();
            match self.consume_once(client, node, queue).await {
                Err(error) if rules.is_volatile && error.reason == Reason::UnknownTopic => {
                    return Some("lost with its node");
                }
                _ if is_hasty => return Some("deleted"),
                _ => client.pause(10..300).await,
            }
            if self.ending.has_begun() {
                deadline.get_or_insert(Instant::now() + PROGRESS_TIMEOUT);
            }
            let waits = |number: &usize| self.account.lock().sent(*number).waits_in(queue);
            if !numbers.iter().any(waits) || deadline.is_some_and(|it| it < Instant::now()) {
                return None;
            }
        }
    }
}
