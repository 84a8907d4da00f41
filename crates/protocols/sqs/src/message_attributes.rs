//! Message attributes. Each is a record header, so that other protocols can read and write it.

use std::collections::BTreeMap;

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::{BufMut, Bytes};
use quipu_model::{batch::RecordHeader, headers};
use serde_json::{Value, json};

use crate::{
    digests::md5,
    error::{Result, invalid},
    params::Params,
    wire::{unless_empty, xml},
};

const MAX_ATTRIBUTES: usize = 10;
const MAX_NAME_BYTES: usize = 256;
/// The prefix of the header with the type of an attribute, unless the type is `String`.
const TYPE_PREFIX: &str = "quipu-sqs-type:";
/// The reserved headers that senders may set as attributes.
const DELIVERY_HEADERS: [&str; 3] = [headers::DELIVER_AT, headers::EXPIRES_AT, headers::PRIORITY];

/// Returns bytes as text if a message may contain them.
pub(crate) fn as_text(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes)
        .ok()
        .filter(|text| text.chars().all(xml::is_allowed))
}

fn is_valid_name(name: &str) -> bool {
    let reserved = [
        "aws.",
        "amazon.",
        "quipu-",
        headers::KAFKA_DEAD_LETTER_PREFIX,
    ];
    name.len() <= MAX_NAME_BYTES
        && name
            .bytes()
            .all(|it| it.is_ascii_alphanumeric() || b"-_.".contains(&it))
        && !name.split('.').any(str::is_empty)
        && !reserved
            .iter()
            .any(|it| name.to_ascii_lowercase().starts_with(it))
}

#[derive(Debug)]
struct Attribute<'a> {
    data_type: &'a str,
    value: Bytes,
}

impl<'a> Attribute<'a> {
    fn parse(params: Params<'a>) -> Option<Self> {
        let data_type = params.required("DataType").ok()?;
        let value = match data_type.starts_with("Binary") {
            true => STANDARD.decode(params.required("BinaryValue").ok()?).ok()?,
            false => params.required("StringValue").ok()?.into(),
        };
        Self::checked(data_type, value.into())
    }

    fn checked(data_type: &'a str, value: Bytes) -> Option<Self> {
        let fits_type = match as_text(data_type.as_bytes())?.split('.').next()? {
            "Binary" => true,
            "String" => as_text(&value).is_some(),
            "Number" => as_text(&value)?.parse().is_ok_and(f64::is_finite),
            _ => false,
        };
        (fits_type && data_type.len() <= MAX_NAME_BYTES).then_some(Self { data_type, value })
    }

    fn is_binary(&self) -> bool {
        self.data_type.starts_with("Binary")
    }
}

/// The attributes of a message, sorted by name.
#[derive(Debug)]
pub(crate) struct MessageAttributes<'a>(BTreeMap<&'a str, Attribute<'a>>);

impl<'a> MessageAttributes<'a> {
    pub(crate) fn parse(given: BTreeMap<&'a str, Params<'a>>) -> Result<Self> {
        if given.len() > MAX_ATTRIBUTES {
            return Err(invalid(format!(
                "a message may have at most {MAX_ATTRIBUTES} attributes"
            )));
        }
        let mut attributes = BTreeMap::new();
        for (name, params) in given {
            if !is_valid_name(name) && !DELIVERY_HEADERS.contains(&name) {
                return Err(invalid(format!(
                    "the attribute name {name:.256} is invalid or reserved: use letters, digits, hyphens, underscores and inner periods"
                )));
            }
            let Some(attribute) = Attribute::parse(params) else {
                return Err(invalid(format!(
                    "the attribute {name} needs the type String, Number or Binary, and a value of that type"
                )));
            };
            attributes.insert(name, attribute);
        }
        Ok(Self(attributes))
    }

    /// Returns the first 10 headers that are valid attributes and match one of the patterns.
    pub(crate) fn from_headers(all: &'a [RecordHeader], patterns: &[&str]) -> Self {
        let is_wanted = |name: &str| {
            patterns
                .iter()
                .any(|pattern| match pattern.strip_suffix('*') {
                    Some(prefix) => name.starts_with(prefix.trim_end_matches('.')),
                    None => ["All", name].contains(pattern),
                })
        };
        let attributes = all.iter().filter_map(|header| {
            let name = Some(header.key_str()).filter(|it| is_valid_name(it) && is_wanted(it))?;
            let value = header.value.as_ref().filter(|it| !it.is_empty())?;
            let declared = headers::text(all, &format!("{TYPE_PREFIX}{name}"));
            let mut types = declared.into_iter().chain(["String", "Binary"]);
            Some((
                name,
                types.find_map(|it| Attribute::checked(it, value.clone()))?,
            ))
        });
        Self(attributes.take(MAX_ATTRIBUTES).collect())
    }

    pub(crate) fn insert(&mut self, name: &'a str, text: &'static str) {
        self.0.insert(
            name,
            Attribute {
                data_type: "String",
                value: text.into(),
            },
        );
    }

    pub(crate) fn to_headers(&self) -> Vec<RecordHeader> {
        let mut all = Vec::new();
        for (&name, Attribute { data_type, value }) in &self.0 {
            all.push(headers::new(name.to_owned(), value.clone()));
            if *data_type != "String" {
                all.push(headers::new(
                    format!("{TYPE_PREFIX}{name}"),
                    data_type.to_string(),
                ));
            }
        }
        all
    }

    pub(crate) fn to_json(&self) -> Value {
        unless_empty(self.0.iter().map(|(name, it)| {
            let value = match it.is_binary() {
                true => {
                    json!({"DataType": it.data_type, "BinaryValue": STANDARD.encode(&it.value)})
                }
                false => json!({"DataType": it.data_type, "StringValue": as_text(&it.value)}),
            };
            (*name, value)
        }))
    }

    /// Returns the bytes that count towards the size of the message.
    pub(crate) fn size(&self) -> usize {
        self.0
            .iter()
            .map(|(name, it)| name.len() + it.data_type.len() + it.value.len())
            .sum()
    }

    /// Returns the digest that SDKs verify, or `None` if there are no attributes.
    pub(crate) fn md5(&self) -> Option<String> {
        let put = |bytes: &mut Vec<u8>, field: &[u8]| {
            bytes.put_u32(field.len() as u32);
            bytes.put_slice(field);
        };
        let mut bytes = Vec::new();
        for (name, attribute) in &self.0 {
            put(&mut bytes, name.as_bytes());
            put(&mut bytes, attribute.data_type.as_bytes());
            bytes.push(if attribute.is_binary() { 2 } else { 1 });
            put(&mut bytes, &attribute.value);
        }
        (!bytes.is_empty()).then(|| md5(bytes))
    }
}
