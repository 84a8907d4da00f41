//! The value of a record as a JSON object.

use std::borrow::Cow;

use jiter::{Jiter, JiterError, Peek};
use quipu_decode::{DecodeError, Decoded, Decoder, Expected, SchemaId, Writer};

use crate::schema::{Fields, Scalar, Type};

/// The field for the values of an Avro schema that describes no record.
pub(crate) const VALUE_FIELD: &str = "value";

/// A decoded value.
pub(crate) struct Object<'a> {
    /// Text that begins as a JSON object. The rest of its syntax is not checked.
    pub(crate) json: Cow<'a, str>,
    pub(crate) id: Option<SchemaId>,
    /// The writer's schema, unless the value was JSON.
    pub(crate) writer: Option<Writer<'a>>,
}

impl<'a> Object<'a> {
    /// Returns `None` for [`Decoder::Raw`]. Avro and Protobuf are converted to JSON in `buffer`.
    pub(crate) fn decode(
        decoder: &'a Decoder,
        value: &'a [u8],
        columns: &Expected,
        buffer: &'a mut Vec<u8>,
    ) -> Result<Option<Self>, DecodeError> {
        let expected = |writer: &Writer<'_>| match writer.has_fields() {
            true => columns,
            false => columns.field(VALUE_FIELD),
        };
        let Some(Decoded { json, id, writer }) = decoder.decode(value, expected, buffer)? else {
            return Ok(None);
        };
        let text = str::from_utf8(json).map_err(|_| DecodeError::NotAnObject)?;
        let json = match &writer {
            Some(writer) if !writer.has_fields() => format!("{{\"{VALUE_FIELD}\":{text}}}").into(),
            _ if matches!(parser(text).peek(), Ok(Peek::Object)) => text.into(),
            _ => return Err(DecodeError::NotAnObject),
        };
        Ok(Some(Self { json, id, writer }))
    }
}

/// Returns the columns as the reader's schema.
pub(crate) fn expected(fields: &Fields) -> Expected {
    let fields = fields.iter();
    let fields = fields.map(|(name, field)| (name.clone(), expected_value(field)));
    Expected::Object(fields.collect())
}

fn expected_value(column: &Type) -> Expected {
    match column {
        Type::Scalar(Scalar::Json) => Expected::Any,
        Type::Scalar(Scalar::String) => Expected::Text,
        Type::Scalar(Scalar::Bytes) => Expected::Bytes,
        Type::Scalar(_) => Expected::Other,
        Type::List(item) => Expected::List(Box::new(expected_value(item))),
        Type::Struct(fields) => expected(fields),
    }
}

pub(crate) fn parser(json: &str) -> Jiter<'_> {
    Jiter::new(json.as_bytes()).with_allow_inf_nan()
}

pub(crate) fn syntax_error(error: JiterError) -> DecodeError {
    DecodeError::Json(error.to_string())
}
