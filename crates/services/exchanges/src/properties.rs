//! The properties of a message, in the form of a content header from the flags on.

use bytes::{BufMut, Bytes};

use crate::table::{Malformed, Table, take, take_prefixed, unsigned};

/// The properties, in their order on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Property {
    ContentType,
    ContentEncoding,
    Headers,
    DeliveryMode,
    Priority,
    CorrelationId,
    ReplyTo,
    Expiration,
    MessageId,
    Timestamp,
    Type,
    UserId,
    AppId,
    ClusterId,
}

/// The value of each property, without its length.
pub(crate) type Fields = [Option<Bytes>; 14];

impl Property {
    pub(crate) const ALL: [Self; 14] = [
        Self::ContentType,
        Self::ContentEncoding,
        Self::Headers,
        Self::DeliveryMode,
        Self::Priority,
        Self::CorrelationId,
        Self::ReplyTo,
        Self::Expiration,
        Self::MessageId,
        Self::Timestamp,
        Self::Type,
        Self::UserId,
        Self::AppId,
        Self::ClusterId,
    ];

    fn flag(self) -> u16 {
        0x8000 >> self as u16
    }

    /// Returns the size of a number, or `None` for a string or a table.
    pub(crate) fn width(self) -> Option<usize> {
        match self {
            Self::DeliveryMode | Self::Priority => Some(1),
            Self::Timestamp => Some(8),
            _ => None,
        }
    }

    fn take<'a>(self, bytes: &mut &'a [u8]) -> Result<&'a [u8], Malformed> {
        match self.width() {
            Some(count) => take(bytes, count),
            None => take_prefixed(bytes, if self == Self::Headers { 4 } else { 1 }),
        }
    }
}

/// Valid properties.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Properties(Bytes);

impl Default for Properties {
    fn default() -> Self {
        Self(Bytes::from_static(&[0, 0]))
    }
}

impl Properties {
    /// # Errors
    /// Returns an error if the bytes do not match their flags.
    pub fn parse(bytes: Bytes) -> Result<Self, Malformed> {
        let mut rest = &bytes[..];
        let flags = unsigned(take(&mut rest, 2)?) as u16;
        for property in Property::ALL
            .into_iter()
            .filter(|it| flags & it.flag() != 0)
        {
            let value = property.take(&mut rest)?;
            if property == Property::Headers {
                Table::parse(bytes.slice_ref(value))?;
            }
        }
        match rest.is_empty() {
            true => Ok(Self(bytes)),
            false => Err(Malformed::TrailingBytes),
        }
    }

    /// Strings must have at most 255 bytes, and numbers their width.
    pub(crate) fn from_fields(fields: &Fields) -> Self {
        let size: usize = fields.iter().flatten().map(|it| it.len() + 4).sum();
        let (mut out, mut flags) = (Vec::with_capacity(size + 2), 0);
        out.put_u16(0);
        for (property, value) in Property::ALL.into_iter().zip(fields) {
            let Some(value) = value else { continue };
            flags |= property.flag();
            match property.width() {
                Some(_) => {}
                None if property == Property::Headers => out.put_u32(value.len() as u32),
                None => out.push(value.len() as u8),
            }
            out.extend_from_slice(value);
        }
        out[..2].copy_from_slice(&flags.to_be_bytes());
        Self(out.into())
    }

    pub fn bytes(&self) -> &Bytes {
        &self.0
    }

    fn flags(&self) -> u16 {
        unsigned(&self.0[..2]) as u16
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Property, &[u8])> {
        let (flags, mut rest) = (self.flags(), &self.0[2..]);
        let present = Property::ALL
            .into_iter()
            .filter(move |it| flags & it.flag() != 0);
        present.map_while(move |it| Some((it, it.take(&mut rest).ok()?)))
    }

    pub fn get(&self, property: Property) -> Option<&[u8]> {
        if self.flags() & property.flag() == 0 {
            return None;
        }
        self.iter().find(|it| it.0 == property).map(|it| it.1)
    }

    pub fn headers(&self) -> Table {
        let bytes = self.get(Property::Headers);
        bytes.map_or_else(Table::default, |it| Table::stored(&self.0.slice_ref(it)))
    }

    /// Sets or removes a property.
    #[must_use]
    pub fn with(&self, property: Property, value: Option<Bytes>) -> Self {
        let mut fields = Fields::default();
        for (known, value) in self.iter() {
            fields[known as usize] = Some(self.0.slice_ref(value));
        }
        fields[property as usize] = value;
        Self::from_fields(&fields)
    }

    #[must_use]
    pub fn with_headers(&self, headers: &Table) -> Self {
        self.with(Property::Headers, Some(headers.bytes().clone()))
    }

    /// Returns a copy that does not keep a larger buffer alive.
    pub(crate) fn detached(&self) -> Self {
        Self(Bytes::copy_from_slice(&self.0))
    }
}
