//! The routes that read and write records.

use std::io;

use axum::{
    body::Body,
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use futures::TryStreamExt;
use http::{HeaderMap, StatusCode, header};
use quipu_client::{Offset, RecordMetadata};
use quipu_notation::record_json::ParsedRecord;
use serde_json::{Value, json};

use super::reply;
use crate::{
    error::{Error, Result},
    records::{self, Encoded, Fit, Part, SchemaChoice},
    topic_path::TopicPath,
    visit::Visit,
};

/// The headers of a request that become headers of its record. Others may contain credentials.
const KEPT_HEADERS: [&str; 3] = ["content-type", "traceparent", "tracestate"];
const ENCODING_PARAMETERS: [&str; 7] = [
    "encode",
    "subject",
    "schema_id",
    "message",
    "key_subject",
    "key_schema_id",
    "key_message",
];
pub(super) const VALUE_ENCODING_PARAMETERS: [&str; 4] =
    ["encode", "subject", "schema_id", "message"];
const SEARCH_PARAMETERS: [&str; 8] = [
    "where",
    "field",
    "text",
    "regex",
    "in",
    "partition",
    "from",
    "before",
];

pub(super) async fn consume(visit: Visit, TopicPath(topic): TopicPath<String>) -> Result<Response> {
    let names = [
        "cursor",
        "topic_id",
        "group",
        "from",
        "partition",
        "limit",
        "wait",
    ];
    (visit.params).accept_names(&[&names[..], &records::RANGE_PARAMETERS].concat())?;
    let admin = visit.admin();
    let id = records::Cursor::topic_id(&admin, &topic, visit.params.get("topic_id")).await?;
    let (records, cursor) = records::consume(&visit, &topic).await?;
    reply(json!({ "records": records, "cursor": cursor.to_string(), "topic_id": id }))
}

pub(super) async fn search(visit: Visit, TopicPath(topic): TopicPath<String>) -> Result<Response> {
    let names = [
        &["cursor", "after"][..],
        &SEARCH_PARAMETERS,
        &records::RANGE_PARAMETERS,
    ];
    visit.params.accept_names(&names.concat())?;
    let step = records::search(&visit, &topic, records::consumer_config(&visit.params)?).await?;
    let found = step.found.iter();
    let found = found.map(|found| {
        let mut record = found.preview.to_json(&topic, found.partition);
        record["decoded"] = json!(found.preview.fit == Fit::Decoded);
        record
    });
    reply(json!({
        "records": found.collect::<Value>(),
        "cursor": step.cursor.map(|cursor| cursor.to_string()),
        "searched": step.searched,
        "remaining": step.remaining,
    }))
}

pub(super) async fn download_matches(
    visit: Visit,
    TopicPath(topic): TopicPath<String>,
) -> Result<Response> {
    // A misspelled condition would give a file with all records.
    let names = [
        &["format"][..],
        &SEARCH_PARAMETERS,
        &records::RANGE_PARAMETERS,
    ];
    visit.params.accept_only(&names.concat())?;
    let (format, kind, extension) = match visit.params.get("format") {
        None | Some("json") => (records::FileFormat::Json, "application/x-ndjson", "jsonl"),
        Some("csv") => (records::FileFormat::Csv, "text/csv; charset=utf-8", "csv"),
        Some("xlsx") => (
            records::FileFormat::Xlsx,
            "application/vnd.openxmlformats-officedocument.spreadsheetml.sheet",
            "xlsx",
        ),
        Some(_) => return Err(Error::invalid("format is invalid: use json, csv or xlsx")),
    };
    let name = format!("attachment; filename=\"{topic}.{extension}\"");
    let headers = [
        (header::CONTENT_TYPE, kind.to_owned()),
        (header::CONTENT_DISPOSITION, name),
    ];
    let parts = records::download(visit, topic, format).await?;
    let body = Body::from_stream(parts.map_err(|error| io::Error::other(error.message)));
    Ok((headers, body).into_response())
}

pub(super) async fn download(
    visit: Visit,
    TopicPath((topic, partition, offset)): TopicPath<(String, u32, u64)>,
) -> Result<Response> {
    let record = records::record_at(&visit, &topic, partition, offset).await?;
    let value = record.value.filter(|_| record.offset.get() == offset);
    let missing = || Error::not_found(format_args!("offset {offset} has no record with a value"));
    let name = format!("attachment; filename=\"{topic}-{partition}-{offset}\"");
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_DISPOSITION, name),
    ];
    Ok((headers, value.ok_or_else(missing)?).into_response())
}

/// The body is an array or a sequence of objects. Nothing is stored if one of them is malformed.
pub(super) async fn produce(
    visit: Visit,
    TopicPath(topic): TopicPath<String>,
    body: Bytes,
) -> Result<Response> {
    let mut parsed = parse(&visit, &ENCODING_PARAMETERS, &body)?;
    encode(&visit, &topic, &mut parsed).await?;
    stored(&records::produce(&visit, &topic, &parsed).await?)
}

/// Returns the records in a body. The request can have only these parameters of an encoding.
pub(super) fn parse(visit: &Visit, parameters: &[&str], body: &[u8]) -> Result<Vec<ParsedRecord>> {
    visit.params.accept_only(parameters)?;
    if !visit.params.flag("encode")? {
        // The other parameters must not suggest an encoding that does not happen.
        visit.params.accept_only(&["encode"])?;
    }
    let parsed = ParsedRecord::parse_all(&super::body_text(body)?).map_err(Error::invalid)?;
    if parsed.is_empty() {
        return Err(Error::invalid(
            r#"the body is empty: send records such as {"value":"a"}"#,
        ));
    }
    Ok(parsed)
}

/// Stores the body as the value of one record, for senders that cannot choose their format.
pub(super) async fn produce_body(
    visit: Visit,
    TopicPath(topic): TopicPath<String>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response> {
    let kept = KEPT_HEADERS.into_iter().chain(visit.params.all("header"));
    let kept = kept.filter(|name| !name.eq_ignore_ascii_case("authorization"));
    let kept = kept.filter_map(|name| {
        let value = headers.get(name)?.as_bytes().to_vec();
        Some((name.to_owned(), Some(value)))
    });
    let record = ParsedRecord {
        partition: visit.params.parse("partition")?,
        timestamp: None,
        key: visit.params.get("key").map(Into::into),
        value: Some(body.into()),
        headers: kept.collect(),
    };
    let mut parsed = [record];
    encode(&visit, &topic, &mut parsed).await?;
    stored(&records::produce(&visit, &topic, &parsed).await?)
}

/// With `encode=true`, the value needs a schema. The key is encoded if it has one.
async fn encode(visit: &Visit, topic: &str, parsed: &mut [ParsedRecord]) -> Result<()> {
    let params = &visit.params;
    if !params.flag("encode")? {
        return Ok(());
    }
    let key = SchemaChoice::new(params, Part::Key)?;
    records::encode(visit, topic, (Part::Key, &key), parsed).await?;
    encode_values(visit, topic, parsed).await
}

pub(super) async fn encode_values(
    visit: &Visit,
    topic: &str,
    parsed: &mut [ParsedRecord],
) -> Result<()> {
    let value = SchemaChoice::new(&visit.params, Part::Value)?;
    let reason = match records::encode(visit, topic, (Part::Value, &value), parsed).await? {
        Encoded::With(_) => return Ok(()),
        Encoded::NoSchema => {
            format!("the registry has no subject {topic}-value: name one in `subject`")
        }
        Encoded::Unknown(reason) if visit.console.config.has_own_schemas(topic) => reason,
        Encoded::Unknown(reason) => {
            let message = format_args!("nothing was stored, because {reason}");
            return Err(Error::new(StatusCode::FORBIDDEN, message));
        }
    };
    Err(Error::invalid(format_args!(
        "nothing was stored, because {reason}"
    )))
}

fn stored(records: &[RecordMetadata]) -> Result<Response> {
    let places = records.iter().map(
        |stored| json!({ "partition": stored.partition, "offset": stored.offset.map(Offset::get) }),
    );
    reply(json!({ "records": places.collect::<Value>() }))
}
