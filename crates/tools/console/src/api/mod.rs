//! The JSON API under `/api/v1`. `docs/http-api.md` describes each route.

mod cluster;
mod groups;
mod keys;
mod management;
mod plans;
mod records;
mod topics;

use std::{borrow::Cow, sync::Arc};

use axum::{
    Router,
    response::{IntoResponse, Response},
    routing::{get, post},
};
use http::header;
use quipu_model::text;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::json;

pub(crate) use self::management::routes as management_routes;
use crate::{
    error::{Error, Result},
    visit::Console,
};

pub(crate) fn routes() -> Router<Arc<Console>> {
    let topic = get(topics::describe)
        .patch(topics::alter)
        .delete(topics::delete);
    let record = "/topics/{topic}/partitions/{partition}/records/{offset}";
    Router::new()
        .route("/cluster", get(cluster::health))
        .route("/nodes", get(cluster::nodes))
        .route("/bucket", get(cluster::bucket))
        .route("/mirrors", get(cluster::mirrors))
        .route("/mirrors/{mirror}/promotion", get(cluster::promotion))
        .route("/events", get(cluster::events))
        .route("/history", get(cluster::history))
        .route("/clients", get(cluster::clients))
        .route("/transactions", get(cluster::transactions))
        .route("/principals", get(cluster::principals))
        .route("/topics", get(topics::list).post(topics::create))
        .route("/topics/{topic}", topic)
        .route(
            "/topics/{topic}/records",
            get(records::consume).post(records::produce),
        )
        .route("/topics/{topic}/value", post(records::produce_body))
        .route(
            "/topics/{topic}/keys/{key}",
            get(keys::read).post(keys::append),
        )
        .route("/topics/{topic}/search", get(records::search))
        .route("/topics/{topic}/download", get(records::download_matches))
        .route(&format!("{record}/value"), get(records::download))
        .route("/groups", get(groups::list))
        .route(
            "/groups/{group}",
            get(groups::describe).delete(groups::delete),
        )
        .route("/groups/{group}/offsets", post(groups::set_offsets))
        .route("/plans", post(plans::apply))
        .route("/queues", get(groups::queues))
        .route("/subscriptions", get(groups::subscriptions))
        .route("/dead-letters/{topic}/{group}", get(groups::dead_letters))
        .route(
            "/dead-letters/{topic}/{group}/redrive",
            post(groups::redrive),
        )
        .route(
            "/dead-letters/{topic}/{group}/discard",
            post(groups::discard),
        )
        .fallback(async || Error::not_found("the API has no such path: see docs/http-api.md"))
}

fn reply(body: impl Serialize) -> Result<Response> {
    let kind = [(header::CONTENT_TYPE, "application/json")];
    Ok((kind, format!("{}\n", json!(body))).into_response())
}

fn parse_body<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    let invalid = |error| Error::invalid(format_args!("the JSON body is invalid: {error}"));
    serde_json::from_slice(&body_text(body)?).map_err(invalid)
}

fn body_text(body: &[u8]) -> Result<Cow<'_, [u8]>> {
    let invalid = |error| Error::invalid(format_args!("the body is invalid: {error}"));
    text::normalize(body).map_err(invalid)
}
