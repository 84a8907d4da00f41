//! Encodes the JSON of new records with registered schemas.

use std::sync::Arc;

use quipu_client::SchemaVersion;
use quipu_decode::Encoder;
use quipu_notation::record_json::ParsedRecord;
use serde_json::json;

use super::decoding::{Part, Written, registry};
use crate::{
    error::{Error, Result},
    params::Params,
    visit::Visit,
};

/// The schema for a part. By default, it is the latest one of `TOPIC-key` or `TOPIC-value`.
#[derive(Debug, Default)]
pub(crate) struct SchemaChoice {
    subject: Option<String>,
    id: Option<u32>,
    pub(crate) message: Option<String>,
}

impl SchemaChoice {
    /// Reads `subject`, `schema_id` and `message`. The fields of the key begin with `key_`.
    pub(crate) fn new(params: &Params, part: Part) -> Result<Self> {
        let name = |name: &str| match part {
            Part::Key => format!("key_{name}"),
            Part::Value => name.to_owned(),
        };
        Ok(Self {
            subject: params.parse(&name("subject"))?,
            id: params.parse(&name("schema_id"))?,
            message: params.parse(&name("message"))?,
        })
    }

    async fn find(&self, visit: &Visit, topic: &str, part: Part) -> Result<Encoded> {
        let registry = visit.client().schemas();
        let (found, name) = match (self.id, &self.subject) {
            (Some(id), _) => (registry.by_id(id).await?, format!("schema {id}")),
            (None, Some(it)) => (registry.version(it, None).await?, format!("subject {it:?}")),
            (None, None) => return topic_schema(visit, topic, part).await,
        };
        let missing = || Error::not_found(format_args!("the registry has no {name}"));
        found.map(Encoded::With).ok_or_else(missing)
    }
}

/// What has happened to a part.
#[derive(Debug)]
pub(crate) enum Encoded {
    With(SchemaVersion),
    /// It stays as it is, because the topic has no schema for it.
    NoSchema,
    /// It stays as it is, but the topic may have a schema. The text says why that is unknown.
    Unknown(String),
}

/// Looks up the latest schema of `TOPIC-key` or `TOPIC-value`.
pub(crate) async fn topic_schema(visit: &Visit, topic: &str, part: Part) -> Result<Encoded> {
    if visit.console.config.has_own_schemas(topic) {
        let reason = "this console reads the schemas of another registry or of a file";
        return Ok(Encoded::Unknown(reason.to_owned()));
    }
    let subject = format!("{topic}-{}", part.name());
    Ok(
        match visit.client().schemas().version(&subject, None).await {
            Err(error) if error.is_forbidden() => {
                Encoded::Unknown(format!("you may not read the subject {subject}"))
            }
            found => found?.map_or(Encoded::NoSchema, Encoded::With),
        },
    )
}

/// Encodes one part of all records, or fails at the first one that does not fit the schema.
pub(crate) async fn encode(
    visit: &Visit,
    topic: &str,
    (part, choice): (Part, &SchemaChoice),
    records: &mut [ParsedRecord],
) -> Result<Encoded> {
    let encoded = choice.find(visit, topic, part).await?;
    let Encoded::With(version) = &encoded else {
        return Ok(encoded);
    };
    let (registry, id, name) = (registry(visit, Arc::default()), version.id, part.name());
    let encoder = registry
        .encoder(version.clone().into(), choice.message.as_deref())
        .await;
    let encoder =
        encoder.map_err(|it| Error::invalid(format_args!("cannot use schema {id}: {it:#}")))?;
    for (number, record) in (1..).zip(records) {
        let bytes = match part {
            Part::Key => &mut record.key,
            Part::Value => &mut record.value,
        };
        if let Some(json) = bytes {
            *json = encode_text(&encoder, json).map_err(|error| {
                Error::invalid(format_args!(
                    "nothing was stored: the {name} of record {number} does not fit schema {id}: {error}"
                ))
            })?;
            // Readers would prefer that header to the id in the new bytes.
            record.headers.retain(|it| it.0 != part.header());
        }
    }
    Ok(encoded)
}

/// Returns whether the JSON of a value gives its stored bytes again.
pub(crate) async fn encodes_to(
    visit: &Visit,
    topic: &str,
    schema: &Written,
    json: &[u8],
    stored: &[u8],
) -> bool {
    let choice = SchemaChoice {
        subject: None,
        id: Some(schema.id),
        message: Some(schema.message.clone()).filter(|it| !it.is_empty()),
    };
    let mut records = [ParsedRecord {
        value: Some(json.into()),
        ..ParsedRecord::default()
    }];
    let encoded = encode(visit, topic, (Part::Value, &choice), &mut records).await;
    // The stored bytes lack the prefix if a header names their schema.
    encoded.is_ok()
        && records[0]
            .value
            .as_ref()
            .is_some_and(|it| it.ends_with(stored))
}

/// Nobody types quotes around a key whose schema is a string.
fn encode_text(encoder: &Encoder, json: &[u8]) -> Result<Vec<u8>, quipu_decode::EncodeError> {
    encoder.encode(json).or_else(|error| {
        let quoted = str::from_utf8(json).map(|it| json!(it).to_string());
        quoted
            .ok()
            .and_then(|it| encoder.encode(it.as_bytes()).ok())
            .ok_or(error)
    })
}
