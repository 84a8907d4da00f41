//! Builds the HTTP request for a message of a push subscription. `docs/webhooks.md` describes it.

use base64::{Engine, prelude::BASE64_STANDARD};
use http::{HeaderMap, HeaderValue};
use quipu_auth::SigningSecret;
use quipu_coordinator::queue::Receipt;
use quipu_metadata::Topic;
use quipu_model::{TimestampMs, TraceContext, headers};
use quipu_replication::Partition;

use crate::messages::QueueMessage;

/// The maximum size of a key or a content type that is sent. Servers reject large headers.
const MAX_FIELD_BYTES: usize = 1024;

/// Returns the headers of a request whose body is the value of the record. A record never chooses
/// the name of a header. `data` is this node's replica of the record's partition.
pub(crate) fn webhook_headers(
    topic: &Topic,
    data: Option<&Partition>,
    message: &QueueMessage,
    secret: &SigningSecret,
    now: TimestampMs,
) -> HeaderMap {
    let (
        record,
        Receipt {
            partition, offset, ..
        },
    ) = (&message.record, message.receipt);
    // A restore changes the id of the topic, and its new records reuse the offsets of lost ones.
    let original = data.and_then(|it| it.tiers().remote.original_topic(offset));
    let (id, seconds) = (
        format!("{}_{partition}_{offset}", original.unwrap_or(topic.id)),
        now.get() / 1000,
    );
    // An endpoint may have stored the id of the delivery that has failed.
    let id = match headers::value(&record.headers, headers::REDRIVEN) {
        Some(_) => format!("{id}_{}", record.timestamp.get()),
        None => id,
    };
    let body = record.value.as_deref().unwrap_or_default();
    let mut all = HeaderMap::new();
    // An invalid value, such as one with a line break, is left out.
    let mut set = |name: &'static str, value: &str| {
        if let Ok(value) = HeaderValue::from_str(value) {
            all.insert(name, value);
        }
    };
    set("webhook-id", &id);
    set("webhook-timestamp", &seconds.to_string());
    set("webhook-signature", &secret.sign(&id, seconds, body));
    set("quipu-topic", topic.name.as_str());
    set("quipu-partition", &partition.to_string());
    set("quipu-offset", &offset.to_string());
    set(
        "quipu-attempt",
        &(u32::from(message.failures) + 1).to_string(),
    );
    // Some servers refuse a POST request without a length, even if it has no body.
    set("content-length", &body.len().to_string());
    set("content-type", "application/octet-stream");
    let content_type = headers::text(&record.headers, "content-type");
    if let Some(content_type) = content_type.filter(|it| it.len() <= MAX_FIELD_BYTES) {
        set("content-type", content_type);
    }
    if let Some(key) = record.key.as_ref().filter(|it| it.len() <= MAX_FIELD_BYTES) {
        set("quipu-key", &BASE64_STANDARD.encode(key));
    }
    if let Some(trace) = TraceContext::from_headers(&record.headers) {
        trace.headers().for_each(|(name, value)| set(name, value));
    }
    all
}
