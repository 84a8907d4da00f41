//! The long poll.

use std::{borrow::Cow, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use quipu_metadata::BrokerError;
use tokio::time::{Instant, sleep_until};

use super::{Fetched, Fetcher, PartitionReader, ReadStop};

const MAX_WAIT: Duration = Duration::from_secs(300);

/// The limits for all partitions of a long poll together.
#[derive(Clone, Copy, Debug)]
pub struct PollLimits {
    /// The number of bytes to wait for at the ends of the logs.
    pub min_bytes: usize,
    /// The first batch is returned whatever its size.
    pub max_bytes: usize,
    /// The maximum time to wait for `min_bytes`. It is limited to five minutes.
    pub max_wait: Duration,
}

/// The result of a read, and its duration.
type Timed = (Result<Fetched, BrokerError>, Duration);

impl Fetcher {
    /// Returns one result for each reader. Waits until there are enough bytes, more records are
    /// left, a reader needs another node, the time has passed, or this node stops.
    pub async fn poll(
        &self,
        readers: &[PartitionReader],
        limits: PollLimits,
    ) -> Vec<Result<Fetched, BrokerError>> {
        let deadline = Instant::now() + limits.max_wait.min(MAX_WAIT);
        let mut reads = read_each(readers, limits.max_bytes).await;
        // While bytes collect, only new batches are read. Otherwise, each append would copy and
        // check all earlier ones again.
        let (mut ahead, mut left) = (Cow::Borrowed(readers), limits);
        while should_wait(&ahead, &reads, left) && Instant::now() < deadline {
            let change = tokio::select! {
                biased;
                () = self.node.stop.cancelled() => break,
                Some(change) = first_change(&ahead, &reads) => change,
                () = sleep_until(deadline) => Ok(()),
            };
            match change {
                Ok(()) => {
                    pass_over(&reads, &mut ahead, &mut left);
                    reads = read_each(&ahead, left.max_bytes).await;
                }
                Err((index, error)) => reads[index].0 = Err(error),
            }
        }
        if matches!(ahead, Cow::Owned(_)) {
            reads = read_each(readers, limits.max_bytes).await;
        }
        let results = readers.iter().zip(reads).map(|(reader, (read, took))| {
            read.inspect(|it| self.count(reader, took, it.batches.len()))
        });
        results.collect()
    }
}

/// Reads each partition once, in order.
async fn read_each(readers: &[PartitionReader], max_bytes: usize) -> Vec<Timed> {
    let (mut reads, mut bytes) = (Vec::with_capacity(readers.len()), 0);
    for reader in readers {
        let (started, left) = (Instant::now(), max_bytes.saturating_sub(bytes));
        let mut read = reader.read(left).await;
        if let Ok(fetched) = &mut read {
            if bytes > 0 && fetched.batches.len() > left {
                fetched.withhold(reader);
            }
            bytes += fetched.batches.len();
        }
        reads.push((read, started.elapsed()));
    }
    reads
}

/// Moves the readers past the batches of `reads`, and deducts those from all limits.
fn pass_over(reads: &[Timed], readers: &mut Cow<'_, [PartitionReader]>, limits: &mut PollLimits) {
    for (index, (read, _)) in reads.iter().enumerate() {
        if let Ok(read) = read
            && !read.batches.is_empty()
        {
            let reader = &mut readers.to_mut()[index];
            reader.offset = read.next_offset;
            for limit in [
                &mut reader.max_bytes,
                &mut limits.min_bytes,
                &mut limits.max_bytes,
            ] {
                *limit = limit.saturating_sub(read.batches.len());
            }
        }
    }
}

fn should_wait(readers: &[PartitionReader], reads: &[Timed], limits: PollLimits) -> bool {
    let sizes = readers.iter().zip(reads).map(|(reader, (read, _))| {
        let read = read.as_ref().ok()?;
        let can_grow = matches!(read.stop, ReadStop::End | ReadStop::Downloading)
            && read.batches.len() < reader.max_bytes.max(1);
        can_grow.then_some(read.batches.len())
    });
    let bytes: Option<usize> = sizes.sum();
    bytes.is_some_and(|it| it < limits.min_bytes.min(limits.max_bytes))
}

/// Returns `None` without readers. An error comes with the index of its reader.
async fn first_change(
    readers: &[PartitionReader],
    reads: &[Timed],
) -> Option<Result<(), (usize, BrokerError)>> {
    let mut changes = FuturesUnordered::new();
    for (index, (reader, (read, _))) in readers.iter().zip(reads).enumerate() {
        if let Ok(last) = read {
            changes.push(async move { reader.outdates(last).await.map_err(|it| (index, it)) });
        }
    }
    changes.next().await
}
