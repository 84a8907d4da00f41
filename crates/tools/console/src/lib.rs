//! The web console and the HTTP API. `docs/console.md` and `docs/http-api.md` describe them.
//!
//! The entry point is [`router`]. The console reaches the cluster only through `quipu-client`, with
//! the credentials of its visitor. It therefore has no access rules of its own, except for its
//! [`Mode`].
#![forbid(unsafe_code)]

mod api;
mod bucket;
mod change;
mod config;
mod connections;
mod dead_letters;
mod error;
mod feasibility;
mod guard;
mod listing;
mod offsets;
mod pages;
mod params;
mod record_form;
mod records;
mod setting_text;
mod subscriptions;
mod topic_path;
mod views;
mod visit;

use std::sync::Arc;

use axum::{Router, middleware};
pub use config::{ConsoleConfig, Mode};

use self::visit::Console;

/// Returns the routes of all pages and of the API under `/api/v1`.
///
/// The console connects to the cluster at its first request. If a request has a
/// [`Principal`](quipu_model::acl::Principal) as an extension, the pages show it as the user.
/// Each page shows `release`, the version and the commit of the program that serves it.
pub fn router(config: ConsoleConfig, release: &'static str) -> Router {
    let console = Arc::new(Console::new(config, release));
    pages::routes()
        .nest("/api/v1", api::routes())
        .merge(api::management_routes())
        .layer(middleware::from_fn_with_state(
            Arc::clone(&console),
            guard::protect,
        ))
        .with_state(console)
}
