//! Consumers and `basic.get`.

use std::{sync::Arc, time::Duration};

use bytes::BytesMut;
use quipu_broker::api::amqp::{
    ConsumerOptions, Deliveries, Message, NewConsumer, Queue, REPLY_TO, Receiver, Registration,
};
use tokio::time::{Instant, timeout};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use super::{Channel, Verdict};
use crate::{
    credit::Credit,
    error::{Code, Result},
    pump::{Event, EventKind, Holder, Pump},
    wire::{Consume, Reply, put_content},
};

/// Each consumer has a task. A volatile queue counts only its own memory.
const MAX_CONSUMERS: usize = 16_384;
/// `basic.get` looks again if a queue has waiting messages that it could not lock.
const GET_ATTEMPTS: usize = 50;
const GET_BACKOFF: Duration = Duration::from_millis(20);

pub(super) struct Consumer {
    pub(super) holder: Arc<Holder>,
    registration: Arc<Registration>,
    stop: CancellationToken,
    pump: AbortOnDropHandle<()>,
}

impl Consumer {
    pub(super) fn request_stop(&self) {
        self.stop.cancel();
    }

    pub(super) async fn stop(self) -> Arc<Registration> {
        self.stop.cancel();
        // After a panic, the locks of its last request expire.
        let _ = self.pump.await;
        self.registration
    }
}

impl Channel {
    pub(super) fn set_prefetch(&mut self, size: u32, count: u16, global: bool) -> Result<()> {
        if size != 0 {
            return Err(Code::NotImplemented.error(format!("prefetch_size!=0 ({size})")));
        }
        if global {
            self.credit.set_limit(count);
        } else {
            self.prefetch = count;
            let existing = self
                .consumers
                .values()
                .filter(|_| self.link.terms.changes_prefetch);
            existing
                .filter_map(|it| it.holder.credits.as_ref())
                .for_each(|it| it.0.set_limit(count));
        }
        self.reply(true, Reply::QOS_OK, |it| it);
        Ok(())
    }

    async fn queue_of(&mut self, request: &Consume) -> Result<Arc<Queue>> {
        if request.queue != REPLY_TO {
            let queue = self.find_queue(&request.queue, false).await?;
            // This applies the limits of the queue to the messages from before the consumer.
            self.link.calls().counts(&queue).await?;
            return Ok(queue);
        }
        match (&self.reply_consumer, request.no_ack) {
            (Some(_), _) => Err(Code::PreconditionFailed.error("reply consumer already set")),
            (None, false) => {
                Err(Code::PreconditionFailed.error("reply consumer cannot acknowledge"))
            }
            (None, true) => Ok(self.link.calls().declare_reply_queue()?),
        }
    }

    pub(super) async fn consume(&mut self, request: Consume) -> Result<()> {
        let tag: Arc<str> = match &*request.tag {
            "" => format!("amq.ctag-{:022x}", rand::random::<u128>() >> 40).into(),
            given => given.into(),
        };
        if self.consumers.contains_key(&tag) {
            return Err(Code::NotAllowed.error(format!("attempt to reuse consumer tag '{tag}'")));
        }
        if self.consumers.len() >= MAX_CONSUMERS {
            return Err(Code::NotAllowed.error(format!(
                "reached maximum ({MAX_CONSUMERS}) of consumers per channel"
            )));
        }
        let (queue, own) = (self.queue_of(&request).await?, Credit::default());
        own.set_limit(self.prefetch);
        let options = ConsumerOptions::parse(&request.arguments, &queue.to_string())?;
        let holder = Holder::new(
            Arc::clone(&queue),
            options,
            (!request.no_ack).then(|| (own, Arc::clone(&self.credit))),
        );
        let mut receiver = Receiver::new(&self.link.session, &queue, &holder.member)?;
        if queue.options.has_single_consumer {
            receiver.keep_order(&holder.member);
        }
        let new = NewConsumer {
            tag: tag.to_string(),
            exclusive: request.exclusive || request.queue == REPLY_TO,
            prefetch: self.prefetch.into(),
            priority: options.priority,
            ..NewConsumer::default()
        };
        let (registration, stop) = (
            Arc::new(self.link.calls().register(queue, new).await?),
            CancellationToken::new(),
        );
        registration.set_room(true);
        self.reply(request.waits, Reply::CONSUME_OK, |it| it.text(&*tag));
        let pump = Pump {
            link: Arc::clone(&self.link),
            tag: Arc::clone(&tag),
            holder: Arc::clone(&holder),
            registration: Arc::clone(&registration),
            events: self.events.0.clone(),
            stop: stop.clone(),
        };
        if request.queue == REPLY_TO {
            self.reply_consumer = Some(Arc::clone(&tag));
        }
        let (link, mut running) = (Arc::clone(&self.link), Box::pin(pump.run(receiver)));
        let pump =
            AbortOnDropHandle::new(tokio::spawn(
                async move { link.metered(running.as_mut()).await },
            ));

        self.consumers.insert(
            tag,
            Consumer {
                holder,
                registration,
                stop,
                pump,
            },
        );
        Ok(())
    }

    /// Ends a consumer. Its deliveries stay open.
    pub(super) async fn cancel(&mut self, tag: &str) {
        let Some(consumer) = self.consumers.remove(tag) else {
            return;
        };
        self.reply_consumer.take_if(|it| **it == *tag);
        let (queue, registration) = (Arc::clone(&consumer.holder.queue), consumer.stop().await);
        self.return_undelivered();
        self.deliveries.finish().await;
        self.link.calls().end_consumer(&registration).await;
        self.forget_if_gone(&queue).await;
    }

    /// Returns the messages that ended consumers have taken. The events of the others stay.
    pub(super) fn return_undelivered(&mut self) {
        let events: Vec<_> = std::iter::from_fn(|| self.events.1.try_recv().ok()).collect();
        for event in events {
            match self.is_consuming(&event) {
                true => drop(self.events.0.send(event)),
                false => self.return_messages(event),
            }
        }
    }

    fn is_consuming(&self, event: &Event) -> bool {
        self.consumers
            .get(&event.tag)
            .is_some_and(|it| Arc::ptr_eq(&it.holder, &event.holder))
    }

    fn return_messages(&mut self, event: Event) {
        if let EventKind::Taken(taken, _) = event.kind {
            for delivery in taken.messages {
                self.deliveries
                    .settle(&event.holder, delivery.receipt, Verdict::Requeue);
            }
        }
    }

    pub(super) async fn on_event(&mut self, event: Event) -> Result<()> {
        if !self.is_consuming(&event) {
            self.return_messages(event);
            return Ok(());
        }
        let Event { tag, holder, kind } = event;
        match kind {
            EventKind::Taken(taken, _sent) => self.deliver(
                &holder,
                holder.credits.is_none(),
                taken,
                |out, channel, number, is_repeated, message| {
                    Reply::DELIVER.put(out, channel, |it| {
                        it.text(&*tag)
                            .tag(number)
                            .flag(is_repeated)
                            .address(message)
                    });
                },
            ),
            EventKind::QueueDeleted => {
                Box::pin(self.cancel(&tag)).await;
                self.reply(self.link.terms.knows_cancel, Reply::CANCEL, |it| {
                    it.text(&*tag).flag(true)
                });
            }
            EventKind::Failed(error) => return Err(error),
        }
        Ok(())
    }

    /// `put_method` receives the channel, the delivery tag and whether it is a redelivery.
    fn deliver(
        &mut self,
        holder: &Arc<Holder>,
        no_ack: bool,
        taken: Deliveries,
        put_method: impl Fn(&mut BytesMut, u16, u64, bool, &Message),
    ) {
        let (link, now) = (&*self.link, Instant::now());
        // Each message gets a tag even if the connection takes no more frames. Only messages with a
        // tag return to their queue.
        let has_ended = link.outbox.has_ended();
        let tags: Vec<_> = taken
            .messages
            .iter()
            .map(|it| {
                self.deliveries
                    .add(holder, it.receipt, no_ack && !has_ended, now)
            })
            .collect();
        link.outbox
            .add(Some(taken.memory.unwrap_or_default()), |out| {
                for (delivery, tag) in taken.messages.iter().zip(tags) {
                    put_method(
                        out,
                        self.number,
                        tag,
                        delivery.receipt.delivery > 1,
                        &delivery.message,
                    );
                    put_content(out, self.number, &delivery.message, link.terms.frame_max);
                }
            });
    }

    pub(super) async fn get(&mut self, name: &str, no_ack: bool) -> Result<()> {
        let queue = self.find_queue(name, false).await?;
        let known = self.getter.take().filter(|it| it.queue.id() == queue.id());
        let new = || Holder::new(Arc::clone(&queue), ConsumerOptions::default(), None);
        let holder = Arc::clone(self.getter.insert(known.unwrap_or_else(new)));
        let mut receiver = Receiver::new(&self.link.session, &queue, &holder.member)?;
        for attempt in 0..GET_ATTEMPTS {
            let waiting = self.link.calls().counts(&queue).await?.waiting;
            if waiting == 0 {
                break;
            }
            if attempt > 0 {
                let _ = timeout(GET_BACKOFF, receiver.ready()).await;
            }
            let taken = receiver.take(1).await?;
            if !taken.messages.is_empty() {
                self.deliver(
                    &holder,
                    no_ack,
                    taken,
                    |out, channel, number, is_repeated, message| {
                        Reply::GET_OK.put(out, channel, |it| {
                            it.tag(number)
                                .flag(is_repeated)
                                .address(message)
                                .long(waiting - 1)
                        });
                    },
                );
                return Ok(());
            }
        }
        self.reply(true, Reply::GET_EMPTY, |it| it.text(""));
        Ok(())
    }
}
