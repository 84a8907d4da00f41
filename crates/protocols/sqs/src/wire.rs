//! The two protocols of SQS. Actions see all requests and responses as in the JSON protocol.

pub(crate) mod form;
pub(crate) mod xml;

use http::{HeaderMap, request::Parts};
use serde_json::{Value, json};
use uuid::Uuid;

use self::form::MAX_PARAMETERS;
use crate::{
    error::{Code, Result, SqsError},
    params::Params,
};

pub(crate) const TARGET_HEADER: &str = "x-amz-target";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Json,
    /// Form parameters with responses in XML.
    Query,
}

impl Protocol {
    pub(crate) fn of(headers: &HeaderMap) -> Self {
        match headers.contains_key(TARGET_HEADER) {
            true => Self::Json,
            false => Self::Query,
        }
    }

    pub(crate) fn content_type(self) -> &'static str {
        match self {
            Self::Json => "application/x-amz-json-1.0",
            Self::Query => "text/xml; charset=utf-8",
        }
    }

    /// Returns the action and the parameters of a request.
    pub(crate) fn decode(self, head: &Parts, body: &[u8]) -> Result<(String, Value)> {
        match self {
            Self::Json => {
                let target = header(&head.headers, TARGET_HEADER).unwrap_or_default();
                let action = target.strip_prefix("AmazonSQS.").unwrap_or(target);
                Ok((action.to_owned(), decode_json(body)?))
            }
            Self::Query => {
                let params = form::decode(&head.uri, body)?;
                Ok((Params(&params).required("Action")?.to_owned(), params))
            }
        }
    }

    /// Encodes the result of an action. Fields that are null are omitted.
    pub(crate) fn encode(self, action: &str, mut result: Value, request: Uuid) -> String {
        remove_nulls(&mut result);
        match self {
            Self::Json if result.is_null() => "{}".to_owned(),
            Self::Json => result.to_string(),
            Self::Query => {
                let mut content = json!({"ResponseMetadata": {"RequestId": request.to_string()}});
                content[format!("{action}Result")] = result;
                xml::response(action, &content)
            }
        }
    }

    pub(crate) fn encode_error(self, error: &SqsError, request: Uuid) -> String {
        let SqsError { code, message } = error;
        match self {
            Self::Json => {
                let name = format!("com.amazonaws.sqs#{code:?}");
                json!({"__type": name, "message": message}).to_string()
            }
            Self::Query => {
                let content = json!({
                    "Error": {"Type": fault(*code), "Code": code.query_name(), "Message": message},
                    "RequestId": request.to_string(),
                });
                xml::response("Error", &content)
            }
        }
    }
}

/// Returns the side that has caused an error.
pub(crate) fn fault(code: Code) -> &'static str {
    if code.is_sender_fault() {
        "Sender"
    } else {
        "Receiver"
    }
}

pub(crate) fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

/// Collects a list or a map for a response. SQS omits most of them if they are empty.
pub(crate) fn unless_empty<T>(items: impl IntoIterator<Item = T>) -> Value
where
    Value: FromIterator<T>,
{
    let mut items = items.into_iter().peekable();
    match items.peek() {
        Some(_) => items.collect(),
        None => Value::Null,
    }
}

/// Estimates the memory of a decoded value without its text, in bytes.
pub(crate) fn structure_bytes(value: &Value) -> usize {
    const VALUE_BYTES: usize = 64;
    // A map allocates room for 11 entries at once.
    const MAP_BYTES: usize = 11 * VALUE_BYTES;
    match value {
        Value::Array(items) => VALUE_BYTES + items.iter().map(structure_bytes).sum::<usize>(),
        Value::Object(fields) => MAP_BYTES + fields.values().map(structure_bytes).sum::<usize>(),
        _ => VALUE_BYTES,
    }
}

fn remove_nulls(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        _ => {}
    }
}

/// Parses a JSON object with a limited number of values.
pub(crate) fn decode_json(text: &[u8]) -> Result<Value> {
    let error = |problem| Code::SerializationException.error(problem);
    if count_values(text) > MAX_PARAMETERS {
        return Err(error(format!(
            "the JSON text has more than {MAX_PARAMETERS} values"
        )));
    }
    serde_json::from_slice(text)
        .map(Value::Object)
        .map_err(|cause| error(format!("the text is not a JSON object: {cause}")))
}

/// Returns an upper bound for the number of nested values in a JSON text, without allocating.
fn count_values(text: &[u8]) -> usize {
    let (mut count, mut in_string, mut is_escaped) = (0, false, false);
    for byte in text {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            b'"' => in_string = !in_string,
            b',' | b'[' | b'{' if !in_string => count += 1,
            _ => {}
        }
    }
    count
}
