//! Encoding of responses. Small fields are copied into a buffer, and large record data is included
//! without a copy.

use bytes::{BufMut, Bytes, BytesMut};

use super::{Text, Uuid};

/// The minimum size of byte fields that are included without a copy. For smaller ones, a separate
/// slice costs more than the copy.
const MIN_ZERO_COPY_BYTES: usize = 1 << 10;

/// A message that is being encoded.
#[derive(Debug, Default)]
pub(crate) struct Writer {
    parts: Vec<Bytes>,
    parts_len: usize,
    rest: BytesMut,
}

macro_rules! numbers {
    ($($name:ident $put:ident)*) => {
        $(
            pub(crate) fn $name(&mut self, value: $name) {
                self.rest.$put(value);
            }
        )*
    };
}

impl Writer {
    pub(crate) fn with_capacity(bytes: usize) -> Self {
        Self {
            rest: BytesMut::with_capacity(bytes),
            ..Self::default()
        }
    }

    numbers! {
        i8 put_i8
        i16 put_i16
        i32 put_i32
        i64 put_i64
        f64 put_f64
    }

    pub(crate) fn bool(&mut self, value: bool) {
        self.rest.put_u8(value.into());
    }

    pub(crate) fn uuid(&mut self, value: &Uuid) {
        self.rest.put_slice(value);
    }

    fn varint(&mut self, mut value: u32) {
        while value >= 0x80 {
            self.rest.put_u8((value & 0x7f) as u8 | 0x80);
            value >>= 7;
        }
        self.rest.put_u8(value as u8);
    }

    /// Writes the length of a byte field or the number of elements in an array. Responses never
    /// reach the limit of 2^31.
    pub(crate) fn count(&mut self, count: usize, flexible: bool) {
        if flexible {
            self.varint(count as u32 + 1);
        } else {
            self.i32(count as i32);
        }
    }

    /// Writes null instead of a byte field or an array.
    pub(crate) fn null(&mut self, flexible: bool) {
        if flexible {
            self.varint(0);
        } else {
            self.i32(-1);
        }
    }

    /// Writes a string. Strings that exceed the limit of the format are truncated.
    pub(crate) fn text(&mut self, text: &Text, flexible: bool) {
        let bytes = text.as_bytes();
        let most = text.floor_char_boundary(i16::MAX as usize);
        let bytes = &bytes[..most.min(bytes.len())];
        if flexible {
            self.varint(bytes.len() as u32 + 1);
        } else {
            self.i16(bytes.len() as i16);
        }
        self.rest.put_slice(bytes);
    }

    pub(crate) fn null_text(&mut self, flexible: bool) {
        if flexible {
            self.varint(0);
        } else {
            self.i16(-1);
        }
    }

    pub(crate) fn bytes(&mut self, bytes: &Bytes, flexible: bool) {
        self.count(bytes.len(), flexible);
        if bytes.len() < MIN_ZERO_COPY_BYTES {
            self.rest.put_slice(bytes);
            return;
        }
        let before = self.rest.split().freeze();
        for part in [before, bytes.clone()] {
            self.parts_len += part.len();
            self.parts.push(part);
        }
    }

    pub(crate) fn tags(&mut self, tags: Tags) {
        self.varint(tags.fields.len() as u32);
        for (tag, field) in tags.fields {
            self.varint(tag);
            self.varint(field.len() as u32);
            self.rest.put_slice(&field);
        }
    }

    /// Returns the parts of the message in order. They start with the total length.
    pub(crate) fn into_frame(mut self) -> Vec<Bytes> {
        let length = self.parts_len + self.rest.len();
        if length < MIN_ZERO_COPY_BYTES {
            // The buffer has the whole message.
            self.rest.put_u32(length as u32);
            self.rest.rotate_right(size_of::<u32>());
            return vec![self.rest.freeze()];
        }
        let mut frame = Vec::with_capacity(self.parts.len() + 2);
        frame.push(Bytes::copy_from_slice(&(length as u32).to_be_bytes()));
        frame.append(&mut self.parts);
        if !self.rest.is_empty() {
            frame.push(self.rest.freeze());
        }
        frame
    }
}

/// Tagged fields, in the order of their tags.
#[derive(Debug, Default)]
pub(crate) struct Tags {
    fields: Vec<(u32, Bytes)>,
}

impl Tags {
    pub(crate) fn put(&mut self, tag: u32, write: impl FnOnce(&mut Writer)) {
        let mut writer = Writer::default();
        write(&mut writer);
        let mut field = BytesMut::new();
        for part in writer.parts {
            field.put_slice(&part);
        }
        field.put_slice(&writer.rest);
        self.fields.push((tag, field.freeze()));
    }
}
