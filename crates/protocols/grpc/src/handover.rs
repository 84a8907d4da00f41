//! Carries a body past the generated service, in the extensions of a request or a response.

use std::sync::{Arc, Mutex};

use http::Extensions;

/// An extension must be `Clone` and `Sync`, and a body is neither.
struct Handover<T>(Arc<Mutex<Option<T>>>);

impl<T> Clone for Handover<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

pub(crate) fn put<T: Send + 'static>(extensions: &mut Extensions, body: T) {
    extensions.insert(Handover(Arc::new(Mutex::new(Some(body)))));
}

pub(crate) fn take<T: Send + 'static>(extensions: &mut Extensions) -> Option<T> {
    extensions.remove::<Handover<T>>()?.0.lock().ok()?.take()
}
