//! A key or a value as a JSON object.

use std::borrow::Cow;

use jiter::{Jiter, JiterError, JiterResult, Peek};
use quipu_decode::{DecodeError, Encoded, Expected};

use crate::{
    description::Part,
    schema::{Scalar, Type},
};

/// Returns text that begins as a JSON object. The rest of its syntax is not checked. Avro and
/// Protobuf are converted in `buffer`.
pub(crate) fn decode<'a>(
    part: Part,
    encoded: &Encoded<'a>,
    columns: &Expected,
    buffer: &'a mut Vec<u8>,
) -> Result<Cow<'a, str>, DecodeError> {
    let wrapper = part.wrapper(encoded);
    let json = encoded.to_json(wrapper.map_or(columns, |it| columns.field(it)), buffer)?;
    let text = str::from_utf8(json).map_err(|_| DecodeError::NotAnObject)?;
    match wrapper {
        // The text must not close the object around it.
        Some(name) => check_syntax(text).map(|()| format!("{{\"{name}\":{text}}}").into()),
        None if matches!(parser(text).peek(), Ok(Peek::Object)) => Ok(text.into()),
        None => Err(DecodeError::NotAnObject),
    }
}

pub(crate) fn check_syntax(text: &str) -> Result<(), DecodeError> {
    let mut json = parser(text);
    json.next_skip()
        .and_then(|()| json.finish())
        .map_err(syntax_error)
}

/// Returns a column as the reader's schema.
pub(crate) fn expected_value(column: &Type) -> Expected {
    match column {
        Type::Scalar(Scalar::Json | Scalar::Null) => Expected::Any,
        Type::Scalar(Scalar::String) => Expected::Text,
        Type::Scalar(Scalar::Bytes) => Expected::Bytes,
        Type::Scalar(_) => Expected::Other,
        Type::List(item) => Expected::List(Box::new(expected_value(item))),
        Type::Struct(fields) => {
            let fields = fields.iter();
            let fields = fields.map(|(name, field)| (name.clone(), expected_value(field)));
            Expected::Object(fields.collect())
        }
    }
}

pub(crate) fn parser(json: &str) -> Jiter<'_> {
    Jiter::new(json.as_bytes()).with_allow_inf_nan()
}

pub(crate) fn syntax_error(error: JiterError) -> DecodeError {
    DecodeError::Json(error.to_string())
}

/// Returns the start of a member, with its quotes and its colon.
pub(crate) fn key(name: &str) -> String {
    format!("{}:", serde_json::json!(name))
}

/// Returns the JSON of the next value.
pub(crate) fn next_text<'a>(json: &mut Jiter<'a>) -> JiterResult<&'a str> {
    let peek = json.peek()?;
    let start = json.current_index();
    json.known_skip(peek)?;
    // The parser reads a string, and a value ends between two of its characters.
    Ok(str::from_utf8(json.slice_to_current(start)).unwrap_or_default())
}
