//! Keeps a measurement of a queue or a stream while nothing can change it.

use parking_lot::Mutex;
use quipu_replication::Partition;

/// Names one sleep of a data partition and its state partition. Each change of either ends it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rest(u64, u64);

impl Rest {
    /// Returns `None` if one of the replicas is awake.
    pub fn of(data: &Partition, state: &Partition) -> Option<Self> {
        Some(Self(data.sleep_number()?, state.sleep_number()?))
    }
}

/// A value that is valid during one [`Rest`].
#[derive(Debug)]
pub struct Resting<T>(Mutex<Option<(Rest, T)>>);

impl<T> Default for Resting<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T> Resting<T> {
    /// Stores a value. `rest` must be from before its measurement.
    pub fn set(&self, rest: Option<Rest>, value: impl FnOnce() -> T) {
        *self.0.lock() = rest.map(|rest| (rest, value()));
    }

    /// Calls `read` if the value is from this rest.
    pub fn read<R>(&self, rest: Option<Rest>, read: impl FnOnce(&mut T) -> R) -> Option<R> {
        let mut kept = self.0.lock();
        kept.take_if(|it| Some(it.0) != rest);
        kept.as_mut().map(|it| read(&mut it.1))
    }
}
