//! The listeners of a node, in Kafka's notation: `INSIDE://host:port,OUTSIDE://host:port`.

use std::{
    net::{IpAddr, SocketAddr, ToSocketAddrs},
    path::{Path, PathBuf},
    str::FromStr,
};

use anyhow::{Context, Result, bail, ensure};
use quipu_broker::{ListenerConfig, ListenerProtocol};
use serde::Deserialize;

use super::{NodeSettings, address};

const MAX_LISTENERS: usize = 16;

/// One address, or addresses with distinct names. It is never empty.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct ListenAddresses(Vec<(String, SocketAddr)>);

impl ListenAddresses {
    pub(crate) fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.0.iter().map(|it| it.1)
    }
}

impl From<SocketAddr> for ListenAddresses {
    fn from(address: SocketAddr) -> Self {
        Self(vec![(String::new(), address)])
    }
}

impl FromStr for ListenAddresses {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        if !text.contains("://") && !text.contains(',') {
            return Ok(text.trim().parse::<SocketAddr>()?.into());
        }
        let named = named_values(text, "://", "HOST:PORT")?.into_iter();
        let resolved = named.map(|(name, address)| Ok((name, resolve(address)?)));
        resolved.collect::<Result<_>>().map(Self)
    }
}

impl TryFrom<String> for ListenAddresses {
    type Error = anyhow::Error;

    fn try_from(text: String) -> Result<Self> {
        text.parse()
    }
}

/// As in Kafka, an empty host means all addresses.
fn resolve(address: &str) -> Result<SocketAddr> {
    let host = if address.starts_with(':') {
        "0.0.0.0"
    } else {
        ""
    };
    let found = format!("{host}{address}").to_socket_addrs().ok();
    let found = found.and_then(|all| all.min_by_key(SocketAddr::is_ipv6));
    found.with_context(|| {
        format!("{address:?} is not an address of this machine in the form HOST:PORT")
    })
}

/// Splits a list such as `A:x,B:y`. The names are converted to capitals.
fn named_values<'a>(text: &'a str, separator: &str, what: &str) -> Result<Vec<(String, &'a str)>> {
    let is_name = |name: &str| {
        let is_allowed = |it: char| it.is_ascii_alphanumeric() || it == '_' || it == '-';
        (1..=64).contains(&name.len()) && name.chars().all(is_allowed)
    };
    let mut values: Vec<(String, &str)> = Vec::new();
    for entry in text.trim().trim_end_matches(',').split(',') {
        let parts = entry.trim().split_once(separator);
        let (name, value) = parts
            .filter(|(name, value)| is_name(name) && !value.is_empty())
            .with_context(|| format!("{entry:?} is not of the form NAME{separator}{what}"))?;
        let name = name.to_ascii_uppercase();
        ensure!(
            values.iter().all(|it| it.0 != name),
            "the listener {name} is given twice"
        );
        values.push((name, value.trim()));
    }
    ensure!(
        values.len() <= MAX_LISTENERS,
        "there are more than {MAX_LISTENERS} listeners"
    );
    Ok(values)
}

/// The listeners for clients. Both lists have a first listener, whose name can be empty.
#[derive(Debug)]
pub(crate) struct Listeners {
    pub(crate) kafka: Vec<ListenerConfig>,
    pub(crate) grpc: Vec<ListenerConfig>,
}

impl NodeSettings {
    pub(crate) fn client_listeners(&self) -> Result<Listeners> {
        let kafka = self
            .kafka_listen
            .as_ref()
            .context("--kafka-listen is missing")?;
        let grpc = self
            .grpc_listen
            .as_ref()
            .context("--grpc-listen is missing")?;
        let mut all = Listeners {
            kafka: with_advertised(kafka, self.kafka_advertise.as_deref())
                .context("--kafka-advertise")?,
            grpc: with_advertised(grpc, self.advertised_grpc.as_deref())
                .context("--advertised-grpc")?,
        };
        let is_secure = self.security.has_certificates();
        if let Some(text) = &self.listener_security {
            all.set_protocols(text, is_secure)
                .context("--listener-security")?;
        }
        if let Some(text) = &self.listener_certs {
            ensure!(
                is_secure,
                "--listener-certs needs the certificates of the node too: add --certs-dir"
            );
            all.set_certificates(text).context("--listener-certs")?;
        }
        all.check_protocols(is_secure)?;
        Ok(all)
    }
}

impl Listeners {
    fn set_protocols(&mut self, text: &str, is_secure: bool) -> Result<()> {
        for (name, protocol) in named_values(text, ":", "PROTOCOL")? {
            let protocol = protocol.parse().map_err(anyhow::Error::msg)?;
            self.change(&name, is_secure, |it| it.protocol = Some(protocol))?;
        }
        Ok(())
    }

    fn set_certificates(&mut self, text: &str) -> Result<()> {
        for (name, dir) in named_values(text, ":", "DIR")? {
            let has_files = ["tls.crt", "tls.key"]
                .iter()
                .all(|it| Path::new(dir).join(it).exists());
            ensure!(
                has_files,
                "{dir} lacks tls.crt or tls.key: give the directory with both files of the listener {name}"
            );
            self.change(&name, true, |it| it.certs_dir = Some(PathBuf::from(dir)))?;
        }
        Ok(())
    }

    fn change(
        &mut self,
        name: &str,
        is_secure: bool,
        change: impl Fn(&mut ListenerConfig),
    ) -> Result<()> {
        ensure!(
            !is_secure || self.grpc[0].name != name,
            "{name} is the first gRPC listener, which also serves the other nodes with the node's certificate: add another listener for these clients, or rename this one"
        );
        let all = self.kafka.iter_mut().chain(&mut self.grpc);
        let changed = all.filter(|it| it.name == name).map(change).count();
        ensure!(
            changed > 0,
            "no listener has the name {name}: add it to --kafka-listen or --grpc-listen"
        );
        Ok(())
    }

    /// An ignored setting would make an open listener look secure.
    fn check_protocols(&self, is_secure: bool) -> Result<()> {
        for ListenerConfig {
            name,
            protocol,
            certs_dir,
            ..
        } in self.kafka.iter().chain(&self.grpc)
        {
            match protocol {
                Some(protocol) if !is_secure && *protocol != ListenerProtocol::Plaintext => {
                    bail!(
                        "the listener {name} uses {protocol}, which needs certificates: add --certs-dir"
                    )
                }
                Some(protocol) if certs_dir.is_some() && !protocol.requires_tls() => {
                    bail!(
                        "the listener {name} has a certificate, but uses {protocol}: use SSL or SASL_SSL"
                    )
                }
                _ => {}
            }
        }
        let mut grpc = self.grpc.iter();
        match grpc.find(|it| it.protocol == Some(ListenerProtocol::SaslPlaintext)) {
            Some(it) => bail!(
                "the gRPC listener {} cannot use SASL_PLAINTEXT, because gRPC clients send their password: use SASL_SSL",
                it.name
            ),
            None => Ok(()),
        }
    }
}

fn with_advertised(listening: &ListenAddresses, text: Option<&str>) -> Result<Vec<ListenerConfig>> {
    let listeners = listening.0.iter().map(|(name, address)| ListenerConfig {
        name: name.clone(),
        address: *address,
        advertised: None,
        // As in Kafka, the name of a protocol selects it.
        protocol: name.parse().ok(),
        certs_dir: None,
    });
    let mut listeners: Vec<_> = listeners.collect();
    let given = match (text, &listeners[..]) {
        (None, _) => Vec::new(),
        (Some(text), [only]) if !text.contains("://") => vec![(only.name.clone(), text)],
        (Some(text), _) => named_values(text, "://", "HOST:PORT")?,
    };
    for (name, address) in given {
        let address = advertised(address)?;
        let is_used = listeners
            .iter()
            .any(|it| it.advertised.as_ref() == Some(&address));
        ensure!(
            !is_used,
            "{address} is given twice: each listener needs its own address"
        );
        let listener = listeners.iter_mut().find(|it| it.name == name);
        let listener = listener.with_context(|| {
            format!("no listener has the name {name}: add the name to the listen address, or leave out the part up to ://")
        })?;
        listener.advertised = Some(address);
    }
    Ok(listeners)
}

/// An address that the node gives to clients, which connect to it.
pub(super) fn advertised(text: &str) -> Result<String> {
    let address = address(text)?;
    let host = address.rsplit_once(':').map_or("", |(host, _)| host);
    let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
    ensure!(
        !ip.is_ok_and(|ip| ip.is_unspecified()),
        "clients cannot connect to {address}: give a name or an address of this machine"
    );
    Ok(address)
}
