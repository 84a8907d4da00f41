//! The listeners for SQS, AMQP, Redis and the schema registry. A server has them only if they are
//! configured.

use std::{io, net::SocketAddr};

use anyhow::{Context, Result};
use futures::future::BoxFuture;
use quipu_broker::{
    Broker, BrokerConfig,
    api::{BrokerApi, Port},
};

use crate::settings::NodeSettings;

struct Protocol {
    name: &'static str,
    scheme: &'static str,
    port: u16,
}

const PROTOCOLS: [Protocol; 4] = [
    Protocol {
        name: "SQS",
        scheme: "http",
        port: 9324,
    },
    Protocol {
        name: "AMQP",
        scheme: "amqp",
        port: 5672,
    },
    Protocol {
        name: "Redis",
        scheme: "redis",
        port: 6379,
    },
    Protocol {
        name: "schema",
        scheme: "http",
        port: 8081,
    },
];

type Serve = Box<dyn FnOnce(Port, BrokerApi) -> BoxFuture<'static, ()> + Send>;

/// In the order of [`PROTOCOLS`].
pub(super) struct OptionalFronts([Option<(Port, Serve)>; 4]);

impl Protocol {
    fn flag(&self) -> String {
        format!("--{}-listen", self.name.to_lowercase())
    }

    /// Another program may have a default port, such as the server that Quipu replaces.
    fn accept<T>(
        &self,
        bound: Option<(SocketAddr, io::Result<T>)>,
        is_default: bool,
    ) -> Result<Option<T>> {
        let Some((address, listener)) = bound.filter(|it| it.1.is_ok() || !is_default) else {
            return Ok(None);
        };
        let (name, flag) = (self.name, self.flag());
        listener.map(Some).with_context(|| {
            format!(
                "cannot listen for {name} clients on {address}: choose another address with {flag}"
            )
        })
    }
}

impl OptionalFronts {
    /// Gives a development node its default addresses. Returns which ones it lacked.
    pub(super) fn add_defaults(settings: &mut NodeSettings) -> [bool; 4] {
        // Some of the node's other ports are bound later, and a default must not take them.
        let taken: Vec<_> = settings.listeners().map(|it| it.1.port()).collect();
        let given = [
            &mut settings.sqs_listen,
            &mut settings.amqp_listen,
            &mut settings.redis_listen,
            &mut settings.schema_listen,
        ];
        let lacked = given.each_ref().map(|it| it.is_none());
        for (address, protocol) in given.into_iter().zip(PROTOCOLS) {
            if !taken.contains(&protocol.port) {
                address.get_or_insert(SocketAddr::from(([127, 0, 0, 1], protocol.port)));
            }
        }
        lacked
    }

    pub(super) fn bind(
        settings: &NodeSettings,
        config: &BrokerConfig,
        is_default: [bool; 4],
    ) -> Result<Self> {
        let limit = config.max_connections;
        let sqs = settings
            .sqs_listen
            .map(|_| settings.sqs(limit))
            .transpose()?
            .unwrap_or_default();
        let wanted: [(_, Serve); 4] = [
            (
                settings.sqs_listen,
                Box::new(|port, api| quipu_sqs::serve(port, api, sqs)),
            ),
            (
                settings.amqp_listen,
                Box::new(move |port, api| quipu_amqp::serve(port, api, limit)),
            ),
            (
                settings.redis_listen,
                Box::new(move |port, api| quipu_resp::serve(port, api, limit)),
            ),
            (
                settings.schema_listen,
                Box::new(move |port, api| quipu_schema_api::serve(port, api, limit)),
            ),
        ];
        let mut fronts = [const { None }; 4];
        for (index, (address, serve)) in wanted.into_iter().enumerate() {
            let bound = address.map(|it| (it, Port::bind(it)));
            let port = PROTOCOLS[index].accept(bound, is_default[index])?;
            fronts[index] = port.map(|it| (it, serve));
        }
        Ok(Self(fronts))
    }

    fn addresses(&self) -> [Option<SocketAddr>; 4] {
        self.0.each_ref().map(|it| Some(it.as_ref()?.0.address()))
    }

    /// Returns the name of each served protocol in lower case, and its address.
    pub(super) fn fields(&self) -> Vec<(String, String)> {
        let served = PROTOCOLS.iter().zip(self.addresses());
        served
            .filter_map(|(it, address)| Some((it.name.to_lowercase(), address?.to_string())))
            .collect()
    }

    /// Returns one line for each protocol of a development node.
    pub(super) fn describe(&self, has_tls: bool) -> String {
        let addresses = self.addresses();
        let describe = |(it, address): (&Protocol, _)| {
            let text = match address {
                Some(address) => format!(
                    "{}{}://{address}",
                    it.scheme,
                    if has_tls { "s" } else { "" }
                ),
                None => format!(
                    "off, because port {} is in use: choose another with {}",
                    it.port,
                    it.flag()
                ),
            };
            format!("  {:9}{text}\n", it.name)
        };
        PROTOCOLS.iter().zip(addresses).map(describe).collect()
    }

    pub(super) fn attach(self, broker: &mut Broker) {
        for (port, serve) in self.0.into_iter().flatten() {
            broker.attach(|api| serve(port, api));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::{NodeSettings, OptionalFronts, PROTOCOLS, SocketAddr};

    #[test]
    fn default_port_gives_way_to_another_listener_of_the_node() {
        let mut settings = NodeSettings {
            http_listen: Some(SocketAddr::from(([127, 0, 0, 1], 8081))),
            ..NodeSettings::default()
        };
        OptionalFronts::add_defaults(&mut settings);
        assert_eq!(settings.schema_listen, None);
        assert!(settings.redis_listen.is_some());
    }

    #[test]
    fn occupied_port_is_an_error_only_if_it_was_asked_for() {
        for protocol in PROTOCOLS {
            let address = SocketAddr::from(([127, 0, 0, 1], protocol.port));
            let accept = |is_default| {
                protocol.accept::<()>(
                    Some((address, Err(ErrorKind::AddrInUse.into()))),
                    is_default,
                )
            };
            assert_eq!(accept(true).unwrap(), None);
            assert!(
                accept(false)
                    .unwrap_err()
                    .to_string()
                    .contains(&protocol.flag())
            );
        }
    }
}
