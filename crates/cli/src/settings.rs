//! The settings of a node. Options override environment variables, which override the configuration
//! file.

mod console;
mod file;
mod listeners;
#[cfg(test)]
mod reference;
mod security;

use std::{
    net::SocketAddr,
    num::NonZeroU64,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use clap::{Args, builder::BoolishValueParser};
use quipu_broker::{Membership, NodeAddress, SecurityConfig};
use quipu_kafka::KafkaConfig;
use quipu_model::NodeId;
use quipu_sqs::SqsConfig;
use serde::Deserialize;

use self::security::SecuritySettings;
pub(crate) use self::{
    console::{ConsoleMode, ConsoleSettings},
    file::FileSettings,
    listeners::{ListenAddresses, Listeners},
};
use crate::units::parse_bytes;

/// The settings that can come from options, environment variables or the configuration file. A
/// setting is `None` if this source does not contain it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct NodeSettings {
    /// The data directory. It is created if it does not exist. Repeat the option for each further
    /// disk, and keep the first directory first
    #[arg(long, env = "QUIPU_DATA_DIR", value_name = "DIR")]
    pub(crate) data_dir: Option<Vec<PathBuf>>,
    /// A directory on a faster disk for the write-ahead log. The disk must be as durable as the
    /// data directory [default: where the log is, at first in the data directory]
    #[arg(long, env = "QUIPU_WAL_DIR", value_name = "DIR")]
    pub(crate) wal_dir: Option<PathBuf>,
    /// The listen address for gRPC clients and other nodes, or a list of NAME://ADDRESS:PORT, of
    /// which the first serves the other nodes [default: 0.0.0.0:9093, for dev 127.0.0.1:9093]
    #[arg(long, env = "QUIPU_GRPC_LISTEN", value_name = "ADDRESS:PORT")]
    pub(crate) grpc_listen: Option<ListenAddresses>,
    /// The listen address for the console, metrics and health checks [default: 0.0.0.0:9094, for
    /// dev 127.0.0.1:9094]
    #[arg(long, env = "QUIPU_HTTP_LISTEN", value_name = "ADDRESS:PORT")]
    pub(crate) http_listen: Option<SocketAddr>,
    /// The address at which gRPC clients and other nodes reach this node, or a list of
    /// NAME://HOST:PORT [default: the listen address]
    #[arg(long, env = "QUIPU_ADVERTISED_GRPC", value_name = "HOST:PORT")]
    pub(crate) advertised_grpc: Option<String>,
    /// The listen address for Kafka clients, or a list of NAME://ADDRESS:PORT
    /// [default: 0.0.0.0:9092, for dev 127.0.0.1:9092]
    #[arg(long, env = "QUIPU_KAFKA_LISTEN", value_name = "ADDRESS:PORT")]
    pub(crate) kafka_listen: Option<ListenAddresses>,
    /// The address at which Kafka clients reach this node, or a list of NAME://HOST:PORT
    /// [default: the listen address]
    #[arg(long, env = "QUIPU_KAFKA_ADVERTISE", value_name = "HOST:PORT")]
    pub(crate) kafka_advertise: Option<String>,
    /// The protocols of named listeners: PLAINTEXT, SASL_PLAINTEXT, SSL or SASL_SSL [default: all
    /// kinds of credentials that the node accepts]
    #[arg(long, env = "QUIPU_LISTENER_SECURITY", value_name = "NAME:PROTOCOL,…")]
    pub(crate) listener_security: Option<String>,
    /// The directories with tls.crt and tls.key of named listeners [default: the certificate of
    /// the node]
    #[arg(long, env = "QUIPU_LISTENER_CERTS", value_name = "NAME:DIR,…")]
    pub(crate) listener_certs: Option<String>,
    /// The number of partitions of a new topic, unless the client or the cluster's num.partitions
    /// sets it [default: 1]
    #[arg(long, env = "QUIPU_DEFAULT_PARTITIONS", value_name = "N")]
    pub(crate) default_partitions: Option<u32>,
    /// Whether to create a topic when a Kafka client first uses it [default: true]
    #[arg(
        long,
        env = "QUIPU_KAFKA_AUTO_CREATE_TOPICS",
        value_name = "true|false"
    )]
    pub(crate) kafka_auto_create_topics: Option<bool>,
    /// The listen address for SQS clients [default: none, for dev 127.0.0.1:9324]
    #[arg(long, env = "QUIPU_SQS_LISTEN", value_name = "ADDRESS:PORT")]
    pub(crate) sqs_listen: Option<SocketAddr>,
    /// The key with which SQS clients must sign their requests to a node without certificates. It
    /// is a secret, so give it in the variable or the file [default: accept all requests]
    #[arg(
        long,
        env = "QUIPU_SQS_ACCESS_KEY",
        hide_env_values = true,
        value_name = "ID:SECRET"
    )]
    pub(crate) sqs_access_key: Option<String>,
    /// The listen address for AMQP 0-9-1 clients [default: none, for dev 127.0.0.1:5672]
    #[arg(long, env = "QUIPU_AMQP_LISTEN", value_name = "ADDRESS:PORT")]
    pub(crate) amqp_listen: Option<SocketAddr>,
    /// The listen address for clients of Redis [default: none, for dev 127.0.0.1:6379]
    #[arg(long, env = "QUIPU_REDIS_LISTEN", value_name = "ADDRESS:PORT")]
    pub(crate) redis_listen: Option<SocketAddr>,
    /// The listen address for the REST API of the schema registry [default: none, for dev
    /// 127.0.0.1:8081]
    #[arg(long, env = "QUIPU_SCHEMA_LISTEN", value_name = "ADDRESS:PORT")]
    pub(crate) schema_listen: Option<SocketAddr>,
    /// The initial nodes of a new cluster, including this one. Use the same value on each node
    #[arg(long, env = "QUIPU_VOTERS", value_name = "ID@HOST:PORT,…")]
    pub(crate) voters: Option<String>,
    /// Nodes of an existing cluster to join. A node that is listed in --voters forms a new cluster
    /// only if none of them knows one
    #[arg(long, env = "QUIPU_JOIN", value_name = "HOST:PORT,…")]
    pub(crate) join: Option<String>,
    /// If the data directory is empty and the cluster knows the node id, join under a new id and
    /// replace the old node
    #[arg(long, env = "QUIPU_REJOIN", value_name = "true|false", num_args = 0..=1)]
    #[arg(default_missing_value = "true", value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    pub(crate) rejoin: Option<bool>,
    /// The rack or availability zone of this node. The replicas of a partition are spread over
    /// racks
    #[arg(long, env = "QUIPU_RACK", value_name = "NAME")]
    pub(crate) rack: Option<String>,
    /// The maximum number of gRPC connections. The same limit applies to each other protocol
    /// [default: 10000]
    #[arg(long, env = "QUIPU_MAX_CONNECTIONS", value_name = "N")]
    pub(crate) max_connections: Option<usize>,
    /// The size from which all memory budgets follow. Together, they take up to 1.9 times as much
    /// for logs, and 3.4 times with all protocols. Under the memory limit of a container, the
    /// default is a share of that limit [default: 512MiB]
    #[arg(long, env = "QUIPU_MEMORY", value_name = "BYTES")]
    pub(crate) memory: Option<String>,
    /// The maximum number of bytes per second that this node sends to replicas that catch up. New
    /// records do not count [default: no limit]
    #[arg(long, env = "QUIPU_CATCH_UP_RATE", value_name = "BYTES")]
    pub(crate) catch_up_rate: Option<String>,
    /// The maximum number of bytes per second that compaction reads and writes. 0 disables
    /// compaction [default: 32MiB]
    #[arg(long, env = "QUIPU_COMPACTION_RATE", value_name = "BYTES")]
    pub(crate) compaction_rate: Option<String>,
    /// The time after the deletion of a record within which its bytes leave the files of this node
    /// [default: 1h]
    #[arg(long, env = "QUIPU_ERASE_WITHIN", value_name = "DURATION")]
    pub(crate) erase_within: Option<String>,
    /// The bucket for backups and tiered storage, if the cluster has none yet: s3://BUCKET/PREFIX,
    /// gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or a directory
    #[arg(long, env = "QUIPU_BUCKET", value_name = "URL")]
    pub(crate) bucket: Option<String>,
    /// A file with at least 32 random characters, the same on all nodes. Restore points have users
    /// and push subscriptions only if this key encrypts them
    #[arg(long, env = "QUIPU_BUCKET_KEY_FILE", value_name = "FILE")]
    pub(crate) bucket_key_file: Option<PathBuf>,
    #[command(flatten)]
    #[serde(flatten)]
    pub(crate) console: ConsoleSettings,
    #[command(flatten)]
    #[serde(flatten)]
    pub(crate) security: SecuritySettings,
}

impl NodeSettings {
    /// Fills in missing settings from `other`.
    pub(crate) fn or(self, other: Self) -> Self {
        // These two settings belong together, so both must come from the same source.
        let (voters, join) = match (self.voters, self.join) {
            (None, None) => (other.voters, other.join),
            own => own,
        };
        Self {
            data_dir: self.data_dir.or(other.data_dir),
            wal_dir: self.wal_dir.or(other.wal_dir),
            grpc_listen: self.grpc_listen.or(other.grpc_listen),
            http_listen: self.http_listen.or(other.http_listen),
            advertised_grpc: self.advertised_grpc.or(other.advertised_grpc),
            kafka_listen: self.kafka_listen.or(other.kafka_listen),
            kafka_advertise: self.kafka_advertise.or(other.kafka_advertise),
            listener_security: self.listener_security.or(other.listener_security),
            listener_certs: self.listener_certs.or(other.listener_certs),
            default_partitions: self.default_partitions.or(other.default_partitions),
            rejoin: self.rejoin.or(other.rejoin),
            kafka_auto_create_topics: self
                .kafka_auto_create_topics
                .or(other.kafka_auto_create_topics),
            sqs_listen: self.sqs_listen.or(other.sqs_listen),
            sqs_access_key: self.sqs_access_key.or(other.sqs_access_key),
            amqp_listen: self.amqp_listen.or(other.amqp_listen),
            redis_listen: self.redis_listen.or(other.redis_listen),
            schema_listen: self.schema_listen.or(other.schema_listen),
            memory: self.memory.or(other.memory),
            catch_up_rate: self.catch_up_rate.or(other.catch_up_rate),
            erase_within: self.erase_within.or(other.erase_within),
            compaction_rate: self.compaction_rate.or(other.compaction_rate),
            bucket: self.bucket.or(other.bucket),
            bucket_key_file: self.bucket_key_file.or(other.bucket_key_file),
            rack: self.rack.or(other.rack),
            max_connections: self.max_connections.or(other.max_connections),
            console: self.console.or(other.console),
            security: self.security.or(other.security),
            voters,
            join,
        }
    }

    /// Returns the option and the address of each listener.
    pub(crate) fn listeners(&self) -> impl Iterator<Item = (&'static str, SocketAddr)> {
        let lists = [
            ("--kafka-listen", &self.kafka_listen),
            ("--grpc-listen", &self.grpc_listen),
        ];
        let listed = lists.into_iter().flat_map(|(name, list)| {
            list.iter()
                .flat_map(ListenAddresses::addresses)
                .map(move |it| (name, it))
        });
        let single = [
            ("--http-listen", self.http_listen),
            ("--sqs-listen", self.sqs_listen),
            ("--amqp-listen", self.amqp_listen),
            ("--redis-listen", self.redis_listen),
            ("--schema-listen", self.schema_listen),
        ];
        listed.chain(
            single
                .into_iter()
                .filter_map(|(name, address)| Some((name, address?))),
        )
    }

    /// Returns `None` for an insecure node, which needs `--insecure` to listen on the network.
    pub(crate) fn security_config(&self) -> Result<Option<SecurityConfig>> {
        let config = self.security.config()?;
        if config.is_some() {
            ensure!(
                self.sqs_access_key.is_none(),
                "sqs_access_key does not apply to a node with certificates: remove it, and create keys with `quipu user access-key`"
            );
        } else if !self.security.is_insecure() {
            for (name, address) in self.listeners() {
                ensure!(
                    address.ip().to_canonical().is_loopback(),
                    "{name} is {address} and the node has no certificates, so anyone on the network could read and delete its data: create certificates with `quipu cert init` and add --certs-dir, listen on 127.0.0.1, or add --insecure"
                );
            }
        }
        Ok(config)
    }

    /// Returns the addresses of `--join`.
    pub(crate) fn seeds(&self) -> Result<Vec<String>> {
        let seeds = self.join.iter().flat_map(|it| it.split(','));
        seeds
            .map(address)
            .collect::<Result<Vec<_>>>()
            .context("--join")
    }

    /// Returns how `node` becomes a member of the cluster.
    pub(crate) fn membership(&self, node: NodeId) -> Result<Membership> {
        let voters = match &self.voters {
            None => Vec::new(),
            Some(voters) => {
                let voters = voters.split(',').map(voter).collect::<Result<Vec<_>>>();
                voters.context("--voters")?
            }
        };
        match &self.join {
            Some(_) if !voters.iter().any(|voter| voter.id == node) => {
                Ok(Membership::Join(self.seeds()?))
            }
            _ if voters.is_empty() => Ok(Membership::SingleNode),
            _ => Ok(Membership::Voters(voters)),
        }
    }

    /// Returns the configuration of the Kafka listener, which serves at most `max_connections`
    /// clients at a time.
    pub(crate) fn kafka(&self, max_connections: usize) -> KafkaConfig {
        let defaults = KafkaConfig::default();
        KafkaConfig {
            max_connections,
            auto_create_topics: self
                .kafka_auto_create_topics
                .unwrap_or(defaults.auto_create_topics),
            ..defaults
        }
    }

    /// Returns the configuration of the SQS listener.
    pub(crate) fn sqs(&self, max_connections: usize) -> Result<SqsConfig> {
        let key = self.sqs_access_key.as_deref().map(str::parse).transpose();
        Ok(SqsConfig {
            max_connections,
            access_key: key.map_err(anyhow::Error::msg).context("sqs_access_key")?,
            ..SqsConfig::default()
        })
    }

    /// Returns the first data directory.
    pub(crate) fn data_dir(&self) -> Result<PathBuf> {
        let first = self.data_dir.iter().flatten().next();
        directory(
            "the data directory",
            first.context("--data-dir is missing")?,
        )
    }

    pub(crate) fn further_data_dirs(&self) -> Result<Vec<PathBuf>> {
        let all = self.data_dir.as_deref().unwrap_or_default();
        let further = all.iter().enumerate().skip(1).map(|(index, dir)| {
            ensure!(
                !all[..index].contains(dir),
                "the data directory {} is given twice: give each directory once",
                dir.display()
            );
            directory("the data directory", dir)
        });
        further.collect()
    }

    pub(crate) fn wal_dir(&self) -> Result<Option<PathBuf>> {
        let dir = self.wal_dir.as_deref();
        dir.map(|dir| directory("--wal-dir", dir)).transpose()
    }

    pub(crate) fn memory_bytes(&self) -> Result<Option<usize>> {
        let parsed = self.memory.as_deref().map(parse_bytes).transpose();
        let bytes = parsed.map_err(anyhow::Error::msg).context("memory")?;
        if let Some(bytes) = bytes.filter(|bytes| *bytes < 1 << 16) {
            anyhow::bail!(
                "memory: {bytes} bytes cannot hold a request: add a unit, as in {bytes}MiB"
            );
        }
        Ok(bytes)
    }

    pub(crate) fn compaction_bytes(&self) -> Result<Option<usize>> {
        let parsed = self.compaction_rate.as_deref().map(parse_bytes).transpose();
        parsed
            .map_err(anyhow::Error::msg)
            .context("compaction_rate")
    }

    pub(crate) fn erasure_time(&self) -> Result<Option<std::time::Duration>> {
        let parsed = self
            .erase_within
            .as_deref()
            .map(quipu_model::units::parse_duration)
            .transpose();
        let time = parsed.map_err(anyhow::Error::msg).context("erase_within")?;
        anyhow::ensure!(
            time.is_none_or(|it| (10..=365 * 86_400).contains(&it.as_secs())),
            "erase_within: use a time between 10s and 365d"
        );
        Ok(time)
    }

    pub(crate) fn catch_up_bytes(&self) -> Result<Option<NonZeroU64>> {
        let parsed = self.catch_up_rate.as_deref().map(parse_bytes).transpose();
        let parsed = parsed
            .map_err(anyhow::Error::msg)
            .context("catch_up_rate")?;
        let rate = |bytes| {
            NonZeroU64::new(bytes as u64).context("catch_up_rate is 0: replicas could not catch up")
        };
        parsed.map(rate).transpose()
    }
}

pub(crate) fn voter(text: &str) -> Result<NodeAddress> {
    let (id, at) = text
        .trim()
        .split_once('@')
        .with_context(|| format!("{text:?} is not of the form ID@HOST:PORT"))?;
    let id: u64 = id
        .parse()
        .with_context(|| format!("{id:?} is not a node id"))?;
    ensure!(id > 0, "node ids start at 1");
    Ok(NodeAddress {
        id: NodeId::new(id),
        address: address(at)?,
    })
}

fn address(text: &str) -> Result<String> {
    let text = text.trim();
    ensure!(
        !text.contains("://"),
        "{text:?} is not of the form HOST:PORT: leave out the part up to ://"
    );
    let (host, port) = text
        .rsplit_once(':')
        .with_context(|| format!("{text:?} is not of the form HOST:PORT"))?;
    ensure!(
        !host.is_empty()
            && !host.contains([' ', ',', '/'])
            && port.parse::<u16>().is_ok_and(|port| port > 0),
        "{text:?} is not of the form HOST:PORT"
    );
    Ok(text.to_owned())
}

/// A `~` is not expanded, because a node that has its data in `./~` would start without it.
fn directory(what: &str, dir: &Path) -> Result<PathBuf> {
    ensure!(
        !dir.starts_with("~") || dir.exists(),
        "{what} {} begins with ~, which only a shell expands: write the full path",
        dir.display()
    );
    ensure!(!dir.as_os_str().is_empty(), "{what} is empty: give a path");
    // Kafka's `log.dirs` is a list. A node must not start empty in a directory of such a name.
    let text = dir.to_string_lossy();
    let first = text
        .split_once([',', ':', ';'])
        .map(|(first, _)| Path::new(first.trim()));
    let is_list = text.contains(",/") || first.is_some_and(|it| it.join("FORMAT").exists());
    ensure!(
        !is_list || dir.exists(),
        "{what} {} looks like a list: repeat --data-dir for each directory, or write data_dir = [\"/a\", \"/b\"] in the configuration file",
        dir.display()
    );
    Ok(dir.to_owned())
}

#[cfg(test)]
mod tests {
    use quipu_broker::Membership;
    use quipu_model::NodeId;

    use super::{FileSettings, NodeSettings};

    const FIRST: NodeId = NodeId::new(1);

    #[test]
    fn options_override_the_file() {
        let text = "node_id = 3\ndata_dir = \"/data\"\ngrpc_listen = \"0.0.0.0:9093\"\nmemory = \"1GiB\"\n";
        let file = FileSettings::parse(text).unwrap();
        assert_eq!(file.node_id, Some(3));
        let flags = NodeSettings {
            grpc_listen: "127.0.0.1:1".parse().ok(),
            ..NodeSettings::default()
        };
        let settings = flags.or(file.node);
        assert_eq!(
            settings
                .grpc_listen
                .as_ref()
                .map(|a| a.addresses().next().unwrap().port()),
            Some(1)
        );
        assert_eq!(settings.data_dir, Some(vec!["/data".into()]));
        assert_eq!(settings.memory_bytes().unwrap(), Some(1 << 30));
        let without_unit = FileSettings::parse("memory = 512").unwrap().node;
        assert!(without_unit.memory_bytes().is_err());
        assert_eq!(settings.catch_up_bytes().unwrap(), None);
    }

    #[test]
    fn voters_and_join_are_overridden_together() {
        let voters = |text: &str| NodeSettings {
            voters: Some(text.to_owned()),
            ..NodeSettings::default()
        };
        let read = voters("1@a:9093, 2@[::1]:9093").membership(FIRST).unwrap();
        let Membership::Voters(read) = read else {
            panic!("{read:?}")
        };
        let numbers: Vec<_> = read.iter().map(|node| node.id.get()).collect();
        assert_eq!(numbers, [1, 2]);
        assert_eq!(read[1].address, "[::1]:9093");
        for wrong in ["", "a:9093", "0@a:9093", "1@a", "1@a:0", "1@:9093", "x@a:1"] {
            assert!(voters(wrong).membership(FIRST).is_err(), "{wrong}");
        }
        let join = NodeSettings {
            join: Some("a:9093,b:9093".to_owned()),
            ..NodeSettings::default()
        };
        let seeds = vec!["a:9093".to_owned(), "b:9093".to_owned()];
        assert_eq!(join.membership(FIRST).unwrap(), Membership::Join(seeds));
        let flags = voters("1@a:9093").or(join);
        assert!(matches!(
            flags.membership(FIRST).unwrap(),
            Membership::Voters(_)
        ));
    }

    #[test]
    fn nodes_with_the_same_settings_are_voters_or_join() {
        let shared = NodeSettings {
            voters: Some("1@a:9093,2@b:9093".to_owned()),
            join: Some("a:9093".to_owned()),
            ..NodeSettings::default()
        };
        let first = shared.membership(FIRST).unwrap();
        assert!(matches!(first, Membership::Voters(_)));
        let further = shared.membership(NodeId::new(3)).unwrap();
        assert_eq!(further, Membership::Join(vec!["a:9093".to_owned()]));
    }

    #[test]
    fn unsafe_and_contradictory_security_settings_are_refused() {
        let config = |text: &str| {
            FileSettings::parse(&text.replace("; ", "\n"))?
                .node
                .security_config()
        };
        for text in [
            "grpc_listen='[::1]:1'",
            "grpc_listen='0.0.0.0:1'; insecure=true",
        ] {
            assert!(config(text).unwrap().is_none(), "{text}");
        }
        for text in [
            "certs_dir='d'; tls='optional'; authorize='log'; max_session='1m'",
            "tls_cert='c'; tls_key='k'; tls_ca='a'; insecure=false",
        ] {
            assert!(config(text).unwrap().is_some(), "{text}");
        }
        let oidc = "certs_dir='d'; oidc_issuer='i'; oidc_audience='a'";
        for (text, expected) in [
            ("kafka_listen='0.0.0.0:1'", "--kafka-listen"),
            ("grpc_listen='[::]:1'", "--grpc-listen"),
            ("http_listen='192.0.2.1:1'", "--http-listen"),
            ("sqs_listen='0.0.0.0:1'; insecure=false", "--sqs-listen"),
            ("amqp_listen='0.0.0.0:1'", "--amqp-listen"),
            ("redis_listen='0.0.0.0:1'", "--redis-listen"),
            ("schema_listen='0.0.0.0:1'", "--schema-listen"),
            ("insecure=true; authorize='enforce'", "--authorize needs"),
            ("insecure=true; certs_dir='d'", "both"),
            ("tls_cert='c'; tls_key='k'", "--tls-ca is missing"),
            ("certs_dir='d'; tls_crl='missing'", "--tls-crl"),
            ("certs_dir='d'; max_session='59s'", "at least 1m"),
            ("certs_dir='d'; sqs_access_key='a:b'", "user access-key"),
            ("certs_dir='d'; admin_password='a'", "unknown field"),
            ("certs_dir='d'; admin_password_file='/dev/zero'", "larger"),
            (oidc, "together"),
            (&format!("{oidc}; oidc_keys='http://a'"), "https"),
            (&format!("{oidc}; oidc_keys='missing'"), "cannot read"),
        ] {
            let error = format!("{:#}", config(text).unwrap_err());
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn a_misspelt_setting_is_refused_by_name() {
        let refusal = FileSettings::parse("grcp_listen = \"0.0.0.0:9093\"").unwrap_err();
        assert!(format!("{refusal:#}").contains("grcp_listen"));
        assert!(FileSettings::parse("node_id = \"one\"").is_err());
    }

    #[test]
    fn advertised_address_must_be_usable_by_clients() {
        for good in ["localhost:9092", "10.0.0.1:9092", "[::1]:9092"] {
            assert_eq!(super::listeners::advertised(good).unwrap(), good);
        }
        for bad in [
            "localhost",
            "PLAINTEXT://a:9092",
            "a:1,b:1",
            "0.0.0.0:9092",
            "[::]:9092",
        ] {
            assert!(super::listeners::advertised(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn data_directory_with_a_tilde_is_refused() {
        let file = FileSettings::parse("data_dir = '~/quipu'").unwrap();
        assert!(file.node.data_dir().is_err());
    }
}
