//! The pages. Each one is complete HTML that works without scripts. `maud` escapes all text.

mod activity;
mod blockers;
mod bucket;
mod chart;
mod cluster;
mod confirm;
mod dead_letters;
mod deliveries;
mod difference;
mod exchanges;
mod format;
mod groups;
mod keyspace;
mod layout;
mod links;
mod mirrors;
mod overview;
mod queues;
mod record;
mod records;
mod schemas;
mod table;
mod topics;

use std::sync::Arc;

use axum::{
    Router,
    extract::DefaultBodyLimit,
    routing::{MethodRouter, get, post},
};
use http::header;

pub(crate) use self::layout::error;
use crate::{error::Error, visit::Console};

pub(crate) fn routes() -> Router<Arc<Console>> {
    let script = "text/javascript; charset=utf-8";
    Router::new()
        .route("/", get(overview::page))
        .route("/topics", get(topics::list))
        .route("/topics/{topic}", get(topics::summary))
        .route("/topics/{topic}/partitions", get(topics::partitions))
        .route("/topics/{topic}/settings", get(topics::settings))
        .route("/topics/{topic}/records", get(records::page))
        .route(
            "/topics/{topic}/records/{partition}/{offset}",
            get(record::page),
        )
        .route("/topics/{topic}/schedules", get(deliveries::schedules))
        .route("/schemas", get(schemas::page))
        .route("/subscriptions", get(deliveries::subscriptions))
        .route("/groups", get(groups::list))
        .route("/groups/{group}", get(groups::page))
        .route("/queues", get(queues::list))
        .route("/queues/{topic}/{group}", get(queues::page))
        .route("/amqp", get(exchanges::page))
        .route("/keyspace", get(keyspace::page))
        .route("/dead-letters", get(dead_letters::list))
        .route("/dead-letters/{topic}/{group}", get(dead_letters::page))
        .route("/transactions", get(cluster::transactions))
        .route("/clients", get(cluster::clients))
        .route("/users", get(cluster::users))
        .route("/nodes", get(cluster::nodes))
        .route("/nodes/{node}", get(cluster::node))
        .route("/bucket", get(bucket::page))
        .route("/mirrors", get(mirrors::page))
        .route("/mirrors/{mirror}/promotion", get(mirrors::promotion))
        .route(
            "/change",
            post(confirm::page).layer(DefaultBodyLimit::max(confirm::MAX_FORM_BYTES)),
        )
        .route(
            "/static/app.css",
            file(
                "text/css; charset=utf-8",
                include_str!("../../static/app.css"),
            ),
        )
        .route(
            "/static/icon.svg",
            file("image/svg+xml", include_str!("../../static/icon.svg")),
        )
        .route(
            "/static/app.js",
            file(script, include_str!("../../static/app.js")),
        )
        .route(
            "/static/pages.js",
            file(script, include_str!("../../static/pages.js")),
        )
        .route(
            "/static/records.js",
            file(script, include_str!("../../static/records.js")),
        )
        .fallback(async || Error::not_found("the console has no page with this address"))
}

fn file(kind: &'static str, content: &'static str) -> MethodRouter<Arc<Console>> {
    let headers = [
        (header::CONTENT_TYPE, kind),
        (header::CACHE_CONTROL, "max-age=300"),
    ];
    get(async move || (headers, content))
}
