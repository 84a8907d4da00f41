//! A message for one queue. All queues share its bytes.

use std::{sync::Arc, time::Duration};

use quipu_model::{TimestampMs, batch::BatchBuilder};
use quipu_node::Records;
use quipu_proto::peer::v1::{VolatileCall, VolatileMessage, volatile_call::Operation};

use crate::{
    error::{ExchangeError, Refusal},
    message::Message,
    queue::Queue,
    router::Routed,
    volatile::call_of,
};

#[derive(Debug)]
pub(crate) struct Parcel {
    pub(crate) message: Arc<Message>,
    pub(crate) queue: Arc<Queue>,
    pub(crate) is_mandatory: bool,
    delay: Duration,
}

impl Parcel {
    pub(crate) fn new(routed: &Routed, queue: &Arc<Queue>) -> Self {
        Self {
            message: Arc::clone(&routed.message),
            queue: Arc::clone(queue),
            is_mandatory: routed.is_mandatory,
            delay: routed.delay,
        }
    }

    /// Returns the outcome if the queue was deleted during the publish. The message then counts as
    /// published after that. It is too late to return a mandatory one, so it is refused.
    pub(crate) fn without_queue(&self) -> Result<(), ExchangeError> {
        match self.is_mandatory {
            true => Err(Refusal::Full.error(format!("{} was deleted", self.queue))),
            false => Ok(()),
        }
    }

    pub(crate) fn to_call(&self) -> VolatileCall {
        let message = VolatileMessage {
            exchange: self.message.exchange.clone(),
            routing_key: self.message.routing_key.clone(),
            properties: self.message.properties.bytes().clone(),
            body: self.message.body.clone(),
            delay_ms: self.delay.as_millis() as u64,
            ..VolatileMessage::default()
        };
        call_of(&self.queue, Operation::Publish(message))
    }
}

impl Records for Parcel {
    fn size(&self) -> usize {
        self.message.size()
    }

    fn append_to(&self, batch: &mut BatchBuilder, now: TimestampMs) {
        self.message
            .to_record(&self.queue, self.delay, now)
            .append_to(batch, now);
    }
}
