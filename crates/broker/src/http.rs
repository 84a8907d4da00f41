//! The HTTP listener for metrics and health checks.

mod connections;

use std::{io, sync::Arc};

use axum::{Router, extract::State, routing::get};
use http::{StatusCode, header};
use parking_lot::Mutex;
use prometheus_client::{encoding::text, registry::Registry};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use self::connections::LimitedListener;
use crate::{
    core::Core,
    health::{HealthMetrics, not_ready_reason},
};

#[derive(Debug)]
struct Shared {
    core: Arc<Core>,
    registry: Mutex<Registry>,
    health: HealthMetrics,
}

/// Serves `/metrics`, `/healthz` and `/readyz` until `stop` is cancelled.
///
/// # Errors
/// Returns an error if the listener fails.
pub(crate) async fn serve(
    listener: TcpListener,
    core: Arc<Core>,
    registry: Registry,
    health: HealthMetrics,
    stop: CancellationToken,
) -> io::Result<()> {
    let shared = Arc::new(Shared {
        core,
        registry: Mutex::new(registry),
        health,
    });
    let router = Router::new()
        .route("/metrics", get(metrics))
        .route("/healthz", get(healthz))
        .route("/readyz", get(readyz))
        .with_state(shared);
    axum::serve(LimitedListener::new(listener), router)
        .with_graceful_shutdown(stop.cancelled_owned())
        .await
}

type TextReply = (StatusCode, [(header::HeaderName, &'static str); 1], String);

fn reply(status: StatusCode, content_type: &'static str, body: String) -> TextReply {
    (status, [(header::CONTENT_TYPE, content_type)], body)
}

const TEXT_PLAIN: &str = "text/plain; charset=utf-8";

async fn metrics(State(shared): State<Arc<Shared>>) -> TextReply {
    let core = &shared.core;
    let topics = core.table.snapshot();
    let running = topics.values().flat_map(|topic| topic.running());
    core.metrics
        .count_partitions(running.map(|running| &running.partition));
    shared.health.update(core).await;
    core.update_queue_metrics().await;
    let mut body = String::new();
    match text::encode(&mut body, &shared.registry.lock()) {
        Ok(()) => reply(
            StatusCode::OK,
            "application/openmetrics-text; version=1.0.0; charset=utf-8",
            body,
        ),
        Err(error) => reply(
            StatusCode::INTERNAL_SERVER_ERROR,
            TEXT_PLAIN,
            error.to_string(),
        ),
    }
}

/// Reports whether the process is alive and can write to its disk.
async fn healthz(State(shared): State<Arc<Shared>>) -> TextReply {
    match shared.core.store.failure() {
        None => reply(StatusCode::OK, TEXT_PLAIN, "ok\n".to_owned()),
        Some(failure) => reply(
            StatusCode::SERVICE_UNAVAILABLE,
            TEXT_PLAIN,
            format!("{failure}\n"),
        ),
    }
}

/// Reports whether the node serves clients.
async fn readyz(State(shared): State<Arc<Shared>>) -> TextReply {
    match not_ready_reason(&shared.core) {
        None => reply(StatusCode::OK, TEXT_PLAIN, "ready\n".to_owned()),
        Some(reason) => reply(
            StatusCode::SERVICE_UNAVAILABLE,
            TEXT_PLAIN,
            format!("{reason}\n"),
        ),
    }
}
