//! The task of a consumer: takes messages from its queue while it has credit.

use std::{
    sync::{Arc, atomic::AtomicUsize},
    time::Duration,
};

use futures::FutureExt;
use quipu_broker::api::{
    MemberId,
    amqp::{
        ConsumerEnd, ConsumerOptions, Deliveries, ExchangeError, Queue, Receiver, Refusal,
        Registration,
    },
};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{
    credit::Credit,
    error::{Code, Error},
    link::Link,
    turns::{Turn, Turns},
};

const MAX_MESSAGES: u32 = 1024;
const RETRY_BACKOFF: Duration = Duration::from_millis(250);
/// The time after which a consumer counts as blocked if its channel is busy with another method.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// The member of a queue that holds the locks of deliveries.
#[derive(Debug)]
pub(crate) struct Holder {
    pub(crate) queue: Arc<Queue>,
    pub(crate) member: MemberId,
    pub(crate) options: ConsumerOptions,
    /// The credit of the consumer and of its channel. `None` if no limit applies to the deliveries.
    pub(crate) credits: Option<(Credit, Arc<Credit>)>,
    /// The number of its requests with settlements that are in flight.
    pub(crate) requests: AtomicUsize,
}

impl Holder {
    pub(crate) fn new(
        queue: Arc<Queue>,
        options: ConsumerOptions,
        credits: Option<(Credit, Arc<Credit>)>,
    ) -> Arc<Self> {
        Arc::new(Self {
            queue,
            member: MemberId::generate(Queue::MEMBER_PREFIX),
            options,
            credits,
            requests: AtomicUsize::new(0),
        })
    }

    fn has_credit(&self) -> bool {
        let credits = self.credits.as_ref();
        credits.is_none_or(|(own, channel)| own.has_free() && channel.has_free())
    }

    fn take_credit(&self, most: u32) -> u32 {
        let Some((own, channel)) = &self.credits else {
            return most;
        };
        let wanted = own.take(most);
        let granted = channel.take(wanted);
        own.give_back(wanted - granted);
        granted
    }

    pub(crate) fn give_credit(&self, count: u32) {
        if let Some((own, channel)) = &self.credits {
            own.give_back(count);
            channel.give_back(count);
        }
    }
}

#[derive(Debug)]
pub(crate) struct Event {
    pub(crate) tag: Arc<str>,
    pub(crate) holder: Arc<Holder>,
    pub(crate) kind: EventKind,
}

#[derive(Debug)]
pub(crate) enum EventKind {
    /// The pump continues when the sender is dropped.
    Taken(Deliveries, oneshot::Sender<()>),
    QueueDeleted,
    Failed(Error),
}

pub(crate) struct Pump {
    pub(crate) link: Arc<Link>,
    pub(crate) tag: Arc<str>,
    pub(crate) holder: Arc<Holder>,
    pub(crate) registration: Arc<Registration>,
    pub(crate) events: mpsc::UnboundedSender<Event>,
    pub(crate) stop: CancellationToken,
}

impl Pump {
    pub(crate) async fn run(self, receiver: Receiver) {
        let end = tokio::select! {
            result = self.pump(receiver) => result.map(|error| match error.refusal {
                Refusal::NotFound => EventKind::QueueDeleted,
                _ => EventKind::Failed(error.into()),
            }),
            end = Box::pin(self.registration.ended()) => Some(match end {
                ConsumerEnd::QueueDeleted => EventKind::QueueDeleted,
                ConsumerEnd::Overrun => EventKind::Failed(self.holder.queue.overrun().into()),
                ConsumerEnd::Forgotten => EventKind::Failed(Code::ConnectionForced.error("the cluster has not reached this node for some time, and has ended its consumers: connect again")),
            }),
        };
        self.registration.set_room(false);
        if let Some(kind) = end {
            self.report(kind);
        }
    }

    fn report(&self, kind: EventKind) {
        // The channel waits for the end of its pumps.
        drop(self.events.send(Event {
            tag: Arc::clone(&self.tag),
            holder: Arc::clone(&self.holder),
            kind,
        }));
    }

    /// Returns `None` when it is stopped. That does not interrupt a request, whose messages would
    /// stay locked.
    async fn pump(&self, mut receiver: Receiver) -> Option<ExchangeError> {
        self.stop
            .run_until_cancelled(Box::pin(self.registration.activated()))
            .await?;
        let turns = self.link.shared.turns_of(&self.holder.queue);
        // A consumer with a share leaves the line, and doubles its share while the queue has more.
        let (mut share, mut turn) = (None, None);
        loop {
            let waiting = self.wait(&mut receiver, (&turns, &mut turn), share);
            let granted = self.stop.run_until_cancelled(waiting).await?;
            let result = receiver.take(granted).await;
            let count = result.as_ref().map_or(0, |it| it.messages.len() as u32);
            turns.taken(count);
            // A consumer that has found nothing keeps its place.
            turn.take_if(|_| count > 0 || result.is_err());
            self.holder.give_credit(granted - count);
            // A prefetch that is used up already keeps a consumer from taking too much.
            let leaves_line = count == granted
                && (turns.has_backlog() || !self.holder.has_credit() || !self.has_rivals());
            share = leaves_line.then(|| (2 * count).min(MAX_MESSAGES));
            match result {
                Ok(_) if count == 0 => {}
                Ok(taken) => {
                    let (sent, is_sent) = oneshot::channel();
                    self.report(EventKind::Taken(taken, sent));
                    self.stop
                        .run_until_cancelled(self.wait_for_channel(is_sent))
                        .await?;
                }
                Err(error) if error.refusal == Refusal::Unavailable => {
                    self.registration.set_room(false);
                    self.stop.run_until_cancelled(sleep(RETRY_BACKOFF)).await?
                }
                Err(error) => return Some(error),
            }
        }
    }

    async fn wait_for_channel(&self, mut is_sent: oneshot::Receiver<()>) {
        if timeout(SEND_TIMEOUT, &mut is_sent).await.is_err() {
            self.registration.set_room(false);
            let _ = is_sent.await;
        }
    }

    fn has_rivals(&self) -> bool {
        !self.holder.queue.options.has_single_consumer && self.registration.has_rivals()
    }

    /// Waits until the client can take messages and the queue may have some that no consumer with a
    /// higher priority can take. Returns the credit.
    async fn wait<'a>(
        &self,
        receiver: &mut Receiver,
        (turns, turn): (&'a Turns, &mut Option<Turn<'a>>),
        share: Option<u32>,
    ) -> u32 {
        loop {
            let is_blocked = !self.holder.has_credit()
                || self.link.outbox.has_room().now_or_never().is_none()
                || !receiver.throttle_time().is_zero();
            if is_blocked {
                // A consumer that waited for its client during its turn would delay its rivals.
                *turn = None;
                self.registration.set_room(false);
            }
            if turn.is_none() {
                self.wait_for_client(receiver).await;
                self.registration.set_room(true);
            }
            if share.is_some() {
                // This adds the partitions that have received messages meanwhile.
                receiver.ready().now_or_never();
            } else {
                if turn.is_none() {
                    *turn = Some(turns.wait().await);
                }
                let started = Instant::now();
                receiver.ready().await;
                turns.waited(started.elapsed());
            }
            if self.registration.is_displaced() {
                *turn = None;
                Box::pin(self.registration.hand_over()).await;
                continue;
            }
            if let Some(node) = self.registration.outranked_on().await {
                *turn = None;
                self.registration.give_way(node).await;
                continue;
            }
            let most = match self.has_rivals() {
                true => share.unwrap_or_else(|| turns.share()),
                false => MAX_MESSAGES,
            };
            match self.holder.take_credit(most) {
                0 => {}
                granted => return granted,
            }
        }
    }

    async fn wait_for_client(&self, receiver: &mut Receiver) {
        if let Some((own, channel)) = &self.holder.credits {
            own.is_free().await;
            channel.is_free().await;
        }
        self.link.outbox.has_room().await;
        let throttle = receiver.throttle_time();
        if !throttle.is_zero() {
            sleep(throttle).await;
        }
    }
}
