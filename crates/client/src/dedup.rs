//! A handler that skips duplicate messages.

use std::{
    collections::{HashSet, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::{Envelope, Failure, Handler, Work};

/// Returns the id of a message, or `None` if it has none.
type MessageIdFn = Box<dyn Fn(&Work) -> Option<Bytes> + Send + Sync>;

/// A [`Handler`] that skips messages with a recently processed id.
///
/// Duplicates arise if a producer or a relay sends a message twice. Messages without an id are
/// always processed. If a duplicate arrives while the first message is being processed, the
/// duplicate fails with a [transient failure](Failure::Transient) and is retried.
///
/// The ids are kept in memory, so a duplicate is processed again if it reaches another process or
/// arrives after a restart. The queue itself skips duplicates for all workers: see
/// [`NewMessage::id`](crate::NewMessage::id). To cover crashes too, store the id together with the
/// result of the processing, in one transaction.
#[derive(Debug)]
pub struct DedupHandler<H> {
    handler: H,
    message_id: BoxedMessageIdFn,
    seen: Mutex<SeenIds>,
}

struct BoxedMessageIdFn(MessageIdFn);

impl std::fmt::Debug for BoxedMessageIdFn {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("MessageIdFn")
    }
}

impl<H: Handler> DedupHandler<H> {
    /// Identifies messages by the source and id of their [`Envelope`], and remembers the last
    /// `window` of them.
    pub fn by_envelope(window: usize, handler: H) -> Self {
        Self::by_id(window, handler, |work| {
            let envelope = Envelope::from_headers(&work.record.headers).ok()?;
            // A line break separates the fields, because neither contains one.
            Some(format!("{}\n{}", envelope.source, envelope.id).into())
        })
    }

    /// Identifies messages by the result of `message_id`, and remembers the last `window` of them.
    pub fn by_id(
        window: usize,
        handler: H,
        message_id: impl Fn(&Work) -> Option<Bytes> + Send + Sync + 'static,
    ) -> Self {
        Self {
            handler,
            message_id: BoxedMessageIdFn(Box::new(message_id)),
            seen: Mutex::new(SeenIds::new(window)),
        }
    }
}

impl<H: Handler> Handler for DedupHandler<H> {
    async fn handle(&self, work: Arc<Work>) -> Result<(), Failure> {
        let Some(id) = (self.message_id.0)(&work) else {
            return self.handler.handle(work).await;
        };
        let claim = self.seen.lock().claim(&id);
        match claim {
            Claim::AlreadyHandled => return Ok(()),
            Claim::InProgress => {
                return Err(Failure::transient(
                    "a message with the same id is being processed",
                ));
            }
            Claim::Granted => {}
        }
        let mut guard = ClaimGuard {
            seen: &self.seen,
            id,
            handled: false,
        };
        self.handler.handle(work).await?;
        guard.handled = true;
        Ok(())
    }
}

/// Releases the claim even if the handler panics or is cancelled.
struct ClaimGuard<'a> {
    seen: &'a Mutex<SeenIds>,
    id: Bytes,
    handled: bool,
}

impl Drop for ClaimGuard<'_> {
    fn drop(&mut self) {
        self.seen.lock().release(&self.id, self.handled);
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Claim {
    Granted,
    /// The message was already processed.
    AlreadyHandled,
    /// Another task is processing a message with the same id.
    InProgress,
}

/// The most recently processed ids, up to `window`, and those in progress.
#[derive(Debug)]
struct SeenIds {
    window: usize,
    handled: HashSet<Bytes>,
    order: VecDeque<Bytes>,
    in_progress: HashSet<Bytes>,
}

impl SeenIds {
    fn new(window: usize) -> Self {
        Self {
            window,
            handled: HashSet::new(),
            order: VecDeque::new(),
            in_progress: HashSet::new(),
        }
    }

    fn claim(&mut self, id: &Bytes) -> Claim {
        if self.handled.contains(id) {
            return Claim::AlreadyHandled;
        }
        match self.in_progress.insert(id.clone()) {
            true => Claim::Granted,
            false => Claim::InProgress,
        }
    }

    fn release(&mut self, id: &Bytes, handled: bool) {
        self.in_progress.remove(id);
        if !handled {
            return;
        }
        // Copy the id, because a slice would keep the whole received message in memory.
        let id = Bytes::copy_from_slice(id);
        self.handled.insert(id.clone());
        self.order.push_back(id);
        if self.order.len() > self.window
            && let Some(oldest) = self.order.pop_front()
        {
            self.handled.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::{Claim, SeenIds};

    #[test]
    fn id_is_claimed_once_within_window_unless_handler_failed() {
        let mut seen = SeenIds::new(2);
        let ids: [Bytes; 3] = ["a", "b", "c"].map(Bytes::from);
        assert_eq!(seen.claim(&ids[0]), Claim::Granted);
        assert_eq!(seen.claim(&ids[0]), Claim::InProgress);
        seen.release(&ids[0], false);
        assert_eq!(seen.claim(&ids[0]), Claim::Granted);
        seen.release(&ids[0], true);
        assert_eq!(seen.claim(&ids[0]), Claim::AlreadyHandled);
        for id in &ids[1..] {
            assert_eq!(seen.claim(id), Claim::Granted);
            seen.release(id, true);
        }
        assert_eq!(
            seen.claim(&ids[0]),
            Claim::Granted,
            "two newer ids have evicted it"
        );
        assert_eq!(seen.claim(&ids[1]), Claim::AlreadyHandled);
    }
}
