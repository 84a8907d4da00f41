//! A shared pointer that shortens the build.

use std::{borrow::Borrow, fmt, ops::Deref, sync::Arc};

/// An [`Arc`] whose type says that its content is `Send` and `Sync`.
///
/// For each boxed or spawned future, the compiler proves again that all nested types are `Send`.
/// That takes up to 40 ms for the large structs of a node. The proof stops at a trait object, so
/// only [`Opaque::new`] checks the content. Each access costs an indirect call.
pub struct Opaque<T>(Arc<dyn Borrow<T> + Send + Sync>);

impl<T: Send + Sync + 'static> Opaque<T> {
    pub fn new(content: T) -> Self {
        Self(Arc::new(content))
    }
}

impl<T> Clone for Opaque<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> Deref for Opaque<T> {
    type Target = T;

    fn deref(&self) -> &T {
        (*self.0).borrow()
    }
}

impl<T: fmt::Debug> fmt::Debug for Opaque<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        T::fmt(self, f)
    }
}
