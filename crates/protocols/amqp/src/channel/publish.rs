//! Publishes, confirms and transactions.

use std::sync::Arc;

use quipu_broker::api::{
    MemoryPermit,
    amqp::{Discard, Message, Property, REPLY_TO, Refusal, Routed},
};

use super::{Channel, Confirms, Publish};
use crate::{
    error::{Code, Error, Result},
    link::MAX_TRANSACTION_BYTES,
    wire::{PUBLISH, Reply, put_content},
};

const NO_ROUTE: u16 = 312;

pub(super) enum Mode {
    Plain,
    Confirms,
    /// The messages of the open transaction.
    Transactions(Vec<(Routed, bool, MemoryPermit)>),
}

impl Channel {
    pub(super) async fn publish(&mut self, publish: Publish) -> Result<()> {
        let Publish {
            mut message,
            mandatory,
            memory,
        } = publish;
        if let Some(given) = message
            .properties
            .get(Property::UserId)
            .filter(|it| *it != self.link.terms.user)
        {
            let [given, user] = [given, &self.link.terms.user].map(String::from_utf8_lossy);
            return Err(Code::PreconditionFailed.error(format!(
                "user_id property set to '{given}' but authenticated user was '{user}'"
            )));
        }
        if message.properties.get(Property::ReplyTo) == Some(REPLY_TO.as_bytes()) {
            self.address_replies(&mut message)?;
        }
        let Mode::Transactions(open) = &mut self.mode else {
            let routed = self.link.calls().route(message).await?;
            self.send(routed, mandatory, memory).await;
            return Ok(());
        };
        // If transactions held the memory of other messages, they could keep out their own commits.
        let taking = Arc::clone(&self.link.shared.transaction_memory)
            .try_acquire_many_owned(message.size() as u32);
        let kept = taking.map_err(|_| {
            Code::PreconditionFailed.error(format!("the open transactions of this node have reached {MAX_TRANSACTION_BYTES} bytes: commit more often"))
        })?;
        open.push((
            self.link.calls().route(message.detached()).await?,
            mandatory,
            kept.into(),
        ));
        Ok(())
    }

    fn address_replies(&self, message: &mut Message) -> Result<()> {
        let consumer = self
            .reply_consumer
            .as_ref()
            .and_then(|tag| self.consumers.get(tag));
        let consumer = consumer
            .ok_or_else(|| Code::PreconditionFailed.error("fast reply consumer does not exist"))?;
        let address = consumer.holder.queue.name().to_owned();
        message.properties = message
            .properties
            .with(Property::ReplyTo, Some(address.into()));
        Ok(())
    }

    async fn send(&mut self, mut routed: Routed, mandatory: bool, memory: MemoryPermit) {
        let link = &*self.link;
        if mandatory && !link.calls().is_routable(&routed).await {
            link.outbox.add(None, |out| {
                Reply::RETURN.put(out, self.number, |it| {
                    it.short(NO_ROUTE).text("NO_ROUTE").address(&routed.message)
                });
                put_content(out, self.number, &routed.message, link.terms.frame_max);
            });
        } else if routed.has_queues() {
            routed.is_mandatory = mandatory;
        } else {
            link.calls()
                .discards()
                .note(Discard::Unroutable, &routed.message.exchange, 1);
        }
        routed.awaits_confirm = !matches!(self.mode, Mode::Plain);
        link.calls().publish(routed, self.confirms.ticket(memory));
    }

    /// Sends the confirms that are due. Without confirms, only an error can show that a message is
    /// not stored.
    pub(super) fn send_confirms(&mut self) -> Result<()> {
        let mut previous = self.confirms.returned();
        while let Some((number, result)) = self.confirms.next() {
            // Bunny mishandles the flag after it has reconnected, and RabbitMQ sets it only if
            // needed.
            let is_multiple = number > std::mem::replace(&mut previous, number) + 1;
            if result.is_err() {
                self.link.calls().metrics().refused.inc();
            }
            match (&self.mode, result) {
                (Mode::Confirms, Ok(())) => {
                    self.reply(true, Reply::ACK, |it| it.tag(number).flag(is_multiple))
                }
                (Mode::Confirms, Err(_)) => {
                    self.reply(true, Reply::NACK, |it| it.tag(number).flag(false))
                }
                (Mode::Transactions(_), Err(error)) => {
                    return Err(Code::PreconditionFailed
                        .error(format!("partial tx completion: {}", error.message)));
                }
                (_, Ok(())) => {}
                (Mode::Plain, Err(error)) => {
                    let reason = match error.refusal {
                        Refusal::Full => Discard::Refused,
                        Refusal::NotFound => Discard::Unreachable,
                        _ => return Err(Error::from(error).during(PUBLISH)),
                    };
                    self.link
                        .calls()
                        .discards()
                        .note(reason, &self.link.terms.vhost, 1);
                }
            }
        }
        Ok(())
    }

    /// Waits for the outcomes of all messages.
    pub(super) async fn finish_publishes(&mut self) -> Result<()> {
        self.send_confirms()?;
        while !self.confirms.is_complete() {
            self.confirms.arrived().await;
            self.send_confirms()?;
        }
        Ok(())
    }

    pub(super) async fn select_confirms(&mut self, waits: bool) -> Result<()> {
        match self.mode {
            Mode::Transactions(_) => {
                return Err(Code::PreconditionFailed.error("cannot switch from tx to confirm mode"));
            }
            Mode::Confirms => {}
            Mode::Plain => {
                self.finish_publishes().await?;
                (self.mode, self.confirms) = (Mode::Confirms, Confirms::default());
            }
        }
        self.reply(waits, Reply::CONFIRM_SELECT_OK, |it| it);
        Ok(())
    }

    pub(super) async fn select_transactions(&mut self) -> Result<()> {
        match self.mode {
            Mode::Confirms => {
                return Err(Code::PreconditionFailed.error("cannot switch from confirm to tx mode"));
            }
            Mode::Transactions(_) => {}
            Mode::Plain => {
                self.finish_publishes().await?;
                self.mode = Mode::Transactions(Vec::new());
            }
        }
        self.reply(true, Reply::TX_SELECT_OK, |it| it);
        Ok(())
    }

    fn take_transaction(&mut self) -> Result<Vec<(Routed, bool, MemoryPermit)>> {
        match &mut self.mode {
            Mode::Transactions(open) => Ok(std::mem::take(open)),
            _ => Err(Code::PreconditionFailed.error("channel is not transactional")),
        }
    }

    /// The messages come first, so that a crash repeats work instead of losing it.
    pub(super) async fn commit(&mut self) -> Result<()> {
        for (routed, mandatory, memory) in self.take_transaction()? {
            self.send(routed, mandatory, memory).await;
        }
        self.finish_publishes().await?;
        self.deliveries.commit().await?;
        self.reply(true, Reply::COMMIT_OK, |it| it);
        Ok(())
    }

    pub(super) fn roll_back(&mut self) -> Result<()> {
        self.take_transaction()?;
        self.deliveries.roll_back();
        self.reply(true, Reply::ROLLBACK_OK, |it| it);
        Ok(())
    }
}
