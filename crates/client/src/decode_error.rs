//! The error of a record whose bytes do not have the expected format.

use std::fmt::{self, Display};

/// Messages of decoders can quote the value, which may have megabytes.
const MAX_PROBLEM_CHARS: usize = 300;

/// The key, the value or a header of a record does not have the expected format.
///
/// This error is permanent. In the handler of a [`Worker`](crate::Worker), `?` converts it to
/// [`Failure::Permanent`](crate::Failure::Permanent), so the record becomes a dead letter without
/// a retry. The same applies if it is wrapped: in an [`Error`](crate::Error), in `anyhow::Error`,
/// or as the source of another error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct DecodeError {
    message: Box<str>,
    source: Undecodable,
}

/// The source that marks an error as that of an undecodable record. Wrappers such as
/// `anyhow::Error` hide the type of the error itself, but pass its source on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("reading the record again gives the same bytes")]
pub(crate) struct Undecodable;

impl DecodeError {
    /// `part` names the bytes, such as "the value of orders/0 at offset 7".
    pub(crate) fn new(part: fmt::Arguments<'_>, format: &str, problem: impl Display) -> Self {
        let mut message = format!("{part} is not {format}: ");
        let problem = problem.to_string();
        let mut chars = problem.chars();
        for char in chars.by_ref().take(MAX_PROBLEM_CHARS) {
            match char.is_control() {
                true => message.extend(char.escape_default()),
                false => message.push(char),
            }
        }
        message.extend(chars.next().map(|_| '…'));
        Self {
            message: message.into(),
            source: Undecodable,
        }
    }
}
