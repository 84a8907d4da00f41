//! The binary encoding of lists, entries and footers. Numbers are little-endian. A sequence is its
//! length as a `u32`, followed by its elements.

use bytes::{Buf, BufMut, Bytes, TryGetError};
use quipu_model::{LeaderEpoch, Offset, ProducerId, RaftIndex, TimestampMs};

/// The first byte of each encoded value.
const FORMAT: u8 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidFormat(pub(crate) &'static str);

impl From<TryGetError> for InvalidFormat {
    fn from(_: TryGetError) -> Self {
        Self("it is cut short")
    }
}

pub(crate) trait Field: Sized {
    fn write(&self, out: &mut Vec<u8>);
    fn read(input: &mut &[u8]) -> Result<Self, InvalidFormat>;
}

pub(crate) fn encode(value: &impl Field) -> Bytes {
    let mut out = vec![FORMAT];
    value.write(&mut out);
    out.into()
}

pub(crate) fn decode<T: Field>(mut input: &[u8]) -> Result<T, InvalidFormat> {
    if input.try_get_u8()? != FORMAT {
        return Err(InvalidFormat("its format is unknown: upgrade Quipu"));
    }
    let value = T::read(&mut input)?;
    input
        .is_empty()
        .then_some(value)
        .ok_or(InvalidFormat("it is too long"))
}

/// Encodes a struct as its fields, in the given order.
macro_rules! fields {
    ($name:ident: $($field:ident),+) => {
        impl $crate::codec::Field for $name {
            fn write(&self, out: &mut Vec<u8>) {
                $($crate::codec::Field::write(&self.$field, out);)+
            }

            fn read(input: &mut &[u8]) -> Result<Self, $crate::codec::InvalidFormat> {
                Ok(Self { $($field: $crate::codec::Field::read(input)?),+ })
            }
        }
    };
}
pub(crate) use fields;

macro_rules! numbers {
    ($($name:ident: $put:ident, $get:ident;)+) => {$(
        impl Field for $name {
            fn write(&self, out: &mut Vec<u8>) {
                out.$put(self.get());
            }

            fn read(input: &mut &[u8]) -> Result<Self, InvalidFormat> {
                Ok(Self::new(input.$get()?))
            }
        }
    )+};
}

numbers! {
    Offset: put_u64_le, try_get_u64_le;
    RaftIndex: put_u64_le, try_get_u64_le;
    TimestampMs: put_i64_le, try_get_i64_le;
    ProducerId: put_i64_le, try_get_i64_le;
    LeaderEpoch: put_i32_le, try_get_i32_le;
}

impl Field for u32 {
    fn write(&self, out: &mut Vec<u8>) {
        out.put_u32_le(*self);
    }

    fn read(input: &mut &[u8]) -> Result<Self, InvalidFormat> {
        Ok(input.try_get_u32_le()?)
    }
}

impl Field for u8 {
    fn write(&self, out: &mut Vec<u8>) {
        out.push(*self);
    }

    fn read(input: &mut &[u8]) -> Result<Self, InvalidFormat> {
        Ok(input.try_get_u8()?)
    }
}

impl Field for bool {
    fn write(&self, out: &mut Vec<u8>) {
        out.push(u8::from(*self));
    }

    fn read(input: &mut &[u8]) -> Result<Self, InvalidFormat> {
        Ok(input.try_get_u8()? != 0)
    }
}

impl Field for String {
    fn write(&self, out: &mut Vec<u8>) {
        self.as_bytes().to_vec().write(out);
    }

    fn read(input: &mut &[u8]) -> Result<Self, InvalidFormat> {
        Self::from_utf8(Field::read(input)?).map_err(|_| InvalidFormat("a name is not UTF-8"))
    }
}

impl<T: Field> Field for Vec<T> {
    fn write(&self, out: &mut Vec<u8>) {
        (self.len() as u32).write(out);
        self.iter().for_each(|element| element.write(out));
    }

    fn read(input: &mut &[u8]) -> Result<Self, InvalidFormat> {
        let elements = (0..u32::read(input)?).map(|_| T::read(input));
        let mut all = elements.collect::<Result<Self, _>>()?;
        all.shrink_to_fit();
        Ok(all)
    }
}
