//! The types that the reader of a value expects.

use std::collections::HashMap;

/// The part of a reader's schema that Avro's schema resolution needs. JSON has one notation for
/// text and for bytes, so the conversion must know which of them the reader takes it for.
#[derive(Debug)]
pub enum Expected {
    /// Any JSON. Bytes are written in Base64.
    Any,
    /// Bytes are written as text if they are UTF-8.
    Text,
    /// Text is written as the Base64 of its UTF-8.
    Bytes,
    /// A type that holds neither text nor bytes.
    Other,
    /// An array with such items.
    List(Box<Expected>),
    /// An object with these fields, and any others.
    Object(HashMap<String, Expected>),
}

impl Expected {
    /// Returns the type of a field of this object.
    pub fn field(&self, name: &str) -> &Self {
        match self {
            Self::Object(fields) => fields.get(name).unwrap_or(&Self::Any),
            _ => &Self::Any,
        }
    }

    pub(crate) fn item(&self) -> &Self {
        match self {
            Self::List(item) => item,
            _ => &Self::Any,
        }
    }
}
