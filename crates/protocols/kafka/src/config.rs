//! The configuration of the Kafka listener.

use std::time::Duration;

/// The configuration of the Kafka listener.
#[derive(Clone, Debug)]
pub struct KafkaConfig {
    /// The maximum number of connections. Further ones are refused. One user or address may use
    /// half of them.
    pub max_connections: usize,
    /// The maximum size of a request in bytes: Kafka's `socket.request.max.bytes`.
    pub max_request_bytes: usize,
    /// The maximum number of produce requests that one connection processes concurrently.
    pub max_pipelined: usize,
    /// The time after which a connection without requests is closed: Kafka's
    /// `connections.max.idle.ms`.
    pub idle_timeout: Duration,
    /// The time that a client has to send its first request, to send any request after its first
    /// byte, and to accept the next part of a response. Large requests have more time.
    pub request_timeout: Duration,
    /// Whether a metadata request creates missing topics, if the client allows it: Kafka's
    /// `auto.create.topics.enable`.
    pub auto_create_topics: bool,
}

impl Default for KafkaConfig {
    fn default() -> Self {
        Self {
            max_connections: 4096,
            max_request_bytes: 100 << 20,
            max_pipelined: 64,
            idle_timeout: Duration::from_secs(600),
            request_timeout: Duration::from_secs(30),
            auto_create_topics: true,
        }
    }
}
