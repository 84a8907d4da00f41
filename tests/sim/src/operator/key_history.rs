//! The calls for a key, and their comparison with its final log.

use std::{collections::BTreeMap, ops::Range};

use bytes::Bytes;
use quipu_broker::api::KeyRange;
use quipu_client::{KeyAppended, Outcome};
use quipu_model::Offset;

/// The values of a key's records.
pub(super) type Values = BTreeMap<Offset, Bytes>;

/// The result of a read.
#[derive(Clone)]
pub(super) struct Page {
    pub(super) records: Vec<(Offset, Option<Bytes>)>,
    pub(super) next_offset: Offset,
    pub(super) has_more: bool,
}

/// The result of an append.
#[derive(Debug)]
pub(super) enum Appended {
    Stored {
        offsets: Range<Offset>,
        is_duplicate: bool,
    },
    Conflict(Offset),
    Failed(quipu_client::Error),
}

impl From<quipu_client::Result<KeyAppended>> for Appended {
    fn from(result: quipu_client::Result<KeyAppended>) -> Self {
        match result {
            Ok(it) => Self::Stored {
                offsets: it.offset..it.next_offset,
                is_duplicate: it.is_duplicate,
            },
            Err(error) => error.conflict().map_or(Self::Failed(error), Self::Conflict),
        }
    }
}

pub(super) enum Call {
    Read {
        range: KeyRange,
        /// The end of the records that some client knew when the call began.
        known: Offset,
        read: Page,
    },
    Append {
        since: Offset,
        values: Vec<Bytes>,
        result: Appended,
    },
}

/// Compares the result of a call with the final log of its key. Returns the broken invariant.
pub(super) fn check(call: &Call, log: &Values) -> Result<(), (&'static str, String)> {
    match call {
        Call::Read { range, known, read } => {
            let entry = |(offset, value): (&Offset, &Bytes)| (*offset, Some(value.clone()));
            let (found, end) = (&read.records, read.next_offset);
            let expected = match *range {
                KeyRange::From(from) | KeyRange::Retained(from) => {
                    Vec::from_iter(log.range(from..end).map(entry))
                }
                KeyRange::Last => Vec::from_iter(log.range(..end).next_back().map(entry)),
            };
            if *found != expected || !read.has_more && end < *known {
                let fact =
                    format!("{range:?} is {found:?} up to {end}, not {expected:?} up to {known}");
                return Err(("linearizable", fact));
            }
        }
        Call::Append {
            since,
            values,
            result,
        } => {
            let first = log.range(since..).next().map(|it| *it.0);
            let stored = log.iter().filter(|it| values.contains(it.1));
            let stored = Vec::from_iter(stored.map(|it| it.0.get()));
            let expected = match (result, stored.first()) {
                (Appended::Stored { offsets, .. }, _) => offsets.start.get()..offsets.end.get(),
                (Appended::Failed(error), Some(at)) if error.outcome() == Outcome::Indefinite => {
                    *at..at + values.len() as u64
                }
                (Appended::Failed(_) | Appended::Conflict(_), _) => 0..0,
            };
            if !stored.iter().copied().eq(expected) {
                return Err(("once", format!("{result:?} has stored {stored:?}")));
            }
            let fact = format!("{result:?} since {since}, but the next record is {first:?}");
            match (result, stored.first()) {
                (_, Some(at)) if first != Some(Offset::new(*at)) => {
                    return Err(("conditional", fact));
                }
                (Appended::Conflict(at), _) if first != Some(*at) => {
                    return Err(("conflict", fact));
                }
                _ => {}
            }
        }
    }
    Ok(())
}
