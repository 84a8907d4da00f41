//! The settings of a client.

use std::time::Duration;

use crate::{credentials::Credentials, tls::TlsConfig};

/// The settings of a [`Client`](crate::Client).
///
/// All producers and consumers of the client share these settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientConfig {
    /// The gRPC addresses of one or more brokers, as `host:port`.
    ///
    /// The client discovers the other brokers through the first one that responds. Give several
    /// addresses so that the client can start while one of the brokers is down.
    pub brokers: Vec<String>,
    /// The maximum time for one attempt to open a connection. Default: 1 s.
    ///
    /// With a shorter timeout, the client tries the next broker sooner if one is unreachable. On a
    /// slow network, a short timeout may prevent all connections. A TLS handshake has 5 s more, or
    /// this time if it is longer.
    pub connect_timeout: Duration,
    /// The maximum time for one call, including retries. Default: 30 s.
    ///
    /// With a longer timeout, calls survive longer outages, but report them later. This is also
    /// the longest outage that a read with an [end](crate::EndOffset) survives.
    ///
    /// Producers have their own timeout for records:
    /// [`delivery_timeout`](crate::ProducerConfig::delivery_timeout).
    pub request_timeout: Duration,
    /// The interval between pings on a connection with open streams. Default: 1 s.
    ///
    /// If no byte arrives for the same time after a ping, the client closes the connection and uses
    /// another broker. It therefore detects a lost machine within about twice this interval. It
    /// waits longer while the ping follows a large upload, and on a link that has been slow.
    ///
    /// A broker that stays silent gets up to 8 s more on later connections. A call that cannot be
    /// repeated, such as the deletion of a topic, waits for the whole `request_timeout`.
    pub keep_alive_interval: Duration,
    /// The name of the application, at most 255 visible ASCII characters. Default: empty.
    ///
    /// Brokers apply quotas by this name. All clients without a name share one quota.
    pub client_id: String,
    /// The settings for encrypted connections. Default: `None`, which selects plaintext.
    pub tls: Option<TlsConfig>,
    /// The password or the tokens of the client. They require [`tls`](Self::tls). Default: `None`.
    pub credentials: Option<Credentials>,
}

impl ClientConfig {
    /// The port that [`ClientConfig::new`] adds to an address without one.
    pub const DEFAULT_PORT: u16 = 9093;

    /// Returns the default settings for the given broker addresses, separated by commas.
    ///
    /// Each address is a host name, an IPv4 address or an IPv6 address in brackets, with an
    /// optional port. Without a port, it gets [`ClientConfig::DEFAULT_PORT`].
    pub fn new(brokers: &str) -> Self {
        let brokers = brokers.split(',').map(str::trim);
        Self {
            brokers: brokers
                .filter(|broker| !broker.is_empty())
                .map(with_port)
                .collect(),
            connect_timeout: Duration::from_secs(1),
            request_timeout: Duration::from_secs(30),
            keep_alive_interval: Duration::from_secs(1),
            client_id: String::new(),
            tls: None,
            credentials: None,
        }
    }
}

/// Adds the default port to a host name, an IPv4 address or an IPv6 address in brackets.
fn with_port(broker: &str) -> String {
    match broker.ends_with(']') || !broker.contains(':') {
        true => format!("{broker}:{}", ClientConfig::DEFAULT_PORT),
        false => broker.to_owned(),
    }
}

impl From<&str> for ClientConfig {
    fn from(brokers: &str) -> Self {
        Self::new(brokers)
    }
}

#[cfg(test)]
mod tests {
    use super::ClientConfig;

    #[test]
    fn address_without_port_gets_default_port() {
        let config = ClientConfig::new("a, b:1,[::1],[::1]:2,10.0.0.1,");
        let expected = ["a:9093", "b:1", "[::1]:9093", "[::1]:2", "10.0.0.1:9093"];
        assert_eq!(config.brokers, expected);
    }
}
