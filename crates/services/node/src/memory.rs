//! The memory budget of in-flight requests.

mod client;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use quipu_metadata::{BrokerError, Reason};
use quipu_transport::Lease;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, timeout},
};

pub use self::client::ClientMemory;
pub use self::client::ClientShares;

/// A budget of bytes. Bytes return to the budget when their permit is dropped.
#[derive(Clone, Debug)]
pub struct MemoryBudget {
    semaphore: Arc<Semaphore>,
    total: usize,
    /// Additional memory for tiny requests, which they use when the budget is used up.
    reserve: Arc<Semaphore>,
    reserve_total: usize,
    shortage: Arc<Shortage>,
}

/// A memory shortage. It begins when a request finds too little memory, and ends when a request
/// succeeds.
#[derive(Debug, Default)]
struct Shortage {
    /// Whether there is a shortage. Every request checks this flag, so it is readable without a
    /// lock.
    is_on: AtomicBool,
    /// The time of the first failed request, and the number of bytes that it needed.
    first: Mutex<Option<(Instant, usize)>>,
}

impl Shortage {
    fn begin(&self, bytes: usize) {
        let mut first = self.first.lock();
        first.get_or_insert((Instant::now(), bytes));
        self.is_on.store(true, Ordering::Relaxed);
    }

    fn end(&self) {
        if self.is_on.load(Ordering::Relaxed) {
            *self.first.lock() = None;
            self.is_on.store(false, Ordering::Relaxed);
        }
    }
}

/// The maximum size of a request that reserves its memory at once, in bytes. A larger request
/// reserves memory as its bytes arrive.
pub const MAX_SMALL_REQUEST_BYTES: usize = 1 << 20;

/// The maximum size of a tiny request, in bytes: heartbeats, commits, most requests for metadata,
/// and produce requests with a few records. They may use the reserve of the budget.
pub const MAX_TINY_REQUEST_BYTES: usize = 16 << 10;

/// Returns how large a response may be, if `free` of `total` bytes are unused.
///
/// Large responses share one half of the memory, and shrink as they fill it. However slow their
/// clients are, the other half thus remains for readers that need little.
fn response_room(free: usize, total: usize) -> usize {
    (free.saturating_sub(total / 2) / 2).max(least_response(total))
}

fn least_response(total: usize) -> usize {
    (total >> 10).max(MAX_TINY_REQUEST_BYTES).min(total)
}

/// A permit for bytes of one or more budgets.
#[derive(Debug, Default)]
pub struct MemoryPermit(Vec<Part>);

#[derive(Debug)]
enum Part {
    /// A permit has at most one for each budget.
    Memory(OwnedSemaphorePermit),
    Share {
        _lease: Lease,
    },
}

impl MemoryPermit {
    /// Adds the bytes of another permit.
    pub fn merge(&mut self, other: Self) {
        if self.0.is_empty() {
            return *self = other;
        }
        for part in other.0 {
            let Part::Memory(permit) = part else {
                self.0.push(part);
                continue;
            };
            let same = self.0.iter_mut().find_map(|it| match it {
                Part::Memory(held) if Arc::ptr_eq(held.semaphore(), permit.semaphore()) => {
                    Some(held)
                }
                _ => None,
            });
            match same {
                Some(held) => held.merge(permit),
                None => self.0.push(Part::Memory(permit)),
            }
        }
    }

    fn with(mut self, _lease: Lease) -> Self {
        self.0.push(Part::Share { _lease });
        self
    }
}

impl From<OwnedSemaphorePermit> for MemoryPermit {
    fn from(permit: OwnedSemaphorePermit) -> Self {
        // Most permits also get a share.
        let mut parts = Vec::with_capacity(2);
        parts.push(Part::Memory(permit));
        Self(parts)
    }
}

impl MemoryBudget {
    /// The status reports a problem if all attempts to take memory fail for this long.
    const STARVATION_TIMEOUT: Duration = Duration::from_secs(10);

    /// It is longer than the time after which stalled requests lose their memory.
    const ROOM_TIMEOUT: Duration = Duration::from_secs(3);

    /// The part of a budget that is reserved for tiny requests: a sixteenth.
    const RESERVE_DIVISOR: usize = 16;

    pub fn new(bytes: usize) -> Self {
        Self::with_reserve_of(0, bytes)
    }

    /// Creates a budget with a reserve for tiny requests, so that they are served while larger ones
    /// wait for memory.
    pub fn with_reserve(bytes: usize) -> Self {
        let reserve = bytes / Self::RESERVE_DIVISOR;
        Self::with_reserve_of(reserve, bytes - reserve)
    }

    fn with_reserve_of(reserve_total: usize, bytes: usize) -> Self {
        let total = bytes.min(Semaphore::MAX_PERMITS);
        Self {
            semaphore: Arc::new(Semaphore::new(total)),
            total,
            reserve: Arc::new(Semaphore::new(reserve_total)),
            reserve_total,
            shortage: Arc::default(),
        }
    }

    /// Returns whether a request may use the reserve.
    fn may_use_reserve(&self, bytes: usize) -> bool {
        bytes <= MAX_TINY_REQUEST_BYTES.min(self.reserve_total)
    }

    /// Returns whether no request received memory for ten seconds and the first failed request
    /// would still fail.
    pub fn is_starved(&self) -> bool {
        let first = *self.shortage.first.lock();
        first.is_some_and(|(since, bytes)| {
            since.elapsed() >= Self::STARVATION_TIMEOUT
                && self.semaphore.available_permits() < bytes
        })
    }

    /// Returns the size of the budget, which is also the limit for one request.
    pub fn total(&self) -> usize {
        self.total
    }

    /// Returns the size to which a response should limit itself now. One batch may exceed it.
    fn response_room(&self) -> usize {
        response_room(self.semaphore.available_permits(), self.total)
    }

    /// Takes bytes, or returns an error if they are not available now.
    pub fn take(&self, bytes: usize) -> Result<MemoryPermit, BrokerError> {
        if bytes > self.total {
            return Err(self.exceeds_budget_error(bytes));
        }
        if let Some(permit) = self.take_free(bytes) {
            return Ok(permit);
        }
        self.shortage.begin(bytes);
        Err(BrokerError::new(
            Reason::Overloaded,
            format!(
                "requests in flight hold {} of {} bytes and this one needs {bytes}: retry shortly, or give the broker more --memory",
                self.used(),
                self.total
            ),
        ))
    }

    fn take_free(&self, bytes: usize) -> Option<MemoryPermit> {
        let permits = u32::try_from(bytes).ok()?;
        let take = |semaphore: &Arc<Semaphore>| {
            let semaphore = Arc::clone(semaphore);
            semaphore.try_acquire_many_owned(permits).ok()
        };
        let permit = take(&self.semaphore).or_else(|| {
            let reserve = self.may_use_reserve(bytes).then_some(&self.reserve);
            reserve.and_then(take)
        })?;
        self.shortage.end();
        Some(permit.into())
    }

    /// Waits until the bytes are available and takes them.
    ///
    /// # Errors
    /// Returns an error if the budget is smaller than `bytes`.
    pub async fn wait(&self, bytes: usize) -> Result<MemoryPermit, BrokerError> {
        let permits = u32::try_from(bytes).ok().filter(|_| bytes <= self.total);
        let permits = permits.ok_or_else(|| self.exceeds_budget_error(bytes))?;
        if let Some(permit) = self.take_free(bytes) {
            return Ok(permit);
        }
        self.shortage.begin(bytes);
        let semaphore = match self.may_use_reserve(bytes) {
            true => &self.reserve,
            false => &self.semaphore,
        };
        let waiting = Arc::clone(semaphore).acquire_many_owned(permits);
        // The semaphore is never closed.
        let permit = waiting.await.map_err(|_| BrokerError::shutting_down())?;
        self.shortage.end();
        Ok(permit.into())
    }

    /// Returns whether half of the budget is free, or as many bytes again remain after these.
    pub fn has_ample_room(&self, bytes: usize) -> bool {
        let reserve = self
            .may_use_reserve(bytes)
            .then(|| self.reserve.available_permits());
        self.used() <= self.total / 2 || 2 * bytes <= self.free().max(reserve.unwrap_or(0))
    }

    /// Waits briefly for [`Self::has_ample_room`]. A large request does not wait, because all
    /// others would wait behind it.
    async fn wait_for_room(&self, bytes: usize) {
        if bytes <= MAX_SMALL_REQUEST_BYTES && !self.has_ample_room(bytes) {
            drop(Box::pin(timeout(Self::ROOM_TIMEOUT, self.wait(2 * bytes))).await);
        }
    }

    /// Returns the number of bytes that are neither in use nor set aside for a waiting request.
    pub fn free(&self) -> usize {
        self.semaphore.available_permits()
    }

    fn exceeds_budget_error(&self, bytes: usize) -> BrokerError {
        BrokerError::new(
            Reason::BatchTooLarge,
            format!(
                "the request needs {bytes} bytes, all requests together may hold {}: send less at a time, or give the broker more --memory",
                self.total
            ),
        )
    }

    /// Takes bytes for optional work. It never uses more than half of the budget, so that the other
    /// half remains for requests that cannot wait.
    fn take_spare(&self, bytes: usize) -> Option<MemoryPermit> {
        if self.used().saturating_add(bytes) > self.total / 2 {
            return None;
        }
        self.take(bytes).ok()
    }

    /// Returns the number of bytes in use.
    pub fn used(&self) -> usize {
        self.total - self.semaphore.available_permits()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::MemoryBudget;
    use quipu_metadata::Reason;

    #[tokio::test(start_paused = true)]
    async fn budget_is_starved_after_ten_seconds_without_memory() {
        let budget = MemoryBudget::new(100);
        let held = budget.take(60).unwrap();
        let waiting = tokio::spawn({
            let budget = budget.clone();
            async move { budget.wait(50).await.unwrap() }
        });
        tokio::time::sleep(Duration::from_secs(9)).await;
        assert!(!budget.is_starved());
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert!(budget.is_starved());
        drop(held);
        drop(waiting.await.unwrap());
        assert!(!budget.is_starved());

        // The shortage ends as soon as the failed request would succeed.
        let held = budget.take(60).unwrap();
        budget.take(50).unwrap_err();
        tokio::time::sleep(Duration::from_secs(11)).await;
        assert!(budget.is_starved());
        drop(held);
        assert!(!budget.is_starved());
    }

    #[test]
    fn dropped_permit_returns_its_bytes() {
        let budget = MemoryBudget::new(100);
        let first = budget.take(60).unwrap();
        let refused = budget.take(60).unwrap_err();
        assert_eq!(refused.reason, Reason::Overloaded);
        assert!(refused.reason.is_retryable());
        drop(first);
        assert!(budget.take(60).is_ok());
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn request_larger_than_budget_is_not_retryable() {
        let budget = MemoryBudget::new(100);
        let refused = budget.take(101).unwrap_err();
        assert_eq!(refused.reason, Reason::BatchTooLarge);
        assert!(!refused.reason.is_retryable());
        assert!(budget.take(100).is_ok());
    }

    #[tokio::test]
    async fn tiny_requests_use_the_reserve() {
        let budget = MemoryBudget::with_reserve(1600);
        let _all = budget.take(1500).unwrap();
        budget.take(101).unwrap_err();
        let mut held = budget.take(60).unwrap();
        held.merge(budget.wait(40).await.unwrap());
        budget.take(1).unwrap_err();
        drop(held);
        assert!(budget.take(100).is_ok());
    }

    #[test]
    fn stalled_responses_shrink_the_next_ones_and_leave_memory_for_them() {
        let (budget, mut stalled) = (MemoryBudget::new(256 << 20), Vec::new());
        assert_eq!(budget.response_room(), 64 << 20);
        for _ in 0..300 {
            stalled.push(budget.take(budget.response_room()).unwrap());
        }
        assert_eq!(budget.response_room(), 256 << 10);
        budget.take(32 << 20).unwrap();
    }

    #[test]
    fn take_spare_leaves_half_the_budget() {
        let budget = MemoryBudget::new(100);
        let _first = budget.take_spare(30).unwrap();
        assert!(budget.take_spare(30).is_none());
        assert!(budget.take(70).is_ok());
    }
}
