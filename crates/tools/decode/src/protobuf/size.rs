//! Bounds the memory of a decoded message. A few bytes of a record can take hundreds.

use prost_reflect::{
    Kind, MessageDescriptor,
    prost::encoding::{WireType, decode_key, decode_varint},
};

const MAX_VALUES: usize = 500_000;

pub(super) fn check(message: &MessageDescriptor, data: &[u8]) -> Result<(), String> {
    // Each value has at least one byte.
    match data.len() <= MAX_VALUES || count(message, data) <= MAX_VALUES {
        true => Ok(()),
        false => Err(format!("it has more than {MAX_VALUES} values")),
    }
}

/// Counts the values until they exceed the limit. Each byte that is not understood counts as one.
fn count(message: &MessageDescriptor, data: &[u8]) -> usize {
    let (mut values, mut pending) = (0, vec![(message.clone(), data)]);
    while let Some((message, mut data)) = pending.pop() {
        while !data.is_empty() && values <= MAX_VALUES {
            values += 1;
            let Some((number, content)) = next_field(&mut data) else {
                values += data.len();
                break;
            };
            let extension = || message.get_extension(number).map(|it| it.kind());
            match message
                .get_field(number)
                .map(|it| it.kind())
                .or_else(extension)
            {
                Some(Kind::Message(inner)) => pending.push((inner, content)),
                Some(kind) => values += packed_values(&kind, content),
                None => {}
            }
        }
    }
    values
}

fn packed_values(kind: &Kind, content: &[u8]) -> usize {
    match kind.wire_type() {
        WireType::Varint => content.iter().filter(|byte| byte.is_ascii()).count(),
        WireType::ThirtyTwoBit => content.len() / 4,
        WireType::SixtyFourBit => content.len() / 8,
        _ => 0,
    }
}

/// Returns the number of the next field, and its content if it has a length.
fn next_field<'a>(data: &mut &'a [u8]) -> Option<(u32, &'a [u8])> {
    let (number, wire_type) = decode_key(data).ok()?;
    let length = match wire_type {
        WireType::Varint => decode_varint(data).map(|_| 0).ok()?,
        WireType::ThirtyTwoBit => 4,
        WireType::SixtyFourBit => 8,
        WireType::LengthDelimited => usize::try_from(decode_varint(data).ok()?).ok()?,
        WireType::StartGroup | WireType::EndGroup => return None,
    };
    let content = data.split_off(..length)?;
    Some((
        number,
        if wire_type == WireType::LengthDelimited {
            content
        } else {
            &[]
        },
    ))
}
