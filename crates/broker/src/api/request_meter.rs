//! Measures the processor time of requests for their quota.

use std::{future::poll_fn, pin::Pin, sync::Arc, time::Duration};

use quipu_metadata::Traffic;
use quipu_node::{Fetcher, QuotaClient};
use tokio::time::Instant;

use super::Session;

/// Charges the work for a request to the quota of its client.
#[derive(Debug)]
pub struct RequestMeter {
    fetcher: Arc<Fetcher>,
    client: QuotaClient,
}

impl Session {
    /// Returns `None` if the client has no quota for requests.
    pub fn request_meter(&self) -> Option<RequestMeter> {
        let services = self.unrestricted();
        let metadata = &services.node.metadata;
        let client = metadata.limits_requests().then(|| self.quota_client())?;
        metadata.rate(client.user.name(), &client.id, Traffic::RequestTime)?;
        Some(RequestMeter {
            fetcher: Arc::clone(&services.fetcher),
            client,
        })
    }
}

impl RequestMeter {
    /// Returns the time for which the server must delay the client's next request.
    pub fn throttle_time(&self) -> Duration {
        self.fetcher
            .quotas
            .throttle_time(&self.client, Traffic::RequestTime)
    }

    /// Charges the time that a step takes.
    pub fn measure<T>(&self, step: impl FnOnce() -> T) -> T {
        let (started, result) = (Instant::now(), step());
        self.fetcher
            .quotas
            .charge_time(&self.client, started.elapsed());
        result
    }

    /// Charges the time in which a request runs, without the time in which it waits.
    pub async fn run<T>(&self, mut request: Pin<&mut (dyn Future<Output = T> + Send + '_)>) -> T {
        poll_fn(|cx| self.measure(|| request.as_mut().poll(cx))).await
    }
}
