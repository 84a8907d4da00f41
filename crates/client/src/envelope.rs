//! Message metadata in record headers, as defined by CloudEvents.

use std::collections::BTreeMap;

use bytes::Bytes;
pub use quipu_model::TraceContext;
use quipu_model::{TimestampMs, batch::RecordHeader};

const SPEC_VERSION: &str = "1.0";
const CONTENT_TYPE: &str = "content-type";
const STRUCTURED: &str = "application/cloudevents";

/// The metadata of a message: the attributes of a [CloudEvents 1.0][spec] event.
///
/// The attributes are stored in record headers, in the [binary mode][binding] of CloudEvents' Kafka
/// binding: `ce_id`, `ce_type`, `ce_source`, `ce_specversion`, `ce_time`, `content-type` and so on.
/// The value of the record contains only the data.
///
/// [spec]: https://github.com/cloudevents/spec/blob/v1.0.2/cloudevents/spec.md
/// [binding]: https://github.com/cloudevents/spec/blob/v1.0.2/cloudevents/bindings/kafka-protocol-binding.md#32-binary-content-mode
///
/// ```
/// use quipu_client::{Envelope, Record, borrow_headers};
///
/// let envelope = Envelope::new("order.placed", "/shop/berlin");
/// let headers = envelope.to_headers()?;
/// let headers = borrow_headers(&headers);
/// let record = Record::new("orders").value(b"2 apples").headers(&headers);
/// # let _ = record;
/// # Ok::<(), quipu_client::EnvelopeError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// The id of the message, unique for its source (`ce_id`).
    pub id: String,
    /// The type of the event, such as `order.placed` (`ce_type`).
    pub event_type: String,
    /// The origin of the message, as a URI or a path (`ce_source`).
    pub source: String,
    /// The version of the data's schema (`ce_dataversion`). This is an extension of Quipu.
    pub data_version: Option<String>,
    /// The time of the event (`ce_time`).
    pub time: Option<TimestampMs>,
    /// An id that all messages of one business transaction share (`ce_correlationid`).
    pub correlation_id: Option<String>,
    /// The media type of the data (`content-type`).
    pub content_type: Option<String>,
    /// The trace to which the message belongs (`ce_traceparent`, `ce_tracestate`). It is also
    /// written to `traceparent` and `tracestate`, and read from them if the others are missing.
    pub trace: Option<TraceContext>,
    /// All other attributes, by name without the prefix `ce_`.
    pub extensions: BTreeMap<String, String>,
}

/// Why headers are not a valid envelope, or why an envelope cannot be converted to headers.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EnvelopeError {
    /// A required header is missing.
    #[error("the header {name} is missing: the record is not a CloudEvents message in binary mode")]
    Missing {
        /// The name of the header.
        name: &'static str,
    },
    /// A header occurs more than once.
    #[error("the header {name} occurs more than once: send it once")]
    Duplicate {
        /// The name of the header.
        name: String,
    },
    /// A header has no value, an empty value, or a value that is not UTF-8.
    #[error("the header {name} is empty or not UTF-8 text: set a value or omit the header")]
    InvalidText {
        /// The name of the header.
        name: String,
    },
    /// The value of a header has the wrong format.
    #[error("the header {name} is {value:?}: use {expected}")]
    InvalidValue {
        /// The name of the header.
        name: String,
        /// The first 64 characters of the value.
        value: String,
        /// The expected format.
        expected: &'static str,
    },
    /// The event is in the record's value (structured mode), which is not supported.
    #[error(
        "the content type is {content_type:?}: the event is in the record's value (structured mode), but only binary mode is supported"
    )]
    StructuredMode {
        /// The content type.
        content_type: String,
    },
}

/// Converts headers to the type that [`Record::headers`](crate::Record::headers) expects.
pub fn borrow_headers(headers: &[RecordHeader]) -> Vec<(&str, Option<&[u8]>)> {
    let borrowed = headers
        .iter()
        .map(|header| (header.key_str(), header.value.as_deref()));
    borrowed.collect()
}

impl Envelope {
    /// Creates an envelope with a random id.
    pub fn new(event_type: impl Into<String>, source: impl Into<String>) -> Self {
        Self {
            id: format!("{:032x}", rand::random::<u128>()),
            event_type: event_type.into(),
            source: source.into(),
            data_version: None,
            time: None,
            correlation_id: None,
            content_type: None,
            trace: None,
            extensions: BTreeMap::new(),
        }
    }

    /// Converts the envelope to record headers.
    ///
    /// # Errors
    /// Returns an error if an attribute is empty or has the wrong format.
    pub fn to_headers(&self) -> Result<Vec<RecordHeader>, EnvelopeError> {
        let mut headers = vec![header("ce_specversion", SPEC_VERSION)];
        let mut put = |name: &str, value: &str| {
            check_attribute(name, value)?;
            headers.push(header(name, value));
            Ok(())
        };
        put("ce_id", &self.id)?;
        put("ce_type", &self.event_type)?;
        put("ce_source", &self.source)?;
        if let Some(time) = self.time {
            let text = time.to_rfc3339();
            put("ce_time", &text.unwrap_or_else(|| time.get().to_string()))?;
        }
        let trace = self.trace.as_ref();
        let optional = [
            ("ce_dataversion", self.data_version.as_deref()),
            ("ce_correlationid", self.correlation_id.as_deref()),
            (CONTENT_TYPE, self.content_type.as_deref()),
            ("ce_traceparent", trace.map(|trace| trace.parent.as_str())),
            (
                "ce_tracestate",
                trace.and_then(|trace| trace.state.as_deref()),
            ),
        ];
        for (name, value) in optional {
            if let Some(value) = value {
                put(name, value)?;
            }
        }
        for (name, value) in &self.extensions {
            put(&format!("ce_{name}"), value)?;
        }
        if let Some(trace) = trace {
            trace.write_to(&mut headers);
        }
        // An extension may have the same name as another attribute.
        parse_attributes(&headers).map(|_| headers)
    }

    /// Reads the envelope from record headers. Other headers are ignored.
    ///
    /// # Errors
    /// Returns an error if a required header is missing, or if one has the wrong format.
    pub fn from_headers(headers: &[RecordHeader]) -> Result<Self, EnvelopeError> {
        let mut found = parse_attributes(headers)?;
        let mut take = |name: &'static str| found.remove(name);
        let require = |name, value: Option<String>| value.ok_or(EnvelopeError::Missing { name });
        require("ce_specversion", take("ce_specversion"))?;
        let (parent, state) = (take("ce_traceparent"), take("ce_tracestate"));
        let time = take("ce_time");
        let mut envelope = Self {
            id: require("ce_id", take("ce_id"))?,
            event_type: require("ce_type", take("ce_type"))?,
            source: require("ce_source", take("ce_source"))?,
            data_version: take("ce_dataversion"),
            time: time.and_then(|text| TimestampMs::parse_rfc3339(&text)),
            correlation_id: take("ce_correlationid"),
            content_type: take(CONTENT_TYPE),
            trace: parent
                .map(|parent| TraceContext { parent, state })
                .or_else(|| TraceContext::from_headers(headers)),
            extensions: BTreeMap::new(),
        };
        let extensions = found.into_iter().filter_map(|(name, value)| {
            let name = name.strip_prefix("ce_")?;
            Some((name.to_owned(), value))
        });
        envelope.extensions.extend(extensions);
        Ok(envelope)
    }
}

/// Returns all CloudEvents headers after validating them.
fn parse_attributes(headers: &[RecordHeader]) -> Result<BTreeMap<String, String>, EnvelopeError> {
    let mut found = BTreeMap::new();
    for header in headers {
        let name = header.key_str();
        if !name.starts_with("ce_") && name != CONTENT_TYPE {
            continue;
        }
        let invalid_text = || EnvelopeError::InvalidText {
            name: name.to_owned(),
        };
        let value = header.value.as_deref().ok_or_else(invalid_text)?;
        let value = str::from_utf8(value).map_err(|_| invalid_text())?;
        check_attribute(name, value)?;
        let before = found.insert(name.to_owned(), value.to_owned());
        if before.is_some() {
            return Err(EnvelopeError::Duplicate {
                name: name.to_owned(),
            });
        }
    }
    Ok(found)
}

/// Validates the value of an attribute.
fn check_attribute(name: &str, value: &str) -> Result<(), EnvelopeError> {
    let bad = |expected| {
        Err(EnvelopeError::InvalidValue {
            name: name.chars().take(64).collect(),
            value: value.chars().take(64).collect(),
            expected,
        })
    };
    if value.is_empty() {
        return Err(EnvelopeError::InvalidText {
            name: name.to_owned(),
        });
    }
    match name {
        "ce_specversion" if value != SPEC_VERSION => bad("1.0, the supported version"),
        "ce_time" if TimestampMs::parse_rfc3339(value).is_none() => {
            bad("an RFC 3339 time such as 2026-11-24T10:00:00Z")
        }
        "ce_traceparent" if !TraceContext::is_valid_parent(value) => {
            bad("version, trace id, parent id and flags in lower-case hex: 00-…-…-01")
        }
        CONTENT_TYPE if is_structured(value) => Err(EnvelopeError::StructuredMode {
            content_type: value.chars().take(64).collect(),
        }),
        CONTENT_TYPE => Ok(()),
        _ if !is_attribute_name(name) => bad("a name of ce_, lower-case letters and digits"),
        _ => Ok(()),
    }
}

fn is_structured(content_type: &str) -> bool {
    let start = content_type.get(..STRUCTURED.len());
    start.is_some_and(|start| start.eq_ignore_ascii_case(STRUCTURED))
}

fn is_attribute_name(header: &str) -> bool {
    let name = header.strip_prefix("ce_").unwrap_or_default();
    let plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    !name.is_empty() && name.bytes().all(plain)
}

fn header(name: &str, value: &str) -> RecordHeader {
    RecordHeader {
        key: Bytes::copy_from_slice(name.as_bytes()),
        value: Some(Bytes::copy_from_slice(value.as_bytes())),
    }
}

#[cfg(test)]
mod tests {
    use super::{Envelope, EnvelopeError, RecordHeader, TimestampMs, TraceContext, header};

    /// The example in section 3.2.5 of the Kafka binding.
    fn example() -> Vec<RecordHeader> {
        [
            ("ce_specversion", "1.0"),
            ("ce_type", "com.example.someevent"),
            ("ce_source", "/mycontext/subcontext"),
            ("ce_id", "1234-1234-1234"),
            ("ce_time", "2018-04-05T03:56:24Z"),
            ("content-type", "application/avro"),
        ]
        .map(|(name, value)| header(name, value))
        .to_vec()
    }

    fn with(name: &str, value: &str) -> Vec<RecordHeader> {
        let mut headers = example();
        headers.retain(|header| header.key_str() != name);
        headers.push(header(name, value));
        headers
    }

    #[test]
    fn binding_spec_example_is_parsed() {
        let mut headers = example();
        headers.push(header("unrelated", "x"));
        let envelope = Envelope::from_headers(&headers).unwrap();
        assert_eq!(envelope.id, "1234-1234-1234");
        assert_eq!(envelope.event_type, "com.example.someevent");
        assert_eq!(envelope.source, "/mycontext/subcontext");
        assert_eq!(envelope.time, Some(TimestampMs::new(1_522_900_584_000)));
        assert_eq!(envelope.content_type.as_deref(), Some("application/avro"));
        assert_eq!(envelope.trace, None);
        assert!(envelope.extensions.is_empty());
    }

    #[test]
    fn envelope_survives_round_trip() {
        let mut original = Envelope {
            data_version: Some("3".to_owned()),
            time: Some(TimestampMs::new(1_795_514_400_250)),
            correlation_id: Some("txn-abc-123".to_owned()),
            content_type: Some("application/json".to_owned()),
            trace: Some(TraceContext {
                parent: "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01".to_owned(),
                state: Some("rojo=00f067aa0ba902b7".to_owned()),
            }),
            ..Envelope::new("order.placed", "/größe/\"x\"")
        };
        original
            .extensions
            .insert("causationid".to_owned(), "a b".to_owned());
        let headers = original.to_headers().unwrap();
        assert_eq!(Envelope::from_headers(&headers).as_ref(), Ok(&original));
        for removed in ["trace", "ce_trace"] {
            let mut headers = headers.clone();
            headers.retain(|header| !header.key_str().starts_with(removed));
            assert_eq!(Envelope::from_headers(&headers).as_ref(), Ok(&original));
            assert_eq!(TraceContext::from_headers(&headers), original.trace);
        }
        let minimal = Envelope::new("t", "s");
        let headers = minimal.to_headers().unwrap();
        assert_eq!(headers.len(), 4);
        assert_eq!(Envelope::from_headers(&headers), Ok(minimal));
    }

    #[test]
    fn error_names_missing_header() {
        for name in ["ce_specversion", "ce_type", "ce_source", "ce_id"] {
            let mut headers = example();
            headers.retain(|header| header.key_str() != name);
            let missing = Err(EnvelopeError::Missing { name });
            assert_eq!(Envelope::from_headers(&headers), missing);
        }
    }

    #[test]
    fn invalid_headers_are_rejected() {
        for (name, value) in [
            ("ce_specversion", "0.3"),
            ("ce_id", ""),
            ("ce_time", "yesterday"),
            ("ce_Upper", "x"),
            ("ce_", "x"),
            ("ce_with_underscore", "x"),
            ("ce_correlationid", ""),
            ("ce_traceparent", "00-1-2-3"),
            (
                "ce_traceparent",
                "00-00000000000000000000000000000000-b7ad6b7169203331-01",
            ),
            (
                "ce_traceparent",
                "00-0AF7651916CD43DD8448EB211C80319C-b7ad6b7169203331-01",
            ),
            (
                "ce_traceparent",
                "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01-x",
            ),
            ("content-type", "Application/CloudEvents+json"),
        ] {
            let refused = Envelope::from_headers(&with(name, value));
            assert!(refused.is_err(), "{name}: {value}");
        }
        let mut twice = example();
        twice.push(header("ce_id", "other"));
        let repeated = Envelope::from_headers(&twice);
        assert!(matches!(repeated, Err(EnvelopeError::Duplicate { .. })));
        let mut bytes = with("ce_id", "x");
        bytes.last_mut().unwrap().value = Some(b"\xff".as_slice().into());
        let invalid_text = Envelope::from_headers(&bytes);
        assert!(matches!(
            invalid_text,
            Err(EnvelopeError::InvalidText { .. })
        ));
        let mut none = with("ce_id", "x");
        none.last_mut().unwrap().value = None;
        assert!(Envelope::from_headers(&none).is_err());
    }

    #[test]
    fn invalid_envelope_is_not_written() {
        let good = Envelope::new("t", "s");
        let mut named = good.clone();
        named
            .extensions
            .insert("Not-One".to_owned(), "x".to_owned());
        let timed = Envelope {
            time: Some(TimestampMs::new(i64::MAX)),
            ..good.clone()
        };
        let structured = Envelope {
            content_type: Some("application/cloudevents+json".to_owned()),
            ..good.clone()
        };
        let nameless = Envelope {
            id: String::new(),
            ..good.clone()
        };
        let mut twice = good;
        twice.extensions.insert("id".to_owned(), "x".to_owned());
        for bad in [named, timed, structured, nameless, twice] {
            assert!(bad.to_headers().is_err(), "{bad:?}");
        }
    }
}
