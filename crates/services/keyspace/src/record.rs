//! The records in the log of the keyspace. The first byte of a record's key is its kind.
//!
//! | Kind | Rest of the key | Value |
//! |---|---|---|
//! | `k` | name in database 0 | `StoredKey`, or none for a deletion |
//! | `s` | database, name | expiry, an unused number, string |
//! | `d` | database, name | empty: a deletion |
//! | `e` | database, name | expiry of a collection |
//! | `p` | database, name | kind and expiry of the collection, elements |
//! | `c` | database, name | first removed place, and the last one if it differs |
//! | `f` | database | empty: the database is flushed |
//! | `l` | | source of a script |
//! | `u` | | empty: all scripts are unloaded |
//! | `m` | channel | number, payload |
//! | `n` | | number of the last message |
//! | `b` | XXH3 of a list's name, seeded with its database | whether it is popped at the back |
//! | `a` | session | first number that is not confirmed |
//! | `o` | session | first number that is not confirmed, number, outcome |
//! | `h` | | hold of a transaction on its streams, its remaining steps |
//! | `z` | | id of that hold: the transaction is complete |
//!
//! The kinds `h` and `z` need the feature level 13.
//! Only releases up to 0.6 have written the kind `k`.

use bytes::Bytes;
use prost::Message as _;
use quipu_coordinator::{DecodeError, StoredRecord};
use quipu_proto::internal::v1::StoredKey;

use crate::{
    hold::{Hold, HoldId},
    messages::Message,
    packing::{Packer, Unpacker},
    store::{Change, DATABASES, Element, KEY_BYTES, Key, Kind, Place},
};

const KINDS: &[u8] = b"ksdepcflumnbaohz";
/// An upper bound for the bytes of a record beside its names and payloads.
const RECORD_BYTES: usize = 64;
/// The same for an element.
const ELEMENT_BYTES: usize = 26;

/// A change of the keyspace.
#[derive(Clone, Debug, PartialEq)]
pub struct Record(pub(crate) Entry);

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Entry {
    Key(Key, Change),
    Flush(u8),
    Script(Bytes),
    FlushScripts,
    Message(Message),
    LastMessage(u64),
    /// The end of a list from which workers take its jobs.
    PoppedEnd {
        list: u64,
        at_back: bool,
    },
    Session {
        session: u64,
        confirmed_below: u64,
        /// The number of a request, and its packed outcome.
        outcome: Option<(u64, Bytes)>,
    },
    /// A transaction with streams has run its first step, and owes these.
    Begun(Hold, Bytes),
    Completed(HoldId),
}

impl Entry {
    /// Returns an upper bound for the bytes in a batch.
    pub(crate) fn size(&self) -> usize {
        let payload = match self {
            Self::Key(key, change) => key.name.len() + size_of_change(change),
            Self::Script(source) => source.len(),
            Self::Message(message) => message.channel.len() + message.payload.len(),
            Self::Session { outcome, .. } => outcome.as_ref().map_or(0, |it| it.1.len()),
            Self::Begun(hold, steps) => {
                let names = hold.streams.iter().map(|it| ELEMENT_BYTES + it.len());
                steps.len() + names.sum::<usize>()
            }
            Self::Completed(_)
            | Self::Flush(_)
            | Self::FlushScripts
            | Self::LastMessage(_)
            | Self::PoppedEnd { .. } => 0,
        };
        RECORD_BYTES + payload
    }

    /// Returns the cost of a replay, as bytes of memory. Small records cost more than their bytes.
    pub(crate) fn weight(&self) -> usize {
        match self {
            Self::Key(key, Change::Put(kind, _, elements)) => {
                let sizes = elements.iter().map(|it| kind.size_of(it));
                KEY_BYTES + key.name.len() + sizes.sum::<usize>()
            }
            _ => self.size() - RECORD_BYTES + KEY_BYTES,
        }
    }
}

pub(crate) fn size_of_change(change: &Change) -> usize {
    match change {
        Change::Set(text, _) => text.len(),
        Change::Put(_, _, all) => all
            .iter()
            .map(|it| ELEMENT_BYTES + it.payload_bytes())
            .sum(),
        Change::Cut(first, last) if first == last => first.name.len(),
        Change::Cut(first, last) => first.name.len() + last.name.len(),
        Change::Delete | Change::Expire(_) => 0,
    }
}

pub(crate) fn pack_place<'a>(place: &Place, out: &'a mut Packer) -> &'a mut Packer {
    out.number(place.order).bytes(&place.name)
}

pub(crate) fn unpack_place(input: &mut Unpacker<'_>) -> Option<Place> {
    Some(Place {
        order: input.number()?,
        name: input.copy()?,
    })
}

pub(crate) fn unpack_database(input: &mut Unpacker<'_>) -> Option<u8> {
    input.byte().filter(|it| *it < DATABASES)
}

fn pack_element<'a>(element: &Element, out: &'a mut Packer) -> &'a mut Packer {
    pack_place(&element.place, out)
        .number(element.number)
        .bytes(&element.value)
}

fn unpack_element(input: &mut Unpacker<'_>) -> Option<Element> {
    Some(Element {
        place: unpack_place(input)?,
        number: input.number()?,
        value: input.copy()?,
    })
}

/// Returns the kind of the record. A stored expiry is positive, so 0 stands for none.
fn pack_change(change: &Change, out: &mut Packer) -> u8 {
    let expiry = |it: &Option<i64>| it.unwrap_or(0) as u64;
    let (kind, _) = match change {
        Change::Set(text, at) => (b's', out.number(expiry(at)).number(0).rest(text)),
        Change::Delete => (b'd', out),
        Change::Expire(at) => (b'e', out.number(expiry(at))),
        Change::Put(kind, at, all) => (
            b'p',
            out.byte(*kind as u8)
                .number(expiry(at))
                .list(all, pack_element),
        ),
        Change::Cut(first, last) if first == last => (b'c', pack_place(first, out)),
        Change::Cut(first, last) => (b'c', pack_place(last, pack_place(first, out))),
    };
    kind
}

fn unpack_change(kind: u8, input: &mut Unpacker<'_>) -> Option<Change> {
    let expiry = |it: u64| (it != 0).then_some(it as i64);
    Some(match kind {
        b's' => {
            let (at, _unused, text) = (input.number()?, input.number()?, input.rest());
            Change::Set(text, expiry(at))
        }
        b'd' => Change::Delete,
        b'e' => Change::Expire(expiry(input.number()?)),
        b'p' => Change::Put(
            *Kind::ALL.get(usize::from(input.byte()?))?,
            expiry(input.number()?),
            input.list(unpack_element)?,
        ),
        b'c' => match (unpack_place(input)?, input.0) {
            (only, []) => Change::Cut(only.clone(), only),
            (first, _) => Change::Cut(first, unpack_place(input)?),
        },
        _ => return None,
    })
}

fn unpack_entry(kind: u8, mut key: Unpacker<'_>, mut value: Unpacker<'_>) -> Option<Entry> {
    Some(match kind {
        b'f' => Entry::Flush(unpack_database(&mut key)?),
        b'l' => Entry::Script(value.rest()),
        b'u' => Entry::FlushScripts,
        b'm' => Entry::Message(Message {
            number: value.number()?,
            channel: key.rest(),
            payload: value.rest(),
        }),
        b'n' => Entry::LastMessage(value.number()?),
        b'b' => Entry::PoppedEnd {
            list: key.number()?,
            at_back: value.flag()?,
        },
        b'h' => Entry::Begun(Hold::unpack(&mut value)?, value.rest()),
        b'z' => Entry::Completed(HoldId::unpack(&mut value)?),
        b'a' | b'o' => Entry::Session {
            session: key.number()?,
            confirmed_below: value.number()?,
            outcome: match kind {
                b'o' => Some((value.number()?, value.rest())),
                _ => None,
            },
        },
        _ => Entry::Key(
            Key::new(unpack_database(&mut key)?, key.0),
            unpack_change(kind, &mut value)?,
        ),
    })
}

fn decode_stored_key(value: Option<&[u8]>) -> Result<Change, DecodeError> {
    let stored = value.map(StoredKey::decode).transpose()?;
    Ok(stored.map_or(Change::Delete, |it| {
        // A rewrite would take an expiry of 0 for none.
        Change::Set(it.value, Some(it.expires_ms.max(1)))
    }))
}

impl StoredRecord for Record {
    fn encode(&self) -> (Vec<u8>, Option<Vec<u8>>) {
        let (mut key, mut value) = (Packer::default(), Packer::default());
        match &self.0 {
            Entry::Key(it, change) => key
                .byte(pack_change(change, &mut value))
                .byte(it.database)
                .rest(&it.name),
            Entry::Flush(database) => key.byte(b'f').byte(*database),
            Entry::Script(source) => {
                value.rest(source);
                key.byte(b'l')
            }
            Entry::FlushScripts => key.byte(b'u'),
            Entry::Begun(hold, steps) => {
                hold.pack(&mut value).rest(steps);
                key.byte(b'h')
            }
            Entry::Completed(id) => {
                id.pack(&mut value);
                key.byte(b'z')
            }
            Entry::Message(message) => {
                value.number(message.number).rest(&message.payload);
                key.byte(b'm').rest(&message.channel)
            }
            Entry::LastMessage(number) => {
                value.number(*number);
                key.byte(b'n')
            }
            Entry::PoppedEnd { list, at_back } => {
                value.byte((*at_back).into());
                key.byte(b'b').number(*list)
            }
            Entry::Session {
                session,
                confirmed_below,
                outcome,
            } => {
                value.number(*confirmed_below);
                if let Some((number, packed)) = outcome {
                    value.number(*number).rest(packed);
                }
                key.byte(if outcome.is_some() { b'o' } else { b'a' })
                    .number(*session)
            }
        };
        (key.0, Some(value.0))
    }

    fn decode(key: Option<&[u8]>, value: Option<&[u8]>) -> Result<Option<Self>, DecodeError> {
        let entry = match key.ok_or(DecodeError::MissingKey)? {
            [] => return Ok(None),
            [b'k', name @ ..] => Entry::Key(Key::new(0, name), decode_stored_key(value)?),
            [kind, key @ ..] if KINDS.contains(kind) => {
                unpack_entry(*kind, Unpacker(key), Unpacker(value.unwrap_or_default()))
                    .ok_or(DecodeError::UnknownFormat)?
            }
            _ => return Err(DecodeError::UnknownKeyKind),
        };
        Ok(Some(Self(entry)))
    }
}
