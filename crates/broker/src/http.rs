//! The HTTP listener for metrics, health checks and the console.
//!
//! On a secure node, the metrics and the reason for a failed check need Describe on the cluster.
//! The status of a check is public, because probes have no credentials.

mod client;
mod connections;
mod starting;

use std::sync::Arc;

use axum::{
    Router,
    extract::{ConnectInfo, Request, State},
    middleware::map_response,
    response::{IntoResponse, Response},
    routing::get,
};
use http::{HeaderMap, HeaderValue, StatusCode, header};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use quipu_health::{checks::HealthMetrics, sampler, statistics::encode_metrics};
use quipu_metadata::{BrokerError, Reason};
use quipu_model::acl::Operation;
use quipu_replication::Opaque;
use quipu_transport::Acceptor;
use tokio::{net::TcpListener, sync::SetOnce};
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

pub(crate) use self::starting::StartingServer;
use self::{client::Client, connections::LimitedListener, starting::Starting};
use crate::api::{BrokerApi, Resource, Services};

#[derive(Debug)]
struct Shared {
    api: BrokerApi,
    services: Opaque<Services>,
    registry: Mutex<Registry>,
    health: Arc<HealthMetrics>,
}

/// The routes for all other paths, if the node has a console. They are set after its start.
pub(crate) type Console = Option<Arc<SetOnce<Router>>>;

/// Serves the port until `stop` is cancelled.
async fn serve(
    listener: TcpListener,
    acceptor: Acceptor,
    starting: Starting,
    stop: CancellationToken,
) {
    // A start that fails drops this future, and its connections must end too.
    let _ends_connections = stop.clone().drop_guard();
    let router = Router::new()
        .fallback(starting::route)
        .layer(map_response(async |response: Response| {
            ([(header::X_CONTENT_TYPE_OPTIONS, "nosniff")], response)
        }))
        .with_state(starting)
        .into_make_service_with_connect_info::<Client>();
    let serving = axum::serve(LimitedListener::new(listener, acceptor), router);
    if let Err(error) = serving.with_graceful_shutdown(stop.cancelled_owned()).await {
        tracing::error!(%error, "the HTTP server failed");
    }
}

/// Returns the routes of a running node.
pub(crate) fn routes(
    services: Opaque<Services>,
    registry: Registry,
    health: Arc<HealthMetrics>,
    console: Console,
) -> Router {
    let shared = Arc::new(Shared {
        api: BrokerApi::new(services.clone()),
        services,
        registry: Mutex::new(registry),
        health,
    });
    Router::new()
        .route("/metrics", get(metrics))
        .route("/healthz", get(healthz))
        .route("/readyz", get(readyz))
        .fallback(move |shared, client, request| pass_on(console, shared, client, request))
        .with_state(shared)
}

/// Authenticates a request for the console. The console cannot do that, because the limits for
/// wrong passwords need the address of the client.
async fn pass_on(
    console: Console,
    State(shared): State<Arc<Shared>>,
    ConnectInfo(client): ConnectInfo<Client>,
    mut request: Request,
) -> Response {
    let Some(console) = console else {
        let body = "this node has no console: start it with --console status\n";
        return reply(StatusCode::NOT_FOUND, TEXT_PLAIN, body.to_owned());
    };
    let console = console.wait().await;
    if shared.api.is_secure() {
        let session = client.session(&shared.api, request.headers()).await;
        match session.and_then(|it| it.caller().check_relay().map(|()| it)) {
            Ok(session) => request
                .extensions_mut()
                .insert(session.caller().principal().clone()),
            Err(error) => return refusal(&error),
        };
    }
    let responding = console.clone().oneshot(request);
    let mut response = client.activity.serve(responding).await.into_response();
    // A load balancer chooses another node only for a new connection.
    if shared.api.is_cut_off() {
        let close = HeaderValue::from_static("close");
        response.headers_mut().insert(header::CONNECTION, close);
    }
    response
}

fn reply(status: StatusCode, content_type: &'static str, body: String) -> Response {
    (status, [(header::CONTENT_TYPE, content_type)], body).into_response()
}

const TEXT_PLAIN: &str = "text/plain; charset=utf-8";

fn refusal(error: &BrokerError) -> Response {
    let body = format!("{error}\n");
    match error.reason {
        Reason::Unauthenticated => {
            let challenge = [(header::WWW_AUTHENTICATE, "Basic realm=\"quipu\"")];
            (StatusCode::UNAUTHORIZED, challenge, body).into_response()
        }
        Reason::ClusterForbidden => reply(StatusCode::FORBIDDEN, TEXT_PLAIN, body),
        _ => reply(StatusCode::SERVICE_UNAVAILABLE, TEXT_PLAIN, body),
    }
}

async fn failed_check(
    api: &BrokerApi,
    client: &Client,
    headers: &HeaderMap,
    reason: String,
) -> Response {
    let session = client.session(api, headers).await;
    let body = match session.is_ok_and(|it| it.may(Operation::Describe, Resource::Cluster)) {
        true => format!("{reason}\n"),
        false => "unavailable\n".to_owned(),
    };
    reply(StatusCode::SERVICE_UNAVAILABLE, TEXT_PLAIN, body)
}

async fn metrics(
    State(shared): State<Arc<Shared>>,
    ConnectInfo(client): ConnectInfo<Client>,
    headers: HeaderMap,
) -> Response {
    let session = client.session(&shared.api, &headers).await;
    if let Err(error) = session.and_then(|it| it.check(Operation::Describe, Resource::Cluster)) {
        return refusal(&error);
    }
    let services = &shared.services;
    let topics = services.node.table.snapshot();
    let running = topics.values().flat_map(|topic| topic.running());
    services
        .fetcher
        .metrics
        .count_partitions(running.map(|running| &running.partition));
    let (sample, ()) = tokio::join!(
        sampler::scrape(&services.sampler),
        shared.health.update(&services.health, &services.observer)
    );
    match encode_metrics(&shared.registry.lock(), sample) {
        Ok(body) => reply(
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
async fn healthz(
    State(shared): State<Arc<Shared>>,
    ConnectInfo(client): ConnectInfo<Client>,
    headers: HeaderMap,
) -> Response {
    match shared.services.health.stores.failure() {
        None => reply(StatusCode::OK, TEXT_PLAIN, "ok\n".to_owned()),
        Some(failure) => failed_check(&shared.api, &client, &headers, failure.to_string()).await,
    }
}

/// Reports whether the node serves clients.
async fn readyz(
    State(shared): State<Arc<Shared>>,
    ConnectInfo(client): ConnectInfo<Client>,
    headers: HeaderMap,
) -> Response {
    match shared.services.not_ready_reason() {
        None => reply(StatusCode::OK, TEXT_PLAIN, "ready\n".to_owned()),
        Some(reason) => failed_check(&shared.api, &client, &headers, reason).await,
    }
}
