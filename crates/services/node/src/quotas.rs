//! Quotas: counts the bytes that each client produces and fetches, and computes the throttle time
//! of clients that exceed their rate.
//!
//! Every request is served, whatever its size, and the client is delayed afterwards. Therefore no
//! request is too large for a quota, and no throttled request occupies memory.

mod connections;

use std::{
    collections::HashMap,
    num::NonZeroU64,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use parking_lot::Mutex;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family},
    registry::{Registry, Unit},
};
use quipu_metadata::{MAX_CLIENT_ID_BYTES, Metadata, Rate, SharedBy, Traffic};
use quipu_model::acl::Principal;
use tokio::time::{Instant, sleep};

use self::connections::ConnectionRates;

/// The maximum throttle time. Debt beyond it is dropped, which limits the effect of a single large
/// request.
const MAX_THROTTLE_TIME: Duration = Duration::from_secs(30);
/// The burst size, in seconds of the configured rate.
const BURST_WINDOW: Duration = Duration::from_secs(1);
/// The time after which an idle client has a full bucket and can be forgotten.
const CLIENT_EXPIRY: Duration = MAX_THROTTLE_TIME.saturating_add(BURST_WINDOW);
/// The maximum number of client ids without their own quota for which one user gets buckets. The
/// user's other clients share one bucket.
const MAX_CLIENT_IDS_PER_USER: usize = 1024;
/// The same limit for the anonymous user, to which all clients of an insecure node belong.
const MAX_ANONYMOUS_CLIENT_IDS: usize = 4096;
/// The minimum interval between two removals of idle clients.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// A token bucket. A negative number of bytes is a debt that the client has to wait for.
#[derive(Clone, Copy, Debug)]
struct TokenBucket {
    bytes: f64,
    updated_at: Instant,
}

impl TokenBucket {
    fn full(updated_at: Instant) -> Self {
        Self {
            bytes: f64::INFINITY,
            updated_at,
        }
    }

    /// Removes bytes from the bucket. Returns the time until the debt is paid, in whole
    /// milliseconds.
    fn take(&mut self, rate: NonZeroU64, bytes: usize, now: Instant) -> Duration {
        let rate = rate.get() as f64;
        let since = now.duration_since(self.updated_at).as_secs_f64();
        let filled = (self.bytes + since * rate).min(rate * BURST_WINDOW.as_secs_f64());
        self.bytes = (filled - bytes as f64).max(-rate * MAX_THROTTLE_TIME.as_secs_f64());
        self.updated_at = now;
        let owed_ms = (-self.bytes / rate * 1000.0).ceil().max(0.0);
        Duration::from_millis(owed_ms as u64).min(MAX_THROTTLE_TIME)
    }
}

/// The names that select the quota of a client.
#[derive(Clone, Debug)]
pub struct QuotaClient {
    pub user: Principal,
    pub id: Arc<str>,
}

/// The names that the clients of a bucket have in common. Creating a key allocates nothing.
#[derive(Debug, PartialEq, Eq, Hash)]
struct BucketKey {
    user: Option<Principal>,
    client_id: Option<Arc<str>>,
}

impl BucketKey {
    fn new(client: &QuotaClient, shared_by: SharedBy) -> Self {
        Self {
            user: (shared_by != SharedBy::ClientId).then(|| client.user.clone()),
            client_id: (shared_by != SharedBy::User).then(|| Arc::clone(&client.id)),
        }
    }
}

/// The buckets of all clients for one kind of traffic.
#[derive(Debug)]
struct ClientBuckets {
    by_key: HashMap<BucketKey, TokenBucket>,
    /// The buckets that each user has created by choosing client ids. Each user has its own limit,
    /// so that it cannot displace other users.
    chosen: HashMap<Principal, Vec<BucketKey>>,
    anonymous: Principal,
    sweep_at: Instant,
}

impl ClientBuckets {
    fn new(now: Instant) -> Self {
        Self {
            by_key: HashMap::new(),
            chosen: HashMap::new(),
            anonymous: Principal::anonymous(),
            sweep_at: now,
        }
    }

    fn take(&mut self, client: &QuotaClient, rate: Rate, bytes: usize, now: Instant) -> Duration {
        let mut key = BucketKey::new(client, rate.shared_by);
        if let Some(bucket) = self.by_key.get_mut(&key) {
            return bucket.take(rate.per_second, bytes, now);
        }
        self.remove_idle(now);
        if rate.for_any_client_id && !self.admit(client, rate.shared_by) {
            // No quota uses this bucket while a default for client ids applies to the user.
            key = BucketKey::new(client, SharedBy::User);
        }
        let bucket = self.by_key.entry(key).or_insert(TokenBucket::full(now));
        bucket.take(rate.per_second, bytes, now)
    }

    /// Counts a new client id against the limit of its user. Returns whether it gets a bucket.
    fn admit(&mut self, client: &QuotaClient, shared_by: SharedBy) -> bool {
        let max = match client.user == self.anonymous {
            true => MAX_ANONYMOUS_CLIENT_IDS,
            false => MAX_CLIENT_IDS_PER_USER,
        };
        let chosen = self.chosen.entry(client.user.clone()).or_default();
        let has_room = chosen.len() < max && client.id.len() <= MAX_CLIENT_ID_BYTES;
        if has_room {
            chosen.push(BucketKey::new(client, shared_by));
        }
        has_room
    }

    fn remove_idle(&mut self, now: Instant) {
        if now < self.sweep_at {
            return;
        }
        self.sweep_at = now + SWEEP_INTERVAL;
        self.by_key
            .retain(|_, bucket| now.duration_since(bucket.updated_at) < CLIENT_EXPIRY);
        self.chosen.retain(|_, keys| {
            keys.retain(|key| self.by_key.contains_key(key));
            !keys.is_empty()
        });
    }
}

/// The buckets and metrics of one kind of traffic.
#[derive(Debug)]
struct Meter {
    buckets: Mutex<ClientBuckets>,
    throttled_bytes: Counter,
    throttled_seconds: Counter<f64, AtomicU64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct TrafficLabels {
    traffic: &'static str,
}

/// The quota state of all clients.
#[derive(Debug)]
pub struct Quotas {
    metadata: Arc<Metadata>,
    produce: Meter,
    fetch: Meter,
    request_time: Meter,
    pub connections: ConnectionRates,
}

impl Quotas {
    /// Creates the quotas and registers their metrics.
    pub fn new(metadata: Arc<Metadata>, registry: &mut Registry) -> Self {
        let bytes = Family::<TrafficLabels, Counter>::default();
        let seconds = Family::<TrafficLabels, Counter<f64, AtomicU64>>::default();
        registry.register_with_unit(
            "throttled",
            "Bytes of the requests and responses for which clients were throttled, by traffic (produce or fetch). An increase means that clients exceed their quotas",
            Unit::Bytes,
            bytes.clone(),
        );
        registry.register_with_unit(
            "throttled",
            "Total throttle time of clients that exceeded their quotas, in seconds, by traffic (produce, fetch or requests)",
            Unit::Seconds,
            seconds.clone(),
        );
        let meter = |traffic| Meter {
            buckets: Mutex::new(ClientBuckets::new(Instant::now())),
            throttled_bytes: bytes.get_or_create(&TrafficLabels { traffic }).clone(),
            throttled_seconds: seconds.get_or_create(&TrafficLabels { traffic }).clone(),
        };
        let request_time = Meter {
            buckets: Mutex::new(ClientBuckets::new(Instant::now())),
            // Microseconds do not belong into a metric of bytes.
            throttled_bytes: Counter::default(),
            throttled_seconds: seconds
                .get_or_create(&TrafficLabels {
                    traffic: "requests",
                })
                .clone(),
        };
        Self {
            request_time,
            connections: ConnectionRates::new(Arc::clone(&metadata), registry),
            metadata,
            produce: meter("produce"),
            fetch: meter("fetch"),
        }
    }

    fn meter(&self, traffic: Traffic) -> &Meter {
        match traffic {
            Traffic::Produce => &self.produce,
            Traffic::Fetch => &self.fetch,
            Traffic::RequestTime => &self.request_time,
        }
    }

    /// Counts bytes that a client sent or receives. Returns how long the client has to wait before
    /// its next request of the same kind, in whole milliseconds and at most 30 s.
    pub fn charge(&self, client: &QuotaClient, traffic: Traffic, bytes: usize) -> Duration {
        let wait = self.take(client, traffic, bytes);
        if !wait.is_zero() {
            let meter = self.meter(traffic);
            meter.throttled_bytes.inc_by(bytes as u64);
            meter.throttled_seconds.inc_by(wait.as_secs_f64());
        }
        wait
    }

    /// Counts the processor time of a step of a request. A request has many steps, so the metric
    /// gets only the throttle time that this one adds.
    pub fn charge_time(&self, client: &QuotaClient, time: Duration) {
        let before = self.throttle_time(client, Traffic::RequestTime);
        let after = self.take(client, Traffic::RequestTime, time.as_micros() as usize);
        let added = after.saturating_sub(before).as_secs_f64();
        self.request_time.throttled_seconds.inc_by(added);
    }

    /// Returns the remaining throttle time of a client.
    pub fn throttle_time(&self, client: &QuotaClient, traffic: Traffic) -> Duration {
        self.take(client, traffic, 0)
    }

    /// Waits until a client no longer exceeds its quota. The wait gets longer if other connections
    /// with the same bucket continue to send or receive.
    pub(crate) async fn wait_for_quota(&self, client: &QuotaClient, traffic: Traffic) {
        loop {
            let throttle_time = self.throttle_time(client, traffic);
            if throttle_time.is_zero() {
                return;
            }
            sleep(throttle_time).await;
        }
    }

    /// Returns the maximum number of bytes to send to a client at once. A larger message would
    /// exceed the burst size and delay the client unnecessarily.
    pub fn max_burst_bytes(&self, client: &QuotaClient, traffic: Traffic) -> usize {
        let rate = self.metadata.rate(client.user.name(), &client.id, traffic);
        rate.map_or(usize::MAX, |rate| {
            let rate = rate.per_second.get() as f64;
            (rate * BURST_WINDOW.as_secs_f64()) as usize
        })
    }

    fn take(&self, client: &QuotaClient, traffic: Traffic, bytes: usize) -> Duration {
        let Some(rate) = self.metadata.rate(client.user.name(), &client.id, traffic) else {
            return Duration::ZERO;
        };
        let now = Instant::now();
        let mut buckets = self.meter(traffic).buckets.lock();
        buckets.take(client, rate, bytes, now)
    }
}

#[cfg(test)]
mod tests;
