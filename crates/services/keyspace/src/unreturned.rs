//! The keys for jobs that no client has received, and that cannot return to their queue.

use bytes::Bytes;

use crate::{
    command::Command,
    event::Event,
    store::{Key, Kind, MAX_KEY_BYTES},
};

/// The name keeps its prefix, so that the same ACLs match it.
fn with_suffix(key: &[u8], suffix: &str) -> Bytes {
    let kept = key.len().min(MAX_KEY_BYTES - suffix.len());
    [&key[..kept], suffix.as_bytes()].concat().into()
}

/// Returns the push with the first key that accepts it, unless its own key does.
pub(crate) fn set_aside(push: &Command, event: &Event<'_>) -> Option<Command> {
    let (kind, suffix) = match push.spec().name {
        "zadd" => (Kind::Sorted, ":unreturned-zset"),
        "sadd" => (Kind::Set, ":unreturned-set"),
        _ => (Kind::List, ":unreturned-list"),
    };
    let (own, database) = (&push.words()[1], push.database());
    let accepts = |name: &Bytes| event.accepts(&Key::new(database, name), kind);
    if accepts(own) {
        return None;
    }
    // A missing key accepts any push, so the search ends.
    let mut names = (1_u64..).map(|number| match number {
        1 => with_suffix(own, suffix),
        _ => with_suffix(own, &format!("{suffix}-{number}")),
    });
    let mut words = push.words().to_vec();
    words[1] = names.find(accepts)?;
    Some(Command::giving_back(database, words))
}
