//! The routes that read the records of a key, and append to them on a condition.

use axum::response::Response;
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use quipu_client::{Condition, Cursor};
use quipu_notation::key_json::{self, KeyPage};

use super::{records, reply};
use crate::{
    error::{Error, Result},
    topic_path::{KeySegments, TopicPath},
    visit::Visit,
};

const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

pub(super) async fn read(
    visit: Visit,
    TopicPath(path): TopicPath<KeySegments>,
) -> Result<Response> {
    let params = &visit.params;
    params.accept_only(&["from", "skip_deleted", "last"])?;
    let from: Option<Cursor> = params.parse("from")?;
    let start = key_json::start(from, params.flag("skip_deleted")?);
    let is_last = params.flag("last")?;
    if is_last {
        params.accept_only(&["last"])?;
    }
    let _turn = visit.reader().await?;
    let stream = key_json::bind(visit.client().key(&path.topic, &path.key), from);
    let page = KeyPage::read(&stream, Some(start).filter(|_| !is_last)).await?;
    tagged(reply(page.to_json(&path.topic))?, page.cursor)
}

pub(super) async fn append(
    visit: Visit,
    TopicPath(path): TopicPath<KeySegments>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response> {
    let unchanged_since = precondition(&headers)?;
    let id = single(&headers, &IDEMPOTENCY_KEY)?;
    let mut parsed = records::parse(&visit, &records::VALUE_ENCODING_PARAMETERS, &body)?;
    if visit.params.flag("encode")? {
        records::encode_values(&visit, &path.topic, &mut parsed).await?;
    }
    let stream = key_json::bind(visit.client().key(&path.topic, &path.key), unchanged_since);
    let condition = unchanged_since.map_or(Condition::NoRecord, |it| {
        Condition::UnchangedSince(it.offset)
    });
    let appended = key_json::append(&stream, &parsed, condition, id).await?;
    let cursor = key_json::cursor(&stream, appended.next_offset);
    tagged(reply(key_json::appended(&stream, appended))?, cursor)
}

/// Returns the cursor in `If-Match`, or `None` for `If-None-Match: *`.
fn precondition(headers: &HeaderMap) -> Result<Option<Cursor>> {
    const ADVICE: &str = "send either If-Match with the ETag of a read, or If-None-Match: *";
    let invalid = || Error::invalid(format_args!("the condition is invalid: {ADVICE}"));
    let tag = single(headers, &header::IF_MATCH)?;
    match (tag, single(headers, &header::IF_NONE_MATCH)?) {
        (None, None) => Err(Error::new(
            StatusCode::PRECONDITION_REQUIRED,
            format_args!("the append has no condition: {ADVICE}"),
        )),
        (None, Some("*")) => Ok(None),
        // A shell easily loses the quotes.
        (Some(tag), None) => key_json::parse_cursor(tag).map(Some).map_err(|_| invalid()),
        _ => Err(invalid()),
    }
}

fn single<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Result<Option<&'a str>> {
    let mut values = headers.get_all(name).iter().map(HeaderValue::to_str);
    match (values.next().transpose(), values.next()) {
        (Ok(value), None) => Ok(value),
        _ => Err(Error::invalid(format_args!(
            "the header {name} is invalid: send it once, in ASCII"
        ))),
    }
}

fn tagged(mut response: Response, cursor: Cursor) -> Result<Response> {
    let tag = HeaderValue::try_from(format!("\"{cursor}\"")).map_err(Error::unavailable)?;
    response.headers_mut().insert(header::ETAG, tag);
    Ok(response)
}
