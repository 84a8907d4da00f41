//! Tracks the unsettled messages of a receiver: their number, their memory and their locks.

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use quipu_proto::v1::Receipt;
use tokio::{sync::Notify, time::Instant};

#[derive(Debug)]
pub(super) struct Held {
    max_bytes: usize,
    state: Mutex<State>,
    /// Notified when a message is released or the limit changes.
    pub(super) changed: Notify,
}

#[derive(Debug, Default)]
struct State {
    max_messages: usize,
    bytes: usize,
    locks: HashMap<Receipt, Lock>,
}

#[derive(Debug)]
struct Lock {
    /// When the lock last started, or `None` if it is lost.
    started: Option<Instant>,
    is_extending: bool,
}

/// The place of one message. Dropping it makes room for another.
#[derive(Debug)]
pub(super) struct Slot {
    held: Arc<Held>,
    receipt: Receipt,
    bytes: usize,
}

impl Held {
    pub(super) fn new(max_messages: usize, max_bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            max_bytes,
            state: Mutex::new(State {
                max_messages,
                ..State::default()
            }),
            changed: Notify::new(),
        })
    }

    pub(super) fn set_limit(&self, max_messages: usize) {
        if std::mem::replace(&mut self.state.lock().max_messages, max_messages) != max_messages {
            self.changed.notify_one();
        }
    }

    pub(super) fn is_paused(&self) -> bool {
        self.state.lock().max_messages == 0
    }

    /// Returns how many more messages of this size fit.
    pub(super) fn room(&self, message_bytes: usize) -> usize {
        let state = self.state.lock();
        let by_size = self
            .max_bytes
            .saturating_sub(state.bytes)
            .div_ceil(message_bytes);
        by_size.min(state.max_messages.saturating_sub(state.locks.len()))
    }

    /// Adds a message, unless a limit is reached.
    pub(super) fn add(self: &Arc<Self>, receipt: Receipt, bytes: usize) -> Option<Slot> {
        if self.room(bytes) == 0 {
            return None;
        }
        let mut state = self.state.lock();
        state.bytes += bytes;
        state.locks.insert(
            receipt,
            Lock {
                started: Some(Instant::now()),
                is_extending: false,
            },
        );
        Some(Slot {
            held: Arc::clone(self),
            receipt,
            bytes,
        })
    }

    /// Returns the locks of at least this age that are not being extended yet.
    pub(super) fn begin_extensions(&self, age: Duration) -> Vec<Receipt> {
        let mut due = Vec::new();
        for (receipt, lock) in &mut self.state.lock().locks {
            if !lock.is_extending && lock.started.is_some_and(|at| at.elapsed() >= age) {
                lock.is_extending = true;
                due.push(*receipt);
            }
        }
        due
    }

    /// Records the result of an extension that was requested at `sent`.
    pub(super) fn end_extension(
        &self,
        receipt: Receipt,
        sent: Instant,
        result: &crate::Result<()>,
    ) {
        if let Some(lock) = self.state.lock().locks.get_mut(&receipt) {
            lock.is_extending = false;
            match result {
                Ok(()) => lock.started = Some(sent),
                Err(error) if error.is_retryable() => {}
                Err(_) => lock.started = None,
            }
        }
    }
}

impl Slot {
    /// Returns whether a lock of this duration is still valid, as far as the client knows.
    pub(super) fn is_locked(&self, duration: Duration) -> bool {
        let state = self.held.state.lock();
        let started = state.locks.get(&self.receipt).and_then(|lock| lock.started);
        started.is_some_and(|at| at.elapsed() < duration)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut state = self.held.state.lock();
        state.locks.remove(&self.receipt);
        state.bytes -= self.bytes;
        self.held.changed.notify_one();
    }
}
