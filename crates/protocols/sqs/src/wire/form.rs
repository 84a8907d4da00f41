//! Decodes the requests of the query protocol, such as `Tag.1.Key=team&Tag.1.Value=ops`.

use http::Uri;
use percent_encoding::percent_decode;
use serde_json::{Map, Value};

use crate::error::{Code, Result, SqsError};

/// The maximum number of values in a request. A decoded value can be a hundred times as large as
/// its text. A full batch has about 700.
pub(super) const MAX_PARAMETERS: usize = 1000;
/// The maximum number of parts in the name of a parameter.
const MAX_DEPTH: usize = 6;

fn malformed(message: impl AsRef<str>) -> SqsError {
    Code::MalformedQueryString.error(message)
}

/// Returns the names and values of a form.
pub(crate) fn pairs(form: &[u8]) -> impl Iterator<Item = Result<(String, String)>> {
    let pairs = form
        .split(|byte| *byte == b'&')
        .filter(|pair| !pair.is_empty());
    pairs.map(|pair| {
        let mut parts = pair.splitn(2, |byte| *byte == b'=');
        let mut next = || unescape(parts.next().unwrap_or_default());
        Ok((next()?, next()?))
    })
}

fn unescape(text: &[u8]) -> Result<String> {
    let mut bytes = Vec::new();
    for word in text.split(|byte| *byte == b'+') {
        bytes.extend(percent_decode(word));
        bytes.push(b' ');
    }
    bytes.pop();
    String::from_utf8(bytes).map_err(|_| malformed("a parameter is not valid UTF-8"))
}

/// Returns the parameters in the URL and the body, with the structure of the JSON protocol.
pub(super) fn decode(uri: &Uri, body: &[u8]) -> Result<Value> {
    let mut root = Map::new();
    // Old clients name the queue by sending the request to its URL.
    if uri.path() != "/" {
        root.insert("QueueUrl".to_owned(), uri.path().into());
    }
    let query = uri.query().unwrap_or_default().as_bytes();
    for (count, pair) in pairs(query).chain(pairs(body)).enumerate() {
        if count == MAX_PARAMETERS {
            return Err(malformed(format!(
                "the request has more than {MAX_PARAMETERS} parameters"
            )));
        }
        let (name, value) = pair?;
        insert(&mut root, &name, value)
            .ok_or_else(|| malformed(format!("the parameter name {name:.200} is invalid")))?;
    }
    restructure(root.into()).ok_or_else(|| malformed("an attribute or a tag has no name"))
}

fn insert(mut parent: &mut Map<String, Value>, name: &str, value: String) -> Option<()> {
    let mut path = name.split('.');
    let last = path.next_back()?;
    for (depth, part) in (1..).zip(path) {
        let child = parent.entry(part).or_insert_with(|| Map::new().into());
        parent = child.as_object_mut().filter(|_| depth < MAX_DEPTH)?;
    }
    parent.insert(last.to_owned(), value.into());
    Some(())
}

/// Turns numbered fields into lists and maps, and gives them their plural names.
fn restructure(value: Value) -> Option<Value> {
    let Value::Object(fields) = value else {
        return Some(value);
    };
    let list = |value| {
        items(value)
            .into_iter()
            .map(restructure)
            .collect::<Option<Value>>()
    };
    let fields = fields.into_iter().map(|(name, value)| {
        Some(match name.as_str() {
            "Attribute" | "MessageAttribute" | "MessageSystemAttribute" => {
                (name + "s", map(value, "Name")?)
            }
            "Tag" => (name + "s", map(value, "Key")?),
            "AttributeName"
            | "MessageAttributeName"
            | "MessageSystemAttributeName"
            | "TagKey"
            | "AWSAccountId" => (name + "s", list(value)?),
            "ActionName" => ("Actions".to_owned(), list(value)?),
            _ if name.ends_with("BatchRequestEntry") => ("Entries".to_owned(), list(value)?),
            // An empty list is sent as an empty value under its plural name.
            _ if value == "" => (name, Value::Null),
            _ => (name, value),
        })
    });
    fields.collect()
}

fn items(value: Value) -> Vec<Value> {
    match value {
        Value::Object(fields) if fields.keys().all(|key| key.parse::<u32>().is_ok()) => {
            let mut items: Vec<_> = fields.into_iter().collect();
            items.sort_by_key(|(number, _)| number.parse::<u32>().ok());
            items.into_iter().map(|(_, item)| item).collect()
        }
        // A single item needs no number.
        single => vec![single],
    }
}

fn map(value: Value, key: &str) -> Option<Value> {
    let entries = items(value).into_iter().map(|mut item| {
        let value = item.get_mut("Value").map_or("".into(), Value::take);
        Some((item.get(key)?.as_str()?.to_owned(), value))
    });
    entries.collect()
}
