//! The keys for jobs that no client has received, and that cannot return to their queue.

use bytes::Bytes;

use crate::{
    command::Command,
    commands::pops::{split_push, string_of},
    event::Event,
    expiry::Expiry,
    packing::{Packer, Unpacker},
    record::unpack_database,
    reply::{Error, Reply},
    store::{Key, Kind, MAX_KEY_BYTES},
};

const REPLIES_SUFFIX: &str = ":unreturned-replies";
/// Without this flag, a node of release 0.6 would split the long strings of a reply.
const KEEPS_LONG_STRINGS: u8 = 2;

/// A step that has removed elements, and cannot be undone. Its reply can be their only copy.
#[derive(Clone, Debug, PartialEq)]
pub struct Removal {
    /// The position of the step in its request.
    pub step: usize,
    /// The first key that has lost elements. The client may write to it, which is not known of the
    /// keys that a script declares.
    pub(crate) key: Key,
    /// Whether a script has read values. It can return them as integers or errors.
    pub(crate) has_any_type: bool,
}

impl Removal {
    /// Returns the parts of a reply that can be jobs.
    pub(crate) fn jobs(&self, reply: &Reply) -> impl Iterator<Item = Bytes> {
        reply.leaves().filter_map(|leaf| match leaf {
            Reply::Integer(number) if self.has_any_type => Some(number.to_string().into()),
            Reply::Error(text) if self.has_any_type => Some(text.clone().into()),
            _ => string_of(leaf),
        })
    }

    /// Returns the commands that store the jobs of a reply that the client has not received.
    pub fn keep(&self, reply: &Reply, expiries: &[Expiry]) -> Vec<Command> {
        let mut values = Vec::from_iter(self.jobs(reply));
        values.reverse();
        let start = ["lpush".into(), with_suffix(&self.key.name, REPLIES_SUFFIX)];
        let expires_ms = Expiry::of(&self.key, expiries);
        let push = |words| Command::giving_back(self.key.database, words, expires_ms);
        Vec::from_iter(split_push(&start, values.chunks(1)).into_iter().map(push))
    }

    /// Returns whether a push goes to a key of [`Removal::keep`].
    pub fn is_kept_by(push: &Command) -> bool {
        push.words()[1].ends_with(REPLIES_SUFFIX.as_bytes())
    }

    pub(crate) fn pack<'a>(&self, out: &'a mut Packer) -> &'a mut Packer {
        out.number(self.step as u64).byte(self.key.database);
        let flags = u8::from(self.has_any_type) | KEEPS_LONG_STRINGS;
        out.bytes(&self.key.name).byte(flags)
    }

    pub(crate) fn unpack(input: &mut Unpacker<'_>) -> Option<Self> {
        let step = input.number()?.try_into().ok()?;
        let key = Key::new(unpack_database(input)?, input.bytes()?);
        let flags = input.byte()?;
        Some(Self {
            step,
            key,
            has_any_type: flags & 1 != 0,
        })
    }
}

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
    Some(Command::giving_back(database, words, push.expires_ms))
}

/// Runs a push that gives jobs back. They last at least as long as they would have in their key.
pub(crate) fn with_expiry(
    push: &Command,
    event: &mut Event<'_>,
    run: impl FnOnce(&mut Event<'_>) -> Result<Reply, Error>,
) -> Result<Reply, Error> {
    let key = Key::new(push.database(), &push.words()[1]);
    let old = event.get(&key).map(|it| it.expires_ms);
    let reply = run(event)?;
    let is_aside = key.name.windows(12).any(|it| it == b":unreturned-");
    let new = match old {
        None => push.expires_ms,
        Some(old) if is_aside => old.zip(push.expires_ms).map(|(old, own)| old.max(own)),
        // The expiry of a queue is its clients' business.
        Some(old) => old,
    };
    if new != old.flatten() {
        event.expire(&key, new)?;
    }
    Ok(reply)
}
