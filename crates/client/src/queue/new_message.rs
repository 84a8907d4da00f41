//! Messages to send.

use std::time::Duration;

use bytes::Bytes;
use quipu_model::{TimestampMs, TraceContext, batch::RecordHeader, headers};

use crate::{Result, error::Error, producer::now};

/// A message for [`Queue::send`](crate::Queue::send).
#[derive(Clone, Debug)]
#[must_use]
pub struct NewMessage {
    pub(super) key: Option<Bytes>,
    pub(super) value: Bytes,
    headers: Vec<RecordHeader>,
    id: Option<Bytes>,
    priority: u8,
    deliver: Option<Time>,
    expire: Option<Time>,
}

#[derive(Clone, Copy, Debug)]
enum Time {
    At(TimestampMs),
    AfterSend(Duration),
}

impl NewMessage {
    /// Creates a message with a value.
    pub fn new(value: impl Into<Bytes>) -> Self {
        Self {
            key: None,
            value: value.into(),
            headers: Vec::new(),
            id: None,
            priority: 0,
            deliver: None,
            expire: None,
        }
    }

    /// Sets the key, which selects the partition. A queue can deliver each key in order.
    pub fn key(mut self, key: impl Into<Bytes>) -> Self {
        self.key = Some(key.into());
        self
    }

    /// Adds a header.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<Bytes>) -> Self {
        self.headers.push(headers::new(name.into(), value));
        self
    }

    /// Sets the headers `traceparent` and `tracestate`.
    pub fn trace(mut self, trace: &TraceContext) -> Self {
        trace.write_to(&mut self.headers);
        self
    }

    /// Sets the id by which a queue with `quipu.share.dedup.window.ms` recognizes duplicates. If
    /// the message has no key, the id selects the partition.
    pub fn id(mut self, id: impl Into<Bytes>) -> Self {
        self.id = Some(id.into());
        self
    }

    /// Sets the priority, from 0 (the default) to 9. Higher priorities are delivered first.
    pub fn priority(mut self, priority: u8) -> Self {
        self.priority = priority;
        self
    }

    /// Delays the delivery. The delay starts when the message is sent, by the sender's clock.
    pub fn delay(mut self, delay: Duration) -> Self {
        self.deliver = Some(Time::AfterSend(delay));
        self
    }

    /// Sets the earliest time of delivery.
    pub fn deliver_at(mut self, time: TimestampMs) -> Self {
        self.deliver = Some(Time::At(time));
        self
    }

    /// Like [`NewMessage::expire_at`], relative to the time at which the message is sent.
    pub fn expire_after(mut self, duration: Duration) -> Self {
        self.expire = Some(Time::AfterSend(duration));
        self
    }

    /// Sets the time after which the message becomes a dead letter instead of being delivered.
    pub fn expire_at(mut self, time: TimestampMs) -> Self {
        self.expire = Some(Time::At(time));
        self
    }

    /// Returns the headers that control the delivery, followed by those of the application.
    pub(super) fn all_headers(&self) -> Result<Vec<RecordHeader>> {
        let mut all = Vec::new();
        match self.priority {
            0 => {}
            1..=headers::MAX_PRIORITY => {
                all.push(headers::new(headers::PRIORITY, self.priority.to_string()))
            }
            priority => {
                return Err(Error::invalid(format_args!(
                    "the message has priority {priority}: use 0 to {}",
                    headers::MAX_PRIORITY
                )));
            }
        }
        for (name, time) in [
            (headers::DELIVER_AT, self.deliver),
            (headers::EXPIRES_AT, self.expire),
        ] {
            let time = match time {
                Some(Time::At(time)) => time,
                Some(Time::AfterSend(duration)) => now().plus(duration),
                None => continue,
            };
            all.push(headers::new(name, time.get().to_string()));
        }
        all.extend(
            self.id
                .clone()
                .map(|id| headers::new(headers::MESSAGE_ID, id)),
        );
        all.extend_from_slice(&self.headers);
        Ok(all)
    }
}
