//! The subscriptions of the clients of this node, and the messages that wait for them.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::Mutex;
use quipu_keyspace::{MAX_KEY_BYTES, Pattern};
use quipu_metadata::{BrokerError, Reason};
use quipu_proto::peer::v1::{ChannelMessage, SubscriptionCount};
use tokio::sync::{Notify, oneshot};

use super::audience::Interest;

/// All subscriptions of a node fit into one announcement.
const MAX_SUBSCRIPTION_BYTES: usize = 30 << 20;
/// The memory of a subscription or of a waiting message, beside its names and its payload.
const ITEM_BYTES: usize = 192;
/// A compiled pattern takes 2 KiB for each 64 bytes, so a long one counts several times.
const MAX_PATTERNS: usize = 1024;
const MAX_BACKLOG_BYTES: usize = 32 << 20;
/// A subscriber may be this far behind even if the memory for all backlogs is used up.
const MIN_BACKLOG_BYTES: usize = 64 << 10;

/// A message for a subscriber.
#[derive(Clone, Debug)]
pub struct Delivery {
    /// The subscribed pattern that has matched the channel.
    pub pattern: Option<Bytes>,
    pub channel: Bytes,
    pub payload: Bytes,
    pub(crate) number: u64,
}

impl Delivery {
    pub fn interest(&self) -> Interest {
        let channel = || Interest::Channel(self.channel.clone());
        self.pattern.clone().map_or_else(channel, Interest::Pattern)
    }

    fn size(&self) -> usize {
        ITEM_BYTES + self.channel.len() + self.payload.len()
    }
}

pub(crate) struct Subscriptions {
    pub(crate) table: Mutex<Table>,
    /// Tells the feed that the leader needs an announcement.
    pub(crate) changed: Notify,
}

impl Subscriptions {
    pub(crate) fn new(max_backlog_bytes: usize) -> Self {
        Self {
            table: Mutex::new(Table {
                max_backlog_bytes,
                ..Table::default()
            }),
            changed: Notify::new(),
        }
    }
}

struct Inbox {
    /// The error ends the subscriber.
    backlog: Result<VecDeque<Delivery>, BrokerError>,
    bytes: usize,
    arrived: Arc<Notify>,
}

struct Member {
    subscriber: u64,
    /// It no longer counts, and still gets the messages that are on their way.
    is_leaving: bool,
}

pub(crate) type Patterns = Arc<BTreeMap<Bytes, Arc<Pattern>>>;

#[derive(Default)]
pub(crate) struct Table {
    members: BTreeMap<Interest, Vec<Member>>,
    /// Shared, so that the matching needs no lock.
    pub(crate) patterns: Patterns,
    inboxes: BTreeMap<u64, Inbox>,
    last_subscriber: u64,
    subscription_bytes: usize,
    backlog_bytes: usize,
    max_backlog_bytes: usize,
    unannounced: BTreeSet<Interest>,
    /// Each gets the number of the last message before the next announcement, when the inboxes
    /// have that message.
    pub(crate) waiters: Vec<oneshot::Sender<u64>>,
    pub(crate) has_feed: bool,
}

fn size(interest: &Interest) -> usize {
    ITEM_BYTES + interest.name().len()
}

impl Table {
    pub(crate) fn open(&mut self, arrived: Arc<Notify>) -> u64 {
        let (backlog, bytes) = (Ok(VecDeque::new()), 0);
        self.last_subscriber += 1;
        self.inboxes.insert(
            self.last_subscriber,
            Inbox {
                backlog,
                bytes,
                arrived,
            },
        );
        self.last_subscriber
    }

    pub(crate) fn close(&mut self, subscriber: u64) {
        self.backlog_bytes -= self.inboxes.remove(&subscriber).map_or(0, |it| it.bytes);
    }

    pub(crate) fn is_unused(&self) -> bool {
        self.members.is_empty() && self.unannounced.is_empty() && self.waiters.is_empty()
    }

    /// Adds all subscriptions or none. The subscriber has none of them.
    pub(crate) fn join(
        &mut self,
        subscriber: u64,
        interests: &BTreeSet<Interest>,
    ) -> Result<(), BrokerError> {
        let invalid = |message: String| BrokerError::new(Reason::InvalidRequest, message);
        if interests.iter().any(|it| it.name().len() > MAX_KEY_BYTES) {
            return Err(invalid(format!(
                "a channel or a pattern may have {MAX_KEY_BYTES} bytes: use a shorter one"
            )));
        }
        let bytes = self.subscription_bytes + interests.iter().map(size).sum::<usize>();
        let is_new = |it: &&Interest| it.is_pattern() && !self.patterns.contains_key(it.name());
        let names = Vec::from_iter(interests.iter().filter(is_new).map(Interest::name));
        let all = self.patterns.keys().chain(names.iter().copied());
        let patterns: usize = all.map(|it| it.len() / 64 + 1).sum();
        if bytes > MAX_SUBSCRIPTION_BYTES || patterns > MAX_PATTERNS {
            let message = format!(
                "the subscriptions of this node would exceed 30 MiB or {MAX_PATTERNS} patterns: end some, or use another node"
            );
            return Err(BrokerError::new(Reason::GroupLimit, message));
        }
        let compiled: Result<Vec<_>, _> = names.iter().map(|it| Pattern::new(it)).collect();
        let compiled = compiled.map_err(|it| invalid(it.0.replacen("ERR ", "", 1)))?;
        for (name, pattern) in names.into_iter().zip(compiled) {
            Arc::make_mut(&mut self.patterns).insert(name.clone(), Arc::new(pattern));
        }
        self.subscription_bytes = bytes;
        for interest in interests {
            let (members, is_leaving) = (self.members.entry(interest.clone()).or_default(), false);
            members.push(Member {
                subscriber,
                is_leaving,
            });
            self.unannounced.insert(interest.clone());
        }
        Ok(())
    }

    pub(crate) fn begin_leaving(&mut self, subscriber: u64, interest: &Interest) {
        let mut members = self.members.get_mut(interest).into_iter().flatten();
        if let Some(member) = members.find(|it| it.subscriber == subscriber) {
            member.is_leaving = true;
            self.unannounced.insert(interest.clone());
        }
    }

    pub(crate) fn leave(&mut self, subscriber: u64, interest: &Interest) {
        let Some(members) = self.members.get_mut(interest) else {
            return;
        };
        if let Some(at) = members.iter().position(|it| it.subscriber == subscriber) {
            self.subscription_bytes -= size(interest);
            if !members.swap_remove(at).is_leaving {
                self.unannounced.insert(interest.clone());
            }
        }
        if members.is_empty() {
            self.members.remove(interest);
            if let Interest::Pattern(name) = interest {
                Arc::make_mut(&mut self.patterns).remove(name);
            }
        }
    }

    /// Returns the counts that have changed since the last call, or all.
    pub(crate) fn announcement(&mut self, is_whole: bool) -> Vec<SubscriptionCount> {
        let changed = std::mem::take(&mut self.unannounced);
        let count = |interest: &Interest| {
            let members = self.members.get(interest).into_iter().flatten();
            interest.counted(members.filter(|it| !it.is_leaving).count() as u64)
        };
        match is_whole {
            true => self.members.keys().map(count).collect(),
            false => changed.iter().map(count).collect(),
        }
    }

    /// Gives a message to the subscribers of its channel, and of the patterns that match it.
    pub(crate) fn deliver(&mut self, message: &ChannelMessage, patterns: Vec<Bytes>) {
        let mut copy = None;
        let channel = std::iter::once(Interest::Channel(message.channel.clone()));
        for interest in channel.chain(patterns.into_iter().map(Interest::Pattern)) {
            for member in self.members.get(&interest).into_iter().flatten() {
                let Some(inbox) = self.inboxes.get_mut(&member.subscriber) else {
                    continue;
                };
                let limit = match self.backlog_bytes < self.max_backlog_bytes {
                    true => MAX_BACKLOG_BYTES,
                    false => MIN_BACKLOG_BYTES,
                };
                if inbox.bytes >= limit {
                    self.backlog_bytes -= std::mem::take(&mut inbox.bytes);
                    let message =
                        "the subscriber has fallen behind: connect again, and read faster";
                    inbox.backlog = Err(BrokerError::new(Reason::GroupLimit, message));
                } else if let Ok(backlog) = &mut inbox.backlog {
                    // A slice would keep the whole page in memory.
                    let parts = || {
                        [&message.channel, &message.payload].map(|it| Bytes::copy_from_slice(it))
                    };
                    let [channel, payload] = copy.get_or_insert_with(parts).clone();
                    let delivery = Delivery {
                        pattern: interest.is_pattern().then(|| interest.name().clone()),
                        channel,
                        payload,
                        number: message.number,
                    };
                    inbox.bytes += delivery.size();
                    self.backlog_bytes += delivery.size();
                    backlog.push_back(delivery);
                }
                inbox.arrived.notify_one();
            }
        }
    }

    pub(crate) fn take(&mut self, subscriber: u64) -> Result<Option<Delivery>, BrokerError> {
        let Some(inbox) = self.inboxes.get_mut(&subscriber) else {
            return Ok(None);
        };
        let backlog = inbox.backlog.as_mut().map_err(|it| it.clone())?;
        let Some(delivery) = backlog.pop_front() else {
            backlog.shrink_to_fit();
            return Ok(None);
        };
        inbox.bytes -= delivery.size();
        self.backlog_bytes -= delivery.size();
        Ok(Some(delivery))
    }

    /// Ends the feed and all subscribers, because they could miss a message.
    pub(crate) fn fail(&mut self, error: &BrokerError) {
        for inbox in self.inboxes.values_mut() {
            (inbox.backlog, inbox.bytes) = (Err(error.clone()), 0);
            inbox.arrived.notify_one();
        }
        *self = Self {
            inboxes: std::mem::take(&mut self.inboxes),
            last_subscriber: self.last_subscriber,
            max_backlog_bytes: self.max_backlog_bytes,
            ..Self::default()
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscriber_that_falls_behind_ends_and_the_others_miss_nothing() {
        let mut table = Subscriptions::new(1 << 20).table.into_inner();
        let [slow, quick] = [(); 2].map(|()| table.open(Arc::default()));
        let interests = BTreeSet::from([Interest::Channel("news".into())]);
        table.join(slow, &interests).unwrap();
        table.join(quick, &interests).unwrap();
        for number in 1..30 {
            let (channel, payload) = ("news".into(), vec![0; 100_000].into());
            table.deliver(
                &ChannelMessage {
                    number,
                    channel,
                    payload,
                },
                Vec::new(),
            );
            assert_eq!(table.take(quick).unwrap().unwrap().number, number);
        }
        assert!(
            table
                .take(slow)
                .unwrap_err()
                .message
                .contains("fallen behind")
        );
        assert_eq!(table.backlog_bytes, 0);
    }
}
