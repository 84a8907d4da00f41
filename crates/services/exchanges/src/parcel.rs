//! A message for one queue. All queues share its bytes.

use std::{sync::Arc, time::Duration};

use quipu_model::{TimestampMs, batch::BatchBuilder};
use quipu_node::Records;
use quipu_proto::peer::v1::{VolatileCall, VolatileMessage, volatile_call::Operation};

use crate::{message::Message, queue::Queue, router::Routed, volatile::call_of};

#[derive(Debug)]
pub(crate) struct Parcel {
    pub(crate) message: Arc<Message>,
    pub(crate) queue: Arc<Queue>,
    pub(crate) is_mandatory: bool,
    delay: Duration,
}

impl Parcel {
    pub(crate) fn new(routed: &Routed, queue: &Arc<Queue>) -> Self {
        let held = routed
            .held
            .as_ref()
            .filter(|_| queue.delays_for().is_some());
        Self {
            message: Arc::clone(held.map_or(&routed.message, |it| &it.message)),
            queue: Arc::clone(queue),
            // Its exchange would lose the message if an empty delay queue ended just then.
            is_mandatory: routed.is_mandatory || held.is_some(),
            delay: held.map_or(routed.delay, |it| it.delay),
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
