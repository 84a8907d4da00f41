//! A value whose receivers wait for its changes. It takes a quarter of the memory of Tokio's
//! channel, so the replicas use it for their own state too.

use std::{
    fmt,
    future::poll_fn,
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    task::{Poll, Waker, ready},
};

use futures::TryFutureExt;
use openraft::async_runtime::{
    Watch, WatchReceiver, WatchSender,
    watch::{RecvError, SendError},
};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tokio::task::coop::poll_proceed;

pub(crate) struct Channel;

struct Shared<T> {
    value: RwLock<T>,
    /// The number of changes. It grows under the write lock of `value`.
    version: AtomicU64,
    senders: AtomicU32,
    receivers: AtomicU32,
    waiting: Mutex<Waiting<T>>,
}

struct Waiting<T> {
    /// At most one waker for each receiver, ordered by the ids of the receivers.
    wakers: Vec<(u64, Waker)>,
    last_id: u64,
    digest: Option<Box<Digest<T>>>,
}

impl<T> Waiting<T> {
    /// Keeps the room for a few receivers, which wait again for each batch.
    fn take_wakers(&mut self) -> impl Iterator<Item = (u64, Waker)> + use<T> {
        let (last, before) = (self.wakers.pop(), self.wakers.pop());
        let others = match self.wakers.is_empty() {
            true => Vec::new(),
            false => std::mem::take(&mut self.wakers),
        };
        others.into_iter().chain(before).chain(last)
    }
}

/// See [`Receiver::notify_only_of`].
struct Digest<T> {
    of: fn(&T) -> u64,
    last: u64,
}

impl<T> Digest<T> {
    fn has_changed(&mut self, value: &T) -> bool {
        let now = (self.of)(value);
        std::mem::replace(&mut self.last, now) != now
    }
}

/// A value whose changes others can wait for. Clones share it.
pub struct Sender<T>(Arc<Shared<T>>);

/// Reads a value of a replica, and waits for its changes.
pub struct Receiver<T> {
    shared: Arc<Shared<T>>,
    seen: u64,
    /// Assigned when the receiver first waits. Most receivers only read.
    id: Option<u64>,
}

/// The value has no sender, and will not change again.
#[derive(Debug, thiserror::Error)]
#[error("the replica has ended")]
pub struct Closed;

impl Watch for Channel {
    type Sender<T: Send + Sync> = Sender<T>;
    type Receiver<T: Send + Sync> = Receiver<T>;
    type Ref<'a, T: Send + 'a> = RwLockReadGuard<'a, T>;

    fn channel<T: Send + Sync>(value: T) -> (Sender<T>, Receiver<T>) {
        let sender = Sender::new(value);
        let receiver = sender.subscribe();
        (sender, receiver)
    }
}

impl<T> Shared<T> {
    fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    fn wake_receivers(&self) {
        let wakers = std::mem::take(&mut self.waiting.lock().wakers);
        wakers.into_iter().for_each(|(_, waker)| waker.wake());
    }
}

impl<T> Sender<T> {
    pub fn new(value: T) -> Self {
        Self(Arc::new(Shared {
            value: RwLock::new(value),
            version: AtomicU64::new(0),
            senders: AtomicU32::new(1),
            receivers: AtomicU32::new(0),
            waiting: Mutex::new(Waiting {
                wakers: Vec::new(),
                last_id: 0,
                digest: None,
            }),
        }))
    }

    pub(crate) fn borrow(&self) -> RwLockReadGuard<'_, T> {
        self.0.value.read()
    }

    /// Returns a receiver that has seen the present value.
    pub fn subscribe(&self) -> Receiver<T> {
        Receiver::new(&self.0, self.0.version())
    }

    /// Notifies the receivers if `modify` returns `true`.
    pub fn send_if_modified(&self, modify: impl FnOnce(&mut T) -> bool) -> bool {
        let mut value = self.0.value.write();
        if !modify(&mut value) {
            return false;
        }
        let mut waiting = self.0.waiting.lock();
        if waiting
            .digest
            .as_mut()
            .is_none_or(|it| it.has_changed(&value))
        {
            self.0.version.fetch_add(1, Ordering::Release);
            let wakers = waiting.take_wakers();
            drop((waiting, value));
            wakers.for_each(|(_, waker)| waker.wake());
        }
        true
    }

    /// Replaces the value, also if there is no receiver.
    pub fn set(&self, mut value: T) {
        self.send_if_modified(|current| {
            std::mem::swap(current, &mut value);
            true
        });
    }

    /// Notifies the receivers without a change.
    pub fn notify(&self) {
        self.send_if_modified(|_| true);
    }
}

impl<T: Default> Default for Sender<T> {
    fn default() -> Self {
        Self::new(T::default())
    }
}

impl<T> fmt::Debug for Sender<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Sender")
    }
}

impl<T: Send + Sync> WatchSender<Channel, T> for Sender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        if self.0.receivers.load(Ordering::Acquire) == 0 {
            return Err(SendError(value));
        }
        self.set(value);
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        Self::send_if_modified(self, modify)
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.borrow()
    }

    fn subscribe(&self) -> Receiver<T> {
        Self::subscribe(self)
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.senders.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        if self.0.senders.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.0.wake_receivers();
        }
    }
}

impl<T> Receiver<T> {
    fn new(shared: &Arc<Shared<T>>, seen: u64) -> Self {
        shared.receivers.fetch_add(1, Ordering::Relaxed);
        Self {
            shared: Arc::clone(shared),
            seen,
            id: None,
        }
    }

    /// Locks the value. A change waits until the result is dropped.
    pub fn borrow(&self) -> RwLockReadGuard<'_, T> {
        self.shared.value.read()
    }

    /// Locks the value, and marks it as seen.
    pub fn borrow_and_update(&mut self) -> RwLockReadGuard<'_, T> {
        let value = self.shared.value.read();
        self.seen = self.shared.version();
        value
    }

    /// Waits for a value that this receiver has not seen, and marks it as seen.
    ///
    /// # Errors
    /// Returns an error if no such value can come.
    pub fn changed(&mut self) -> impl Future<Output = Result<(), Closed>> {
        poll_fn(|cx| {
            let budget = ready!(poll_proceed(cx));
            let changed = ready!(self.poll_changed(cx.waker()));
            budget.made_progress();
            Poll::Ready(changed)
        })
    }

    /// Waits until the value meets a condition, and returns a copy of it.
    ///
    /// # Errors
    /// Returns an error if no such value can come.
    pub async fn wait_for(&mut self, mut holds: impl FnMut(&T) -> bool) -> Result<T, Closed>
    where
        T: Clone,
    {
        loop {
            let met = Some(self.borrow_and_update())
                .filter(|it| holds(it))
                .map(|it| it.clone());
            match met {
                Some(value) => return Ok(value),
                None => self.changed().await?,
            }
        }
    }

    /// Lets only the changes of a digest count as changes, for all receivers of the value.
    pub(crate) fn notify_only_of(&self, of: fn(&T) -> u64) {
        let value = self.borrow();
        self.shared.waiting.lock().digest = Some(Box::new(Digest {
            of,
            last: of(&value),
        }));
    }

    /// Marks the present value as seen.
    pub fn mark_unchanged(&mut self) {
        self.seen = self.shared.version();
    }

    /// Marks the present value as seen, and lets its next change wake `waker`.
    pub fn mark_unchanged_for(&mut self, waker: &Waker) {
        while self.has_changed(waker) {}
    }

    /// Returns whether there is a value that this receiver has not seen, and marks it as seen.
    /// Otherwise, the next change wakes `waker`.
    pub fn has_changed(&mut self, waker: &Waker) -> bool {
        matches!(self.poll_changed(waker), Poll::Ready(Ok(())))
    }

    /// Makes the next wait for a change return at once.
    pub(crate) fn mark_changed(&mut self) {
        self.seen = self.seen.wrapping_sub(1);
    }

    fn poll_changed(&mut self, waker: &Waker) -> Poll<Result<(), Closed>> {
        // A sender takes this lock after its change, so it finds the waker or the check finds the
        // change.
        let mut waiting = self.shared.waiting.lock();
        // The last change comes before the end of its sender, so the end is read first.
        let is_closed = self.shared.senders.load(Ordering::Acquire) == 0;
        let version = self.shared.version();
        if std::mem::replace(&mut self.seen, version) != version {
            return Poll::Ready(Ok(()));
        }
        if is_closed {
            return Poll::Ready(Err(Closed));
        }
        let id = *self.id.get_or_insert_with(|| {
            waiting.last_id += 1;
            waiting.last_id
        });
        // Most channels have one receiver that waits, and a push would allocate room for four.
        if waiting.wakers.is_empty() {
            waiting.wakers.reserve_exact(1);
        }
        // Thousands of consumers can wait for one partition.
        match waiting.wakers.binary_search_by_key(&id, |it| it.0) {
            Ok(at) => waiting.wakers[at].1.clone_from(waker),
            Err(at) => waiting.wakers.insert(at, (id, waker.clone())),
        }
        Poll::Pending
    }
}

impl<T: Send + Sync> WatchReceiver<Channel, T> for Receiver<T> {
    fn changed(&mut self) -> impl Future<Output = Result<(), RecvError>> + Send {
        Self::changed(self).map_err(|Closed| RecvError(()))
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.borrow()
    }

    fn borrow_and_update(&mut self) -> RwLockReadGuard<'_, T> {
        Self::borrow_and_update(self)
    }
}

impl<T> fmt::Debug for Receiver<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Receiver")
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self::new(&self.shared, self.seen)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.shared.receivers.fetch_sub(1, Ordering::Release);
        if let Some(id) = self.id {
            let mut waiting = self.shared.waiting.lock();
            if let Ok(at) = waiting.wakers.binary_search_by_key(&id, |it| it.0) {
                drop(waiting.wakers.remove(at));
            }
            if waiting.wakers.len() <= 1 {
                waiting.wakers.shrink_to_fit();
            }
        }
    }
}
