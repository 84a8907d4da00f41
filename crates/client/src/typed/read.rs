//! Reads the values and headers of received records.

use std::fmt::{self, Display};

use quipu_model::headers;

use crate::{ConsumerRecord, DeadLetter, DecodeError, Reply};

/// Names a record in an error.
enum Place<'a> {
    Record(&'a ConsumerRecord),
    DeadLetter(&'a DeadLetter),
    Reply,
}

impl Display for Place<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Record(it) => write!(f, "{}/{} at offset {}", it.topic, it.partition, it.offset),
            Self::DeadLetter(it) => write!(
                f,
                "the dead letter at offset {} of partition {}",
                it.offset, it.partition
            ),
            Self::Reply => f.write_str("the reply"),
        }
    }
}

const TEXT: &str = "UTF-8 text";

/// Decodes bytes that must exist. `part` names them within their record.
fn decode<'a, T, E: Display>(
    bytes: Option<&'a [u8]>,
    (part, place): (impl Display, Place<'_>),
    format: &str,
    decoder: impl FnOnce(&'a [u8]) -> Result<T, E>,
) -> Result<T, DecodeError> {
    let failed = |problem: &dyn Display| {
        DecodeError::new(format_args!("the {part} of {place}"), format, problem)
    };
    let bytes = bytes.ok_or_else(|| failed(&"there is none"))?;
    decoder(bytes).map_err(|error| failed(&error))
}

/// Adds the same methods to each type with the fields `value` and `headers`.
macro_rules! readers {
    ($type:ty, $place:expr) => {
        impl $type {
            /// Returns the value as text.
            ///
            /// # Errors
            /// Returns an error if there is no value, as in a tombstone, or if it is not UTF-8.
            pub fn text(&self) -> Result<&str, DecodeError> {
                let part = ("value", $place(self));
                decode(self.value.as_deref(), part, TEXT, str::from_utf8)
            }

            /// Decodes the value from JSON. This needs the feature `json`.
            ///
            /// # Errors
            /// Returns an error if there is no value, as in a tombstone, or if it is not a `T`.
            #[cfg(feature = "json")]
            pub fn json<'a, T: serde::Deserialize<'a>>(&'a self) -> Result<T, DecodeError> {
                let (part, format) = (("value", $place(self)), "the expected JSON");
                decode(self.value.as_deref(), part, format, serde_json::from_slice)
            }

            /// Decodes the value as a Protobuf message, without the prefix of a schema registry.
            /// This needs the feature `protobuf`.
            ///
            /// # Errors
            /// Returns an error if there is no value, as in a tombstone, or if it is not an `M`.
            #[cfg(feature = "protobuf")]
            pub fn protobuf<M: prost::Message + Default>(&self) -> Result<M, DecodeError> {
                let (part, format) = (("value", $place(self)), "the expected Protobuf message");
                decode(self.value.as_deref(), part, format, M::decode)
            }

            /// Returns the value of the first header with this name, or `None` if there is no such
            /// header or it has no value.
            pub fn header(&self, name: &str) -> Option<&[u8]> {
                headers::value(&self.headers, name)
            }

            /// Returns the result of [`Self::header`] as text.
            ///
            /// # Errors
            /// Returns an error if the header's value is not UTF-8.
            pub fn header_text(&self, name: &str) -> Result<Option<&str>, DecodeError> {
                let Some(value) = self.header(name) else {
                    return Ok(None);
                };
                let header = format_args!("header {name:?}");
                decode(Some(value), (header, $place(self)), TEXT, str::from_utf8).map(Some)
            }
        }
    };
}

readers!(ConsumerRecord, Place::Record);
readers!(DeadLetter, Place::DeadLetter);
readers!(Reply, reply_place);

fn reply_place(_: &Reply) -> Place<'_> {
    Place::Reply
}

impl ConsumerRecord {
    /// Returns the key as text.
    ///
    /// # Errors
    /// Returns an error if there is no key, or if it is not UTF-8.
    pub fn key_text(&self) -> Result<&str, DecodeError> {
        let part = ("key", Place::Record(self));
        decode(self.key.as_deref(), part, TEXT, str::from_utf8)
    }
}
