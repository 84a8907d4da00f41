//! The JSON of Kafka Connect's converter, which has a `schema` beside each `payload`.

use jiter::Peek;

use crate::object::{next_text, parser};

/// The texts of both parts.
pub(crate) struct Envelope<'a> {
    /// `None` if the converter had no schema.
    pub(crate) schema: Option<&'a str>,
    /// An object.
    pub(crate) payload: &'a str,
}

impl<'a> Envelope<'a> {
    /// Returns `None` for any other JSON, and for a payload that is no object.
    pub(crate) fn open(text: &'a str) -> Option<Self> {
        let (mut json, mut schema, mut payload) = (parser(text), None, None);
        let mut next = json.next_object().ok()?;
        while let Some(name) = next {
            let part = match name {
                "schema" => &mut schema,
                "payload" => &mut payload,
                _ => return None,
            };
            *part = Some(next_text(&mut json).ok()?);
            next = json.next_key().ok()?;
        }
        json.finish().ok()?;
        let schema = Some(schema?).filter(|it| *it != "null");
        let payload = Some(payload?).filter(|it| *it != "null").unwrap_or("{}");
        (payload.starts_with('{') && schema.is_none_or(is_struct))
            .then_some(Self { schema, payload })
    }
}

fn is_struct(schema: &str) -> bool {
    let find = || {
        let mut json = parser(schema);
        let mut next = json.next_object().ok()?;
        while next? != "type" {
            json.next_skip().ok()?;
            next = json.next_key().ok()?;
        }
        Some(json.peek().ok()? == Peek::String && json.known_str().ok()? == "struct")
    };
    find().unwrap_or(false)
}
