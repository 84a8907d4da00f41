//! The subscriptions of all nodes, as the leader knows them.
//!
//! They only give `PUBLISH` and `PUBSUB` their numbers. A node reads all messages, so that none
//! depends on what a new leader has learned so far.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use quipu_keyspace::Pattern;
use quipu_proto::peer::v1::{AnnounceSubscriptions, SubscriptionCount};
use tokio::time::Instant;

/// A node with subscribers calls at least twice in this time.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(12);
/// The limit for the bytes of patterns times the bytes of names on a thread of the async runtime.
pub(crate) const MAX_QUICK_MATCHING: usize = 1 << 18;

/// The subject of a subscription.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Interest {
    Channel(Bytes),
    Pattern(Bytes),
}

impl Interest {
    pub fn name(&self) -> &Bytes {
        let (Self::Channel(name) | Self::Pattern(name)) = self;
        name
    }

    pub fn is_pattern(&self) -> bool {
        matches!(self, Self::Pattern(_))
    }

    pub(crate) fn counted(&self, subscribers: u64) -> SubscriptionCount {
        SubscriptionCount {
            name: self.name().clone(),
            is_pattern: self.is_pattern(),
            subscribers,
        }
    }
}

struct Listener {
    version: u64,
    heard_at: Instant,
    channels: BTreeMap<Bytes, u64>,
    /// Shared, so that the matching needs no lock.
    patterns: Arc<BTreeMap<Bytes, (Arc<Pattern>, u64)>>,
}

#[derive(Default)]
pub(crate) struct Audience(Mutex<BTreeMap<u64, Listener>>);

impl Audience {
    fn with<T>(&self, action: impl FnOnce(&mut BTreeMap<u64, Listener>) -> T) -> T {
        let mut nodes = self.0.lock();
        nodes.retain(|_, it| it.heard_at.elapsed() < SILENCE_TIMEOUT);
        action(&mut nodes)
    }

    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }

    /// Returns whether the subscriptions of a node are known, and keeps them.
    pub(crate) fn renew(&self, node: u64) -> bool {
        self.with(|nodes| {
            nodes
                .get_mut(&node)
                .map(|it| it.heard_at = Instant::now())
                .is_some()
        })
    }

    /// Returns `false` for changes that do not follow the known version.
    pub(crate) fn apply(&self, announcement: AnnounceSubscriptions) -> bool {
        let AnnounceSubscriptions {
            node,
            version,
            is_whole,
            counts,
        } = announcement;
        let compile =
            |it: &SubscriptionCount| it.is_pattern.then(|| Pattern::new(&it.name).ok())?;
        let patterns = Vec::from_iter(counts.iter().map(compile));
        self.with(|nodes| {
            let mut listener = match nodes.remove(&node) {
                _ if is_whole => Listener {
                    version,
                    heard_at: Instant::now(),
                    channels: BTreeMap::new(),
                    patterns: Arc::default(),
                },
                Some(known) if version.wrapping_sub(known.version) <= 1 => known,
                _ => return false,
            };
            (listener.version, listener.heard_at) = (version, Instant::now());
            for (count, pattern) in counts.into_iter().zip(patterns) {
                // A slice would keep the whole announcement in memory.
                let name = Bytes::copy_from_slice(&count.name);
                match (pattern, count.subscribers) {
                    (Some(_), 0) => _ = Arc::make_mut(&mut listener.patterns).remove(&name),
                    (Some(it), all) => {
                        _ = Arc::make_mut(&mut listener.patterns).insert(name, (Arc::new(it), all))
                    }
                    (None, 0) => _ = listener.channels.remove(&name),
                    (None, all) => _ = listener.channels.insert(name, all),
                }
            }
            nodes.insert(node, listener);
            true
        })
    }

    /// Returns whether it can take long to count the receivers for names of this total size.
    pub(crate) fn is_slow(&self, channel_bytes: usize) -> bool {
        channel_bytes > 0
            && self.with(|nodes| {
                let patterns = nodes.values().flat_map(|it| it.patterns.keys());
                patterns.map(|it| it.len() + 1).sum::<usize>() * channel_bytes > MAX_QUICK_MATCHING
            })
    }

    pub(crate) fn receivers(&self, channel: &[u8]) -> usize {
        let (direct, patterns): (u64, Vec<_>) = self.with(|nodes| {
            let direct = nodes.values().filter_map(|it| it.channels.get(channel));
            let patterns = nodes.values().map(|it| Arc::clone(&it.patterns));
            (direct.sum(), patterns.collect())
        });
        let patterns = patterns.iter().flat_map(|it| it.values());
        let matching = patterns.filter(|it| it.0.matches(channel));
        (direct + matching.map(|it| it.1).sum::<u64>()) as usize
    }

    /// Counts the subscribers of some channels, or of everything for an empty list.
    pub(crate) fn count(&self, mut channels: Vec<Bytes>) -> Vec<SubscriptionCount> {
        channels.sort_unstable();
        channels.dedup();
        let mut sums = BTreeMap::<Interest, u64>::new();
        let mut add = |interest, count: u64| *sums.entry(interest).or_default() += count;
        self.with(|nodes| {
            for node in nodes.values() {
                let whole = channels.is_empty().then_some(node);
                let named = channels
                    .iter()
                    .filter_map(|it| node.channels.get_key_value(it));
                for (name, count) in named.chain(whole.into_iter().flat_map(|it| &it.channels)) {
                    add(Interest::Channel(name.clone()), *count);
                }
                for (name, (_, count)) in whole.into_iter().flat_map(|it| it.patterns.iter()) {
                    add(Interest::Pattern(name.clone()), *count);
                }
            }
        });
        sums.iter().map(|(it, sum)| it.counted(*sum)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_apply_only_to_the_version_that_they_follow() {
        let audience = Audience::default();
        let announce = |node, version, is_whole, interest: Interest| {
            let counts = vec![interest.counted(2)];
            audience.apply(AnnounceSubscriptions {
                node,
                version,
                is_whole,
                counts,
            })
        };
        let (channel, pattern) = (
            Interest::Channel("ab".into()),
            Interest::Pattern("a*".into()),
        );
        assert!(!announce(1, 5, false, channel.clone()));
        assert!(announce(1, 5, true, channel.clone()) && announce(2, 9, true, channel.clone()));
        assert!(announce(1, 6, false, pattern.clone()) && announce(1, 6, false, pattern));
        assert_eq!(
            [b"ab", b"ac", b"bb"].map(|it| audience.receivers(it)),
            [6, 2, 0]
        );
        assert!(!announce(1, 8, false, channel) && !audience.renew(1) && audience.renew(2));
    }
}
