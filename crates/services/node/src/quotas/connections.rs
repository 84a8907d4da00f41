//! Limits the rate at which the clients of an address open connections.

use std::{collections::HashMap, net::IpAddr, sync::Arc, time::Duration};

use parking_lot::Mutex;
use prometheus_client::{metrics::counter::Counter, registry::Registry};
use quipu_metadata::{BrokerError, Metadata, Reason};
use quipu_model::client_network;
use tokio::time::{Instant, sleep};

use super::{BURST_WINDOW, TokenBucket};

/// A connection that would wait for longer is refused, as in Kafka.
const MAX_DELAY: Duration = Duration::from_secs(1);

/// The buckets of the addresses that have connected recently.
#[derive(Debug)]
pub struct ConnectionRates {
    metadata: Arc<Metadata>,
    buckets: Mutex<HashMap<IpAddr, TokenBucket>>,
    refused: Counter,
}

impl ConnectionRates {
    pub(super) fn new(metadata: Arc<Metadata>, registry: &mut Registry) -> Self {
        let refused = Counter::default();
        registry.register(
            "connections_over_quota",
            "New connections that were refused because their address exceeded its quota",
            refused.clone(),
        );
        Self {
            metadata,
            buckets: Mutex::default(),
            refused,
        }
    }

    /// Counts a new connection, and waits for its turn.
    ///
    /// # Errors
    /// Returns an error if the turn is more than a second away. The connection does not count then.
    pub async fn admit(&self, address: IpAddr) -> Result<(), BrokerError> {
        let delay = self.take(address)?;
        if !delay.is_zero() {
            sleep(delay).await;
        }
        Ok(())
    }

    pub(super) fn take(&self, address: IpAddr) -> Result<Duration, BrokerError> {
        let Some(rate) = self.metadata.image().connection_quotas.rate(address) else {
            return Ok(Duration::ZERO);
        };
        let (now, mut buckets) = (Instant::now(), self.buckets.lock());
        if buckets.len() == buckets.capacity() {
            buckets.retain(|_, it| now - it.updated_at < MAX_DELAY + BURST_WINDOW);
        }
        let bucket = buckets
            .entry(client_network(address))
            .or_insert(TokenBucket::full(now));
        let mut charged = *bucket;
        let delay = charged.take(rate, 1, now);
        if delay > MAX_DELAY {
            self.refused.inc();
            let message = format!(
                "{address} has exceeded its quota of {rate} new connection(s) per second: reuse connections, or raise it with `quipu quota set --address`"
            );
            return Err(BrokerError::new(Reason::Overloaded, message));
        }
        *bucket = charged;
        Ok(delay)
    }
}
