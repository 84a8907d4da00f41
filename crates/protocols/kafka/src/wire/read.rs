//! Decoding of requests. A number in a request never determines how much memory is allocated.

use bytes::{Buf, Bytes};

use super::{Text, Uuid};

/// The reason why a request cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DecodeError {
    #[error("the data ends in the middle of a field")]
    Truncated,
    #[error("a length or count is negative or exceeds the size of the request")]
    BadLength,
    #[error("an array has more elements than the size of the request allows")]
    TooManyElements,
    #[error("a required field is null")]
    Null,
    #[error("a string is not UTF-8")]
    InvalidUtf8,
    #[error("a variable-length integer is too long")]
    BadVarint,
    #[error("a tagged field does not have its declared length")]
    BadTag,
}

/// Reads the fields of a frame in order.
#[derive(Debug)]
pub(crate) struct Reader {
    rest: Bytes,
    /// The number of bytes that the elements of arrays can still take in memory.
    element_budget_left: usize,
    /// The initial value of `element_budget_left`.
    element_budget: usize,
}

/// The maximum memory of a request's array elements for each byte of the request. The densest
/// requests of real clients, which list topics with names of one letter, need less.
const MAX_ELEMENT_BYTES_PER_FRAME_BYTE: usize = 32;
/// The maximum memory of a request's array elements, whatever the size of the request.
const MAX_ELEMENT_BYTES: usize = 16 << 20;

/// Unwraps a field that must not be null.
///
/// # Errors
/// Returns [`DecodeError::Null`] if the value is missing.
pub(crate) fn present<T>(value: Option<T>) -> Result<T, DecodeError> {
    value.ok_or(DecodeError::Null)
}

macro_rules! numbers {
    ($($name:ident $get:ident)*) => {
        $(
            pub(crate) fn $name(&mut self) -> Result<$name, DecodeError> {
                self.rest.$get().map_err(|_| DecodeError::Truncated)
            }
        )*
    };
}

impl Reader {
    /// Creates a reader. Strings and byte fields are slices of `frame`.
    pub(crate) fn new(frame: Bytes) -> Self {
        let element_budget = frame
            .len()
            .saturating_mul(MAX_ELEMENT_BYTES_PER_FRAME_BYTE)
            .min(MAX_ELEMENT_BYTES);
        Self {
            rest: frame,
            element_budget_left: element_budget,
            element_budget,
        }
    }

    /// Returns the memory that the array elements have taken so far, in bytes. It does not include
    /// the frame.
    pub(crate) fn element_bytes(&self) -> usize {
        self.element_budget - self.element_budget_left
    }

    numbers! {
        i8 try_get_i8
        i16 try_get_i16
        i32 try_get_i32
        i64 try_get_i64
        f64 try_get_f64
    }

    pub(crate) fn bool(&mut self) -> Result<bool, DecodeError> {
        Ok(self.i8()? != 0)
    }

    pub(crate) fn uuid(&mut self) -> Result<Uuid, DecodeError> {
        let mut uuid = Uuid::default();
        let read = self.rest.try_copy_to_slice(&mut uuid);
        read.map_err(|_| DecodeError::Truncated)?;
        Ok(uuid)
    }

    fn varint(&mut self) -> Result<u32, DecodeError> {
        let mut value: u32 = 0;
        for shift in (0..35).step_by(7) {
            let byte = self.rest.try_get_u8().map_err(|_| DecodeError::Truncated)?;
            let bits = u32::from(byte & 0x7f);
            if shift == 28 && bits > 0x0f {
                break;
            }
            value |= bits << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err(DecodeError::BadVarint)
    }

    /// Reads a length and checks it against the remaining bytes. Returns `None` for null.
    fn length(&mut self, flexible: bool, short: bool) -> Result<Option<usize>, DecodeError> {
        let length = if flexible {
            i64::from(self.varint()?) - 1
        } else if short {
            self.i16()?.into()
        } else {
            self.i32()?.into()
        };
        match usize::try_from(length) {
            Ok(length) if length <= self.rest.len() => Ok(Some(length)),
            Err(_) if length == -1 => Ok(None),
            _ => Err(DecodeError::BadLength),
        }
    }

    pub(crate) fn text(&mut self, flexible: bool) -> Result<Option<Text>, DecodeError> {
        let length = self.length(flexible, true)?;
        length
            .map(|length| Text::new(self.rest.split_to(length)))
            .transpose()
    }

    pub(crate) fn bytes(&mut self, flexible: bool) -> Result<Option<Bytes>, DecodeError> {
        let length = self.length(flexible, false)?;
        Ok(length.map(|length| self.rest.split_to(length)))
    }

    /// Reads an array. Each element takes at least one byte, so a count that exceeds the remaining
    /// bytes is rejected before memory is allocated. The memory of the elements is limited in
    /// proportion to the size of the frame.
    pub(crate) fn array<T>(
        &mut self,
        flexible: bool,
        mut element: impl FnMut(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<Option<Vec<T>>, DecodeError> {
        let Some(count) = self.length(flexible, false)? else {
            return Ok(None);
        };
        let memory = count.saturating_mul(size_of::<T>());
        self.element_budget_left = self
            .element_budget_left
            .checked_sub(memory)
            .ok_or(DecodeError::TooManyElements)?;
        let mut elements = Vec::with_capacity(count);
        for _ in 0..count {
            elements.push(element(self)?);
        }
        Ok(Some(elements))
    }

    /// Reads whether a nullable struct is present.
    pub(crate) fn is_present(&mut self) -> Result<bool, DecodeError> {
        Ok(self.i8()? >= 0)
    }

    /// Reads tagged fields. `field` reads the fields that it knows and returns `false` for others,
    /// which are skipped.
    pub(crate) fn tags(
        &mut self,
        mut field: impl FnMut(&mut Self, u32) -> Result<bool, DecodeError>,
    ) -> Result<(), DecodeError> {
        self.each_tag(&mut field)
    }

    /// Hundreds of structs share this copy of the loop. Few messages have a tagged field.
    fn each_tag(
        &mut self,
        field: &mut dyn FnMut(&mut Self, u32) -> Result<bool, DecodeError>,
    ) -> Result<(), DecodeError> {
        for _ in 0..self.varint()? {
            let tag = self.varint()?;
            let length = self.varint()? as usize;
            let left = self.rest.len().checked_sub(length);
            let left = left.ok_or(DecodeError::BadLength)?;
            if !field(self, tag)? {
                self.rest.advance(length);
            }
            if self.rest.len() != left {
                return Err(DecodeError::BadTag);
            }
        }
        Ok(())
    }
}
