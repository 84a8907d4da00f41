//! The replies and errors of commands. Programs compare the errors' texts with those of Redis.

use std::{fmt::Display, iter::once};

use bytes::{BufMut, Bytes};

use crate::packing::{Packer, Unpacker};

const MAX_SHOWN_BYTES: usize = 128;

pub(crate) type Answer = Result<Reply, Error>;

/// The code of the error, and its text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error(pub String);

impl Error {
    /// Creates an error with the code `ERR`.
    pub fn new(text: impl Display) -> Self {
        Self(format!("ERR {text}"))
    }

    pub(crate) fn syntax() -> Self {
        Self::new("syntax error")
    }

    pub(crate) fn arity(command: &str) -> Self {
        Self::new(format!("wrong number of arguments for '{command}' command"))
    }

    pub(crate) fn wrong_type() -> Self {
        Self("WRONGTYPE Operation against a key holding the wrong kind of value".into())
    }

    pub(crate) fn renamed_stream() -> Self {
        Self(
            "WRONGTYPE a stream is a topic, which cannot be renamed or replaced: \
             copy its entries to another key, or delete it with DEL"
                .into(),
        )
    }

    /// Creates the error for a valid command that exceeds a limit. phpredis throws no exception for
    /// the code `ERR`, so Laravel would take the refusal for a success.
    pub fn limit(text: impl Display) -> Self {
        Self(format!("OOM {text}"))
    }
}

/// Fails with an error of the code `ERR` unless a condition holds.
pub(crate) fn require(condition: bool, text: &str) -> Result<(), Error> {
    condition.then_some(()).ok_or_else(|| Error::new(text))
}

/// Returns a client's word for an error.
pub(crate) fn shown(word: &[u8]) -> impl Display {
    String::from_utf8_lossy(&word[..word.len().min(MAX_SHOWN_BYTES)])
}

/// Formats a number like `%.17g` in C.
pub(crate) fn format_double(number: f64) -> String {
    let trim = |digits: &str| match digits.contains('.') {
        true => digits
            .trim_end_matches('0')
            .trim_end_matches('.')
            .to_owned(),
        false => digits.to_owned(),
    };
    let scientific = format!("{number:.16e}");
    let Some((digits, exponent)) = scientific.split_once('e') else {
        return scientific.to_lowercase();
    };
    match exponent.parse::<i32>().unwrap_or_default() {
        exponent @ -4..17 => trim(&format!("{number:.*}", (16 - exponent) as usize)),
        exponent => format!("{}e{exponent:+03}", trim(digits)),
    }
}

/// A reply with the types of RESP3.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    Null,
    NullArray,
    Status(Bytes),
    Error(String),
    Integer(i64),
    Double(f64),
    Bulk(Bytes),
    Array(Vec<Reply>),
    Set(Vec<Reply>),
    Map(Vec<(Reply, Reply)>),
    /// One flat array in RESP2, and an array of arrays in RESP3.
    Pairs(Vec<(Reply, Reply)>),
}

impl From<Error> for Reply {
    fn from(error: Error) -> Self {
        Self::Error(error.0)
    }
}

impl Reply {
    pub const OK: Self = Self::status("OK");
    /// The deepest nesting in the reply of a script.
    const MAX_DEPTH: usize = 64;

    pub(crate) const fn status(text: &'static str) -> Self {
        Self::Status(Bytes::from_static(text.as_bytes()))
    }

    pub(crate) fn count(count: usize) -> Self {
        Self::Integer(count as i64)
    }

    pub(crate) fn flag(flag: bool) -> Self {
        Self::Integer(flag.into())
    }

    pub(crate) fn bulk(bytes: &Bytes) -> Self {
        Self::Bulk(bytes.clone())
    }

    pub(crate) fn optional(bytes: Option<Bytes>) -> Self {
        bytes.map_or(Self::Null, Self::Bulk)
    }

    /// Returns the parts that have no parts, in order.
    pub(crate) fn leaves(&self) -> Box<dyn Iterator<Item = &Self> + '_> {
        match self {
            Self::Array(items) | Self::Set(items) => Box::new(items.iter().flat_map(Self::leaves)),
            Self::Map(pairs) | Self::Pairs(pairs) => {
                Box::new(pairs.iter().flat_map(|(a, b)| a.leaves().chain(b.leaves())))
            }
            _ => Box::new(once(self)),
        }
    }

    /// Returns an upper bound for the bytes of the reply, written or packed.
    pub fn size(&self) -> usize {
        match self {
            Self::Null | Self::NullArray => 8,
            Self::Integer(_) | Self::Double(_) => 32,
            Self::Status(bytes) | Self::Bulk(bytes) => 16 + bytes.len(),
            Self::Error(text) => 16 + text.len(),
            Self::Array(items) | Self::Set(items) => items.iter().fold(16, |n, it| n + it.size()),
            Self::Map(pairs) | Self::Pairs(pairs) => pairs
                .iter()
                .fold(16, |n, (a, b)| n + 4 + a.size() + b.size()),
        }
    }

    /// Writes the reply in RESP2 or RESP3.
    pub fn write(&self, is_resp3: bool, out: &mut impl BufMut) {
        self.write_to(is_resp3, out);
    }

    fn write_to(&self, is_resp3: bool, out: &mut dyn BufMut) {
        match (self, is_resp3) {
            (Self::Null | Self::NullArray, true) => out.put_slice(b"_\r\n"),
            (Self::Null, false) => out.put_slice(b"$-1\r\n"),
            (Self::NullArray, false) => out.put_slice(b"*-1\r\n"),
            (Self::Status(text), _) => write_line(b'+', text, out),
            (Self::Error(text), _) => write_line(b'-', text.as_bytes(), out),
            (Self::Integer(number), _) => write_line(b':', number.to_string().as_bytes(), out),
            (Self::Double(it), true) => write_line(b',', format_double(*it).as_bytes(), out),
            (Self::Double(it), false) => Self::Bulk(format_double(*it).into()).write_to(false, out),
            (Self::Bulk(bytes), _) => {
                write_length(b'$', bytes.len(), out);
                out.put_slice(bytes);
                out.put_slice(b"\r\n");
            }
            (Self::Array(items) | Self::Set(items), _) => {
                let is_set = is_resp3 && matches!(self, Self::Set(_));
                write_length(if is_set { b'~' } else { b'*' }, items.len(), out);
                items.iter().for_each(|it| it.write_to(is_resp3, out));
            }
            (Self::Map(pairs) | Self::Pairs(pairs), _) => {
                let (mark, length, before_pair) = match self {
                    _ if !is_resp3 => (b'*', 2 * pairs.len(), ""),
                    Self::Map(_) => (b'%', pairs.len(), ""),
                    _ => (b'*', pairs.len(), "*2\r\n"),
                };
                write_length(mark, length, out);
                for (first, second) in pairs {
                    out.put_slice(before_pair.as_bytes());
                    first.write_to(is_resp3, out);
                    second.write_to(is_resp3, out);
                }
            }
        }
    }

    pub(crate) fn pack<'a>(&self, out: &'a mut Packer) -> &'a mut Packer {
        fn pair<'a>((first, second): &(Reply, Reply), out: &'a mut Packer) -> &'a mut Packer {
            second.pack(first.pack(out))
        }
        match self {
            Self::Null => out.byte(b'_'),
            Self::NullArray => out.byte(b'n'),
            Self::Status(text) => out.byte(b'+').bytes(text),
            Self::Error(text) => out.byte(b'-').bytes(text.as_bytes()),
            Self::Integer(number) => out.byte(b':').number(*number as u64),
            Self::Double(number) => out.byte(b',').number(number.to_bits()),
            Self::Bulk(bytes) => out.byte(b'$').bytes(bytes),
            Self::Array(items) => out.byte(b'*').list(items, Self::pack),
            Self::Set(items) => out.byte(b'~').list(items, Self::pack),
            Self::Map(pairs) => out.byte(b'%').list(pairs, pair),
            Self::Pairs(pairs) => out.byte(b'p').list(pairs, pair),
        }
    }

    /// `input` reads a part of `whole`.
    pub(crate) fn unpack(input: &mut Unpacker<'_>, whole: &Bytes, depth: usize) -> Option<Self> {
        let item = |input: &mut Unpacker<'_>| Self::unpack(input, whole, depth + 1);
        let pair = |input: &mut Unpacker<'_>| Some((item(input)?, item(input)?));
        Some(match input.byte()? {
            // A transaction adds one level to the reply of a script.
            _ if depth > Self::MAX_DEPTH + 1 => return None,
            b'_' => Self::Null,
            b'n' => Self::NullArray,
            b'+' => Self::Status(whole.slice_ref(input.bytes()?)),
            b'-' => Self::Error(str::from_utf8(input.bytes()?).ok()?.to_owned()),
            b':' => Self::Integer(input.number()? as i64),
            b',' => Self::Double(f64::from_bits(input.number()?)),
            b'$' => Self::Bulk(whole.slice_ref(input.bytes()?)),
            b'*' => Self::Array(input.list(item)?),
            b'~' => Self::Set(input.list(item)?),
            b'%' => Self::Map(input.list(pair)?),
            b'p' => Self::Pairs(input.list(pair)?),
            _ => return None,
        })
    }
}

/// A line break in the text becomes a space, because it would start another reply.
fn write_line(mut mark: u8, text: &[u8], out: &mut dyn BufMut) {
    for part in text.split(|it| matches!(it, b'\r' | b'\n')) {
        out.put_u8(std::mem::replace(&mut mark, b' '));
        out.put_slice(part);
    }
    out.put_slice(b"\r\n");
}

fn write_length(mark: u8, length: usize, out: &mut dyn BufMut) {
    write_line(mark, length.to_string().as_bytes(), out);
}
