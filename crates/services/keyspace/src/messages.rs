//! The recently published messages, from which nodes resume after a failover.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;

/// A message stays until this many bytes follow it.
const MAX_BYTES: usize = 32 << 20;
const MAX_AGE: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// Counts the messages of all channels and leaders from 1.
    pub number: u64,
    pub channel: Bytes,
    pub payload: Bytes,
}

impl Message {
    fn size(&self) -> usize {
        160 + self.channel.len() + self.payload.len()
    }
}

#[derive(Debug, Default)]
pub(crate) struct Messages {
    /// The messages up to `last` without a gap, each after the time of its removal.
    recent: VecDeque<(Duration, Message)>,
    last: u64,
    bytes: usize,
}

impl Messages {
    pub(crate) fn last(&self) -> u64 {
        self.last
    }

    pub(crate) fn skip_to(&mut self, last: u64) {
        if last != self.last {
            *self = Self {
                last,
                ..Self::default()
            };
        }
    }

    pub(crate) fn add(&mut self, message: Message, now: Duration) {
        self.skip_to(message.number.saturating_sub(1));
        (self.last, self.bytes) = (message.number, self.bytes + message.size());
        self.recent.push_back((now + MAX_AGE, message));
        self.trim(now);
    }

    pub(crate) fn after(&self, number: u64) -> Option<impl Iterator<Item = &Message>> {
        let count = usize::try_from(self.last.checked_sub(number)?).ok()?;
        let start = self.recent.len().checked_sub(count)?;
        Some(self.recent.range(start..).map(|it| &it.1))
    }

    /// Starts the age of the replayed messages.
    pub(crate) fn renew(&mut self, now: Duration) {
        self.recent.iter_mut().for_each(|it| it.0 = now + MAX_AGE);
    }

    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.recent.back().map(|it| it.0)
    }

    pub(crate) fn trim(&mut self, now: Duration) {
        while let Some(old) = self
            .recent
            .pop_front_if(|it| it.0 <= now || self.bytes - it.1.size() > MAX_BYTES)
        {
            self.bytes -= old.1.size();
        }
        if self.recent.is_empty() {
            self.recent.shrink_to_fit();
        }
    }
}
