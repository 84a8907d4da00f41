//! The offsets at which clients began to read the partitions of a topic.
//!
//! A group without a committed offset has no stored position, and a fetch does not name its group.
//! The client id and the time connect a member to its reads. The lag counts from the first read,
//! because clients fetch far ahead of their applications.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use quipu_model::{Offset, PartitionId};
use tokio::time::Instant;

/// The number of readers that each partition remembers.
const MAX_READERS: usize = 16;
const MAX_CLIENT_ID_BYTES: usize = 255;
/// The order of reads that begin within this time does not tell whose they are.
const RIVALRY: Duration = Duration::from_secs(1);

/// A client that reads.
#[derive(Clone, Debug)]
pub struct Reader {
    pub session: u64,
    pub client_id: Arc<str>,
}

/// Where a member began to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadStart {
    /// Its client began to read after the member had received the partition.
    Known(Offset),
    /// A client with its id began to read earlier, or a moment ago.
    Likely(Offset),
    /// Several clients with its id began at different offsets, and it can be any of them.
    Ambiguous,
}

/// The readers of each partition, oldest first.
#[derive(Debug, Default)]
pub struct ReadStarts(Mutex<HashMap<PartitionId, VecDeque<Start>>>);

#[derive(Debug)]
struct Start {
    reader: Reader,
    offset: Offset,
    at: Instant,
    is_stream: bool,
}

impl ReadStarts {
    /// Remembers the offset of a read, unless its session has read the partition before.
    pub fn note(&self, partition: PartitionId, reader: &Reader, offset: Offset) {
        let mut partitions = self.0.lock();
        let starts = partitions.entry(partition).or_default();
        let is_known = starts.iter().any(|it| it.reader.session == reader.session);
        if is_known || reader.client_id.len() > MAX_CLIENT_ID_BYTES {
            return;
        }
        if starts.len() == MAX_READERS {
            starts.pop_front();
        }
        starts.push_back(Start {
            reader: reader.clone(),
            offset,
            at: Instant::now(),
            is_stream: false,
        });
    }

    /// Remembers that the read of a session is a stream.
    pub(crate) fn note_stream(&self, partition: PartitionId, session: u64) {
        let mut partitions = self.0.lock();
        let mut starts = partitions.get_mut(&partition).into_iter().flatten();
        if let Some(start) = starts.find(|it| it.reader.session == session) {
            start.is_stream = true;
        }
    }

    /// Looks up a member that received the partition at most `max_age` ago.
    pub fn find(
        &self,
        partition: PartitionId,
        client_id: &str,
        max_age: Duration,
    ) -> Option<ReadStart> {
        let partitions = self.0.lock();
        let starts = partitions.get(&partition)?.iter();
        let own = starts.filter(|it| *it.reader.client_id == *client_id);
        let first = own
            .clone()
            .map(|it| it.at)
            .find(|at| at.elapsed() <= max_age);
        let mut rivals =
            own.filter(|it| first.is_none_or(|at| (at..at + RIVALRY).contains(&it.at)));
        let lowest = rivals.clone().map(|it| it.offset).min()?;
        // The Rust client, which reads streams, commits a start at the end. Its members without a
        // commit therefore have the lowest offset.
        Some(if rivals.any(|it| it.offset != lowest && !it.is_stream) {
            ReadStart::Ambiguous
        } else if first.is_some_and(|at| at.elapsed() >= RIVALRY) {
            ReadStart::Known(lowest)
        } else {
            ReadStart::Likely(lowest)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn first_read_since_the_assignment_counts() {
        let (starts, partition) = (ReadStarts::default(), PartitionId::new(0));
        let note = |session, client_id: &str, offset| {
            let client_id = client_id.into();
            starts.note(
                partition,
                &Reader { session, client_id },
                Offset::new(offset),
            );
        };
        let find = |client_id| starts.find(partition, client_id, Duration::from_secs(10));
        note(1, "billing", 3);
        note(1, "billing", 900);
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(find("billing"), Some(ReadStart::Likely(Offset::new(3))));
        note(2, "audit", 5);
        note(3, "billing", 40);
        tokio::time::advance(RIVALRY).await;
        note(4, "billing", 70);
        assert_eq!(find("billing"), Some(ReadStart::Known(Offset::new(40))));
        assert_eq!(find("other"), None);
        note(5, "billing", 0);
        assert_eq!(find("billing"), Some(ReadStart::Known(Offset::new(40))));

        tokio::time::advance(Duration::from_secs(10)).await;
        assert_eq!(find("billing"), Some(ReadStart::Ambiguous));
        starts.note_stream(partition, 4);
        assert_eq!(find("billing"), Some(ReadStart::Known(Offset::ZERO)));
    }
}
