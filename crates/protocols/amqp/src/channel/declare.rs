//! The methods on exchanges, bindings and queues.

use std::sync::Arc;

use quipu_broker::api::amqp::{Binding, Counts, Declaration, Exchange, Queue, REPLY_TO, Refusal};

use super::Channel;
use crate::{
    error::{Code, Result},
    wire::Reply,
};

impl Channel {
    /// An empty name refers to the queue that the channel has declared last.
    fn queue_name<'a>(&'a self, given: &'a str) -> Result<&'a str> {
        let name = [given, &self.last_queue]
            .into_iter()
            .find(|it| !it.is_empty());
        name.ok_or_else(|| Code::NotFound.error("no previously declared queue"))
    }

    /// Waits for the settlements of the channel first, so that the next step sees their effect.
    pub(super) async fn find_queue(&mut self, name: &str, is_current: bool) -> Result<Arc<Queue>> {
        self.deliveries.finish().await;
        Ok(self
            .link
            .calls()
            .find_queue(self.queue_name(name)?, self.link.id, is_current)
            .await?)
    }

    /// Keeps the list of a connection's exclusive queues from growing with those that have deleted
    /// themselves.
    pub(super) async fn forget_if_gone(&self, queue: &Queue) {
        if queue.is_exclusive()
            && self
                .link
                .calls()
                .counts(queue)
                .await
                .is_err_and(|it| it.refusal == Refusal::NotFound)
        {
            self.link.exclusive_queues.lock().remove(&queue.id());
        }
    }

    pub(super) async fn declare_exchange(
        &mut self,
        exchange: Exchange,
        passive: bool,
        waits: bool,
    ) -> Result<()> {
        match passive {
            true => self.link.calls().find_exchange(&exchange.name).await?,
            false => self.link.calls().declare_exchange(exchange).await?,
        }
        self.reply(waits, Reply::EXCHANGE_DECLARE_OK, |it| it);
        Ok(())
    }

    pub(super) async fn bind(
        &mut self,
        mut binding: Binding,
        is_added: bool,
        waits: bool,
    ) -> Result<()> {
        if !binding.is_to_exchange && binding.destination.is_empty() {
            binding.destination = self.queue_name("")?.to_owned();
            if binding.routing_key.is_empty() {
                binding.routing_key.clone_from(&binding.destination);
            }
        }
        let reply = match (binding.is_to_exchange, is_added) {
            (true, true) => Reply::EXCHANGE_BIND_OK,
            (true, false) => Reply::EXCHANGE_UNBIND_OK,
            (false, true) => Reply::QUEUE_BIND_OK,
            (false, false) => Reply::QUEUE_UNBIND_OK,
        };
        self.link
            .calls()
            .bind(binding, is_added, self.link.id)
            .await?;
        self.reply(waits, reply, |it| it);
        Ok(())
    }

    pub(super) async fn declare_queue(
        &mut self,
        mut declaration: Declaration,
        passive: bool,
        waits: bool,
    ) -> Result<()> {
        if declaration.name == REPLY_TO {
            self.reply(waits, Reply::QUEUE_DECLARE_OK, |it| {
                it.text(REPLY_TO).long(0).long(1)
            });
            return Ok(());
        }
        // A responder declares a reply address to find out whether its requester is still there.
        let is_reply_address = declaration.name.starts_with(REPLY_TO);
        let queue = match passive || is_reply_address {
            true => self.find_queue(&declaration.name, true).await?,
            false => {
                self.deliveries.finish().await;
                declaration.connection = self.link.id;
                self.link.calls().declare_queue(&declaration).await?
            }
        };
        if queue.is_exclusive() {
            self.link
                .exclusive_queues
                .lock()
                .insert(queue.id(), Arc::clone(&queue));
        }
        let Counts {
            waiting, consumers, ..
        } = self.link.calls().counts(&queue).await?;
        queue.name().clone_into(&mut self.last_queue);
        self.reply(waits, Reply::QUEUE_DECLARE_OK, |it| {
            it.text(queue.name()).long(waiting).long(consumers.into())
        });
        Ok(())
    }

    pub(super) async fn purge_queue(&mut self, name: &str, waits: bool) -> Result<()> {
        let queue = self.find_queue(name, false).await?;
        let purged = self.link.calls().purge_queue(&queue).await?;
        self.reply(waits, Reply::PURGE_OK, |it| it.long(purged));
        Ok(())
    }

    pub(super) async fn delete_queue(
        &mut self,
        name: &str,
        (if_unused, if_empty): (bool, bool),
        waits: bool,
    ) -> Result<()> {
        let name = self.queue_name(name)?.to_owned();
        let deleting = async {
            let queue = self.find_queue(&name, true).await?;
            let counts = self.link.calls().counts(&queue).await?;
            if if_unused && counts.consumers > 0 {
                return Err(Code::PreconditionFailed.error(format!("{queue} in use")));
            }
            self.link.calls().delete_queue_if(&queue, if_empty).await?;
            self.link.exclusive_queues.lock().remove(&queue.id());
            Ok(counts.waiting)
        };
        let deleted = deleting.await.or_else(|error| {
            if error.code == Code::NotFound {
                Ok(0)
            } else {
                Err(error)
            }
        })?;
        self.reply(waits, Reply::QUEUE_DELETE_OK, |it| it.long(deleted));
        Ok(())
    }
}
