//! Delivers the messages of a queue to a handler, at least once.
//!
//! Locks and delays are short, so that the examples recover within seconds. The number of attempts
//! has no limit, so that an outage creates no dead letters.

use std::{sync::Arc, time::Duration};

use anyhow::Result;
use axum::{
    Router,
    body::Bytes,
    http::{HeaderMap, StatusCode},
    routing::post,
};
use quipu_client::{
    Client, Failure, ProcessingOrder, QueueConfig, SubscriptionConfig, WebhookSecret, Work,
    WorkerConfig,
};
use serde::de::DeserializeOwned;
use tokio::net::TcpListener;

use super::json::decode;

const LOCK: Duration = Duration::from_secs(2);
const RETRY_BACKOFF: Duration = Duration::from_millis(300);

/// Runs a worker. The handler receives a value and the number of the attempt, from 1.
pub(crate) async fn work<T, F>(
    client: &Client,
    queue: &str,
    handler: impl Fn(T, u32) -> F + Send + Sync + 'static,
) -> Result<()>
where
    T: DeserializeOwned,
    F: Future<Output = Result<()>> + Send,
{
    let config = WorkerConfig {
        order: ProcessingOrder::None,
        lock_duration: LOCK,
        retry_delays: vec![RETRY_BACKOFF],
        settings: [("share.delivery.count.limit".to_owned(), "-1".to_owned())].into(),
        ..WorkerConfig::new(queue, queue)
    };
    let handle = move |work: Arc<Work>| {
        let handling = decode(&work.record).map(|value| handler(value, work.attempt));
        async move { Ok(handling.map_err(Failure::permanent)?.await?) }
    };
    Ok(client.worker(config, handle).await?.wait().await?)
}

/// Runs an HTTP endpoint, and subscribes it to a topic. The brokers then send the requests.
pub(crate) async fn serve_webhook<T, F>(
    client: &Client,
    topic: &str,
    handler: impl Fn(T) -> F + Clone + Send + Sync + 'static,
) -> Result<()>
where
    T: DeserializeOwned + Send,
    F: Future<Output = Result<()>> + Send,
{
    // Each start replaces the URL and the secret. The subscription keeps its messages.
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let (url, secret) = (listener.local_addr()?, WebhookSecret::generate());
    let mut config = SubscriptionConfig::new(format!("http://{url}/"), secret.clone());
    let milliseconds = |time: Duration| time.as_millis().to_string();
    config.queue = QueueConfig::default()
        .setting("share.record.lock.duration.ms", milliseconds(LOCK))
        .setting("quipu.share.backoff.ms", milliseconds(RETRY_BACKOFF))
        .setting("share.delivery.count.limit", "-1");
    // The server has another port after each start.
    client.subscriptions().replace(topic, topic, config).await?;

    let receive = move |headers: HeaderMap, body: Bytes| async move {
        if secret.verify(&headers, &body).is_err() {
            return StatusCode::UNAUTHORIZED;
        }
        let Ok(value) = serde_json::from_slice(&body) else {
            return StatusCode::BAD_REQUEST;
        };
        match handler(value).await {
            Ok(()) => StatusCode::NO_CONTENT,
            Err(_) => StatusCode::SERVICE_UNAVAILABLE,
        }
    };
    Ok(axum::serve(listener, Router::new().route("/", post(receive))).await?)
}
