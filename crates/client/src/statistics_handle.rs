//! The handle through which other tasks read statistics.

use std::{fmt, sync::Arc};

/// Reads the statistics of a consumer, a worker or a table from any task. It is cheap to clone.
///
/// A handle does not keep its source running. Once that has ended, it returns the last figures.
pub struct StatisticsHandle<T>(Arc<dyn Fn() -> T + Send + Sync>);

impl<T> StatisticsHandle<T> {
    pub(crate) fn new(read: impl Fn() -> T + Send + Sync + 'static) -> Self {
        Self(Arc::new(read))
    }

    /// Returns the present figures. This sends no request.
    pub fn get(&self) -> T {
        (self.0)()
    }
}

impl<T> Clone for StatisticsHandle<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T: fmt::Debug> fmt::Debug for StatisticsHandle<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.get().fmt(f)
    }
}
