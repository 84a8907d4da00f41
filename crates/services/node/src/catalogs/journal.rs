//! The recent changes of a catalog.

use std::collections::VecDeque;

use prost::Message;
use quipu_proto::peer::v1::TopologyVersion;

/// A node that lacks more receives all entries.
const MAX_CHANGES: usize = 1024;
const MAX_BYTES: usize = 16 << 20;

/// Returns a copy for a long stay in memory. The `bytes` fields of a received message are slices,
/// and each keeps the whole buffer of its call.
pub fn detached<M: Message + Default>(message: M) -> M {
    M::decode(&*message.encode_to_vec()).unwrap_or(message)
}

#[derive(Debug)]
pub struct Journal<C> {
    version: TopologyVersion,
    recent: VecDeque<(C, usize)>,
    bytes: usize,
}

impl<C: Clone> Journal<C> {
    /// `coordinator` must differ from that of each earlier journal, and from 0.
    pub fn new(coordinator: u64) -> Self {
        Self {
            version: TopologyVersion {
                coordinator,
                changes: 0,
            },
            recent: VecDeque::new(),
            bytes: 0,
        }
    }

    pub fn push(&mut self, change: C, bytes: usize) {
        self.version.changes += 1;
        self.bytes += bytes;
        // One change more would double the ring, which then touches all of its memory in turn.
        if self.recent.len() == MAX_CHANGES {
            self.forget_oldest();
        }
        self.recent.push_back((change, bytes));
        while self.bytes > MAX_BYTES {
            self.forget_oldest();
        }
    }

    fn forget_oldest(&mut self) {
        self.bytes -= self.recent.pop_front().map_or(0, |it| it.1);
    }

    pub(super) fn version(&self) -> TopologyVersion {
        self.version
    }

    /// Returns `None` unless the journal has all changes after the version.
    pub(super) fn since(&self, known: TopologyVersion) -> Option<Vec<C>> {
        let missing = self.version.changes.checked_sub(known.changes)?;
        let skipped = self.recent.len().checked_sub(missing as usize)?;
        let changes = self.recent.range(skipped..).map(|it| it.0.clone());
        (known.coordinator == self.version.coordinator).then(|| changes.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_detached_message_does_not_keep_its_buffer() {
        let buffer = prost::bytes::Bytes::from(vec![7; 8192]);
        let queue = detached(quipu_proto::internal::v1::AmqpQueue {
            user_key: buffer.slice(..32),
            ..Default::default()
        });
        assert_eq!(queue.user_key, buffer[..32]);
        assert!(buffer.is_unique());
    }

    #[test]
    fn a_full_journal_has_no_spare_room() {
        let mut journal = Journal::new(1);
        let versions = Vec::from_iter((0..=MAX_CHANGES).map(|change| {
            journal.push(change, 1);
            journal.version()
        }));
        let newest = Vec::from_iter(1..=MAX_CHANGES);
        assert_eq!(journal.since(versions[0]), Some(newest));
        assert_eq!(journal.recent.capacity(), MAX_CHANGES);
    }

    #[test]
    fn large_changes_displace_older_ones() {
        let mut journal = Journal::new(1);
        let versions = [0, 1, 2].map(|change| {
            let before = journal.version();
            journal.push(change, MAX_BYTES / 2);
            before
        });
        assert_eq!(
            versions.map(|it| journal.since(it)),
            [None, Some(vec![1, 2]), Some(vec![2])]
        );
    }
}
