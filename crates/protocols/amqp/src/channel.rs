//! The task of a channel: performs its methods in order.

mod ack_delay;
mod confirms;
mod consume;
mod declare;
mod publish;
mod settle;

use std::{
    collections::HashMap,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures::future::OptionFuture;
use quipu_broker::api::{MemoryPermit, amqp::Message};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until},
};

use self::{
    confirms::Confirms,
    consume::Consumer,
    publish::Mode,
    settle::{Deliveries, Verdict},
};
use crate::{
    credit::Credit,
    error::{Code, Error, Result},
    link::Link,
    pump::{Event, Holder},
    wire::{Arguments, Method, PUBLISH, Reply},
};

/// A lock lasts for 30 seconds. A renewal can therefore wait for a failover.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
/// The number of commands after which a channel sends its settlements and confirms.
const MAX_COMMANDS: usize = 256;

#[derive(Debug)]
pub(crate) struct Publish {
    pub(crate) message: Message,
    pub(crate) mandatory: bool,
    pub(crate) memory: MemoryPermit,
}

/// Each command holds a part of its connection's window.
#[derive(Debug)]
pub(crate) enum Command {
    Method((u16, u16), Method, MemoryPermit),
    Publish(Publish),
    /// A message that the connection has not accepted.
    Refuse(Error, MemoryPermit),
}

/// The reason why a channel ends.
enum End {
    Closed,
    ConnectionEnded,
    Failed(Error),
}

impl From<Error> for End {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

pub(crate) struct Channel {
    link: Arc<Link>,
    number: u16,
    mode: Mode,
    confirms: Confirms,
    deliveries: Deliveries,
    consumers: HashMap<Arc<str>, Consumer>,
    events: (mpsc::UnboundedSender<Event>, mpsc::UnboundedReceiver<Event>),
    /// The limit for each new consumer, and that for all together.
    prefetch: u16,
    credit: Arc<Credit>,
    /// The holder of the last `basic.get`.
    getter: Option<Arc<Holder>>,
    /// The queue that an empty name refers to.
    last_queue: String,
    /// The tag of the consumer of direct replies.
    reply_consumer: Option<Arc<str>>,
}

impl Channel {
    pub(crate) async fn run(
        link: Arc<Link>,
        number: u16,
        mut inbox: mpsc::UnboundedReceiver<Command>,
    ) {
        let mut channel = Self {
            deliveries: Deliveries::new(&link),
            link,
            number,
            mode: Mode::Plain,
            confirms: Confirms::default(),
            consumers: HashMap::new(),
            events: mpsc::unbounded_channel(),
            prefetch: 0,
            credit: Arc::default(),
            getter: None,
            last_queue: String::new(),
            reply_consumer: None,
        };
        let Err(end) = channel.serve(&mut inbox).await;
        let link = Arc::clone(&channel.link);
        if let End::Failed(error) = &end
            && !error.closes_only_channel()
        {
            link.fail(error.clone());
        }
        let is_excused = match &end {
            End::Closed => false,
            End::ConnectionEnded => link.is_excused.load(Relaxed),
            End::Failed(error) => error.code.is_brokers_fault(),
        };
        // A worker whose handler fails often closes in an orderly way.
        let verdict = match is_excused {
            true => Verdict::Requeue,
            false => Verdict::Retry,
        };
        Box::pin(channel.release(verdict)).await;
        let mut is_asked = matches!(end, End::Closed);
        if let End::Failed(error) = end
            && error.closes_only_channel()
        {
            link.outbox
                .reply(number, Reply::CHANNEL_CLOSE, |it| it.error(&error));
            // The connection passes nothing on after the client's `close` or `close-ok`.
            while let Some(command) = inbox.recv().await {
                is_asked = matches!(command, Command::Method(_, Method::ChannelClose, _));
            }
        }
        if is_asked {
            link.outbox.reply(number, Reply::CHANNEL_CLOSE_OK, |it| it);
        }
    }

    async fn serve(
        &mut self,
        inbox: &mut mpsc::UnboundedReceiver<Command>,
    ) -> Result<std::convert::Infallible, End> {
        let mut renewal = std::pin::pin!(sleep_until(Instant::now() + RENEWAL_INTERVAL));
        loop {
            let acks_due = self.deliveries.deadline();
            tokio::select! {
                first = inbox.recv() => {
                    self.perform(first.ok_or(End::ConnectionEnded)?).await?;
                    for _ in 1..MAX_COMMANDS {
                        let Ok(command) = inbox.try_recv() else { break };
                        self.perform(command).await?;
                    }
                }
                () = self.confirms.arrived() => self.send_confirms()?,
                Some(event) = self.events.1.recv() => self.on_event(event).await?,
                _ = self.deliveries.request_ended() => {}
                Some(()) = OptionFuture::from(acks_due.map(sleep_until)) => {}
                () = &mut renewal, if self.deliveries.has_open() => {
                    self.deliveries.check_timeouts(renewal.deadline().elapsed())?;
                    self.deliveries.renew(RENEWAL_INTERVAL);
                    renewal.as_mut().reset(Instant::now() + RENEWAL_INTERVAL);
                }
            }
            self.deliveries.send_due();
        }
    }

    async fn perform(&mut self, command: Command) -> Result<(), End> {
        // A consumer that this task has woken runs on the same thread, and only after it yields.
        tokio::task::coop::consume_budget().await;
        // Another command can wait for long, even for the space that acknowledgements free.
        if self.deliveries.deadline().is_some()
            && !matches!(command, Command::Method(_, Method::Ack { .. }, _))
        {
            self.deliveries.send();
        }
        let (id, result) = match command {
            Command::Publish(publish) => (PUBLISH, self.publish(publish).await),
            Command::Refuse(error, _window) => (PUBLISH, Err(error)),
            Command::Method(_, Method::ChannelClose, _) => return Err(End::Closed),
            Command::Method(id, Method::Ack { tag, multiple }, _) => {
                (id, self.decide(tag, multiple, Verdict::Accept))
            }
            Command::Method(
                id,
                Method::Nack {
                    tag,
                    multiple,
                    requeue,
                },
                _,
            ) => (
                id,
                self.decide(
                    tag,
                    multiple,
                    if requeue {
                        Verdict::Nack
                    } else {
                        Verdict::Reject
                    },
                ),
            ),
            Command::Method(id, Method::Reject { tag, requeue }, _) => (
                id,
                self.decide(
                    tag,
                    false,
                    if requeue {
                        Verdict::Retry
                    } else {
                        Verdict::Reject
                    },
                ),
            ),
            Command::Method(id, method, _window) => (id, Box::pin(self.answer(method)).await),
        };
        Ok(result.map_err(|it| it.during(id))?)
    }

    /// Performs a method that has a reply.
    async fn answer(&mut self, method: Method) -> Result<()> {
        match method {
            Method::ChannelFlow { active: true } => {
                self.reply(true, Reply::FLOW_OK, |it| it.flag(true))
            }
            Method::ChannelFlow { active: false } => {
                return Err(Code::NotImplemented.error("active=false"));
            }
            Method::AccessRequest => self.reply(true, Reply::ACCESS_OK, |it| it.short(1)),
            Method::ExchangeDeclare {
                exchange,
                passive,
                waits,
            } => self.declare_exchange(exchange, passive, waits).await?,
            Method::ExchangeDelete {
                name,
                if_unused,
                waits,
            } => {
                self.link.calls().delete_exchange(&name, if_unused).await?;
                self.reply(waits, Reply::EXCHANGE_DELETE_OK, |it| it);
            }
            Method::Bind {
                binding,
                is_added,
                waits,
            } => self.bind(binding, is_added, waits).await?,
            Method::QueueDeclare {
                declaration,
                passive,
                waits,
            } => self.declare_queue(declaration, passive, waits).await?,
            Method::QueuePurge { name, waits } => self.purge_queue(&name, waits).await?,
            Method::QueueDelete {
                name,
                if_unused,
                if_empty,
                waits,
            } => {
                self.delete_queue(&name, (if_unused, if_empty), waits)
                    .await?
            }
            Method::Qos {
                size,
                count,
                global,
            } => self.set_prefetch(size, count, global)?,
            Method::Consume(request) => self.consume(request).await?,
            Method::Cancel { tag, waits } => {
                self.cancel(&tag).await;
                self.reply(waits, Reply::CANCEL_OK, |it| it.text(&tag));
            }
            Method::Get { queue, no_ack } => self.get(&queue, no_ack).await?,
            Method::Recover { requeue: false, .. } => {
                return Err(Code::NotImplemented.error("requeue=false"));
            }
            Method::Recover { waits, .. } => {
                self.deliveries.return_all(Verdict::Requeue).await;
                self.reply(waits, Reply::RECOVER_OK, |it| it);
            }
            Method::ConfirmSelect { waits } => self.select_confirms(waits).await?,
            Method::TxSelect => self.select_transactions().await?,
            Method::TxCommit => self.commit().await?,
            Method::TxRollback => self.roll_back()?,
            Method::CancelOk | Method::ChannelCloseOk => {}
            _ => return Err(Code::CommandInvalid.error("connection method on non-zero channel")),
        }
        Ok(())
    }

    fn reply(
        &self,
        waits: bool,
        reply: Reply,
        arguments: impl FnOnce(Arguments<'_>) -> Arguments<'_>,
    ) {
        if waits {
            self.link.outbox.reply(self.number, reply, arguments);
        }
    }

    fn decide(&mut self, tag: u64, multiple: bool, verdict: Verdict) -> Result<()> {
        self.deliveries.decide(
            tag,
            multiple,
            verdict,
            matches!(self.mode, Mode::Transactions(_)),
        )
    }

    /// Returns the open deliveries to their queues, and waits until the messages are stored. The
    /// consumers end last, so that a successor finds the messages in their order.
    async fn release(mut self, verdict: Verdict) {
        let consumers: Vec<_> = self.consumers.drain().map(|it| it.1).collect();
        let mut registrations = Vec::new();
        consumers.iter().for_each(Consumer::request_stop);
        for consumer in consumers {
            registrations.push(consumer.stop().await);
        }
        self.return_undelivered();
        self.deliveries.roll_back();
        self.deliveries.return_all(verdict).await;
        let calls = self.link.calls();
        futures::future::join_all(registrations.iter().map(|it| calls.end_consumer(it))).await;
        // The channel ends in any case, so a failure has no further effect.
        let _ = self.finish_publishes().await;
    }
}
