//! A client for tests that keep a broker busy, for example with hundreds of new partitions.

use std::time::Duration;

use quipu_client::{Client, ClientConfig, Error};

/// Connects a client that waits long for the answers to its pings. By default, a client gives up
/// after a second, and a debug build that shares its cores with other tests can take longer.
pub(crate) async fn connect(brokers: &str) -> Result<Client, Error> {
    let mut config = ClientConfig::new(brokers);
    config.keep_alive_interval = Duration::from_secs(30);
    Client::connect(config).await
}
