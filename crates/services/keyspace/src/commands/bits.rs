//! The commands for the bits of a string. Bit 0 is the highest bit of the first byte.

use super::strings::{extended, span};
use crate::{
    call::{Call, parse_integer},
    event::Event,
    reply::{Answer, Error, Reply, require},
};

fn bit(bytes: &[u8], offset: usize) -> u8 {
    bytes
        .get(offset / 8)
        .map_or(0, |it| (it >> (7 - offset % 8)) & 1)
}

fn parse_offset(word: &[u8], unit: usize) -> Result<usize, Error> {
    let offset = parse_integer(word).and_then(|it| it.checked_mul(unit as i64));
    let offset = offset
        .and_then(|it| u32::try_from(it).ok())
        .map(|it| it as usize);
    offset.ok_or_else(|| Error::new("bit offset is not an integer or out of range"))
}

/// An integer within a string.
#[derive(Clone, Copy)]
struct Field {
    offset: usize,
    width: usize,
    is_signed: bool,
}

#[derive(Clone, Copy)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

#[derive(Clone, Copy, PartialEq)]
enum Action {
    Get,
    Set(i64),
    Add(i64),
}

impl Field {
    fn parse(kind: &[u8], offset: &[u8]) -> Result<Self, Error> {
        let (is_signed, width) = match kind.split_first().map(|it| (it.0, parse_integer(it.1))) {
            Some((b'i', Some(width @ 1..=64))) => (true, width as usize),
            Some((b'u', Some(width @ 1..=63))) => (false, width as usize),
            _ => {
                return Err(Error::new(
                    "Invalid bitfield type. Use something like i16 u8. Note that u64 is not \
                     supported but i64 is.",
                ));
            }
        };
        let offset = match offset {
            [b'#', index @ ..] => parse_offset(index, width)?,
            _ => parse_offset(offset, 1)?,
        };
        Ok(Self {
            offset,
            width,
            is_signed,
        })
    }

    fn end_byte(self) -> u64 {
        (self.offset as u64 + self.width as u64).div_ceil(8)
    }

    fn min(self) -> i128 {
        -(i128::from(self.is_signed) << (self.width - 1))
    }

    fn wrap(self, number: i128) -> i128 {
        (number - self.min()).rem_euclid(1 << self.width) + self.min()
    }

    fn fit(self, number: i128, overflow: Overflow) -> Option<i128> {
        match overflow {
            Overflow::Wrap => Some(self.wrap(number)),
            Overflow::Saturate => Some(number.clamp(self.min(), self.wrap(self.min() - 1))),
            Overflow::Fail => (self.wrap(number) == number).then_some(number),
        }
    }

    fn read(self, bytes: &[u8]) -> i128 {
        let bits = (0..self.width).map(|it| bit(bytes, self.offset.saturating_add(it)));
        self.wrap(bits.fold(0, |number, bit| 2 * number + i128::from(bit)))
    }

    fn write(self, bytes: &mut [u8], number: i128) {
        for (shift, offset) in (self.offset..self.offset + self.width).rev().enumerate() {
            let flip = bit(bytes, offset) ^ ((number >> shift) & 1) as u8;
            bytes[offset / 8] ^= flip << (7 - offset % 8);
        }
    }

    /// Returns the reply, or `None` if the action has failed.
    fn perform(self, bytes: &mut [u8], action: Action, overflow: Overflow) -> Option<i128> {
        let old = self.read(bytes);
        let wanted = match action {
            Action::Get => return Some(old),
            Action::Set(number) if self.is_signed => number.into(),
            Action::Set(number) => (number as u64).into(),
            Action::Add(step) => old + i128::from(step),
        };
        let new = self.fit(wanted, overflow)?;
        self.write(bytes, new);
        Some(if let Action::Set(_) = action {
            old
        } else {
            new
        })
    }
}

fn perform_all(
    event: &mut Event<'_>,
    call: Call<'_>,
    actions: &[(Field, Action, Overflow)],
) -> Result<Vec<Reply>, Error> {
    let key = call.key(1);
    let old = event.text(&key)?.unwrap_or_default();
    event.spend(old.len() / 256)?;
    let writes = actions.iter().filter(|it| it.1 != Action::Get);
    let mut value = extended(
        event,
        &old,
        writes.map(|it| it.0.end_byte()).max().unwrap_or(0),
    )?;
    let replies = Vec::from_iter(actions.iter().map(|&(field, action, overflow)| {
        let number = field.perform(&mut value, action, overflow);
        number.map_or(Reply::Null, |it| Reply::Integer(it as i64))
    }));
    if value != old {
        event.update(&key, &value)?;
    }
    Ok(replies)
}

pub(crate) fn fields(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let (mut index, mut overflow, mut actions) = (2, Overflow::Wrap, Vec::new());
    while index < call.len() {
        index += match (call.keyword(index).as_str(), &call.words[index + 1..]) {
            ("get", [kind, offset, ..]) => {
                actions.push((Field::parse(kind, offset)?, Action::Get, overflow));
                3
            }
            (name @ ("set" | "incrby"), [kind, offset, _, ..]) => {
                let action = if name == "set" {
                    Action::Set
                } else {
                    Action::Add
                };
                let field = Field::parse(kind, offset)?;
                actions.push((field, action(call.integer(index + 3)?), overflow));
                4
            }
            ("overflow", [_, ..]) => {
                overflow = match call.keyword(index + 1).as_str() {
                    "wrap" => Overflow::Wrap,
                    "sat" => Overflow::Saturate,
                    "fail" => Overflow::Fail,
                    _ => return Err(Error::new("Invalid OVERFLOW type specified")),
                };
                2
            }
            _ => return Err(Error::syntax()),
        };
    }
    require(
        call.name == "bitfield" || actions.iter().all(|it| it.1 == Action::Get),
        "BITFIELD_RO only supports the GET subcommand",
    )?;
    perform_all(event, call, &actions).map(Reply::Array)
}

pub(crate) fn get(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let offset = parse_offset(&call.words[2], 1)?;
    let value = event.text(&call.key(1))?.unwrap_or_default();
    Ok(Reply::Integer(bit(&value, offset).into()))
}

pub(crate) fn set(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let field = Field {
        offset: parse_offset(&call.words[2], 1)?,
        width: 1,
        is_signed: false,
    };
    let Some(bit @ (0 | 1)) = parse_integer(&call.words[3]) else {
        return Err(Error::new("bit is not an integer or out of range"));
    };
    Ok(perform_all(event, call, &[(field, Action::Set(bit), Overflow::Wrap)])?.remove(0))
}

pub(crate) fn count(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let Some(value) = event.text(&call.key(1))? else {
        return Ok(Reply::Integer(0));
    };
    let (first, last) = match call.len() {
        2 => (0, -1),
        4 | 5 => (call.integer(2)?, call.integer(3)?),
        _ => return Err(Error::syntax()),
    };
    let counts_bits = call.len() == 5 && call.choice(4, ["byte", "bit"])?;
    let unit = if counts_bits { 1 } else { 8 };
    let span = span(first, last, value.len() * 8 / unit);
    event.spend(value.len() / 32)?;
    let before = |end: usize| {
        let bytes = value[..end / 8].iter().map(|it| it.count_ones());
        bytes
            .chain((end / 8 * 8..end).map(|it| bit(&value, it).into()))
            .sum::<u32>()
    };
    Ok(Reply::Integer(
        (before(span.end * unit) - before(span.start * unit)).into(),
    ))
}
