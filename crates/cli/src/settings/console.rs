//! The settings of the web console and the HTTP API.

use std::{convert::Infallible, fmt, path::PathBuf, str::FromStr, sync::Arc};

use anyhow::{Context, Result, bail};
use clap::{Args, ValueEnum};
use quipu_client::{ClientConfig, TlsConfig};
use quipu_console::{ConsoleConfig, Mode};
use quipu_decode::ProtobufMessage;
use quipu_options::files;
use quipu_resolver::{Registry, Schemas};
use serde::Deserialize;

#[derive(Clone, Debug, Default, PartialEq, Eq, Args, Deserialize)]
#[command(next_help_heading = "Console options")]
pub(crate) struct ConsoleSettings {
    /// The features of the web console and the HTTP API [default: status, for dev full]
    #[arg(long, env = "QUIPU_CONSOLE", value_name = "MODE")]
    console: Option<ConsoleMode>,
    /// Further host names under which the console is reached. IP addresses, localhost and the
    /// advertised name always work
    #[arg(long, env = "QUIPU_CONSOLE_HOST", value_name = "NAME,…")]
    console_host: Option<String>,
    /// The link from a record to its trace, such as http://jaeger:16686/trace/{id}
    #[arg(long, env = "QUIPU_TRACE_URL", value_name = "URL")]
    trace_url: Option<String>,
    /// Another schema registry than the cluster's, with which the console decodes records. The URL
    /// can contain a user, and in the variable or the file also a password
    #[arg(
        long,
        env = "QUIPU_REGISTRY",
        value_name = "URL",
        hide_env_values = true
    )]
    registry: Option<SecretUrl>,
    /// A Protobuf descriptor set with which the console decodes the values of --protobuf-topics
    #[arg(long, env = "QUIPU_PROTOBUF_SCHEMA", value_name = "FILE")]
    protobuf_schema: Option<PathBuf>,
    /// The message of each topic in --protobuf-schema, such as orders=shop.Order
    #[arg(long, env = "QUIPU_PROTOBUF_TOPICS", value_name = "TOPIC=MESSAGE,…")]
    protobuf_topics: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Deserialize)]
struct SecretUrl(String);

impl FromStr for SecretUrl {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Infallible> {
        Ok(Self(text.to_owned()))
    }
}

impl fmt::Debug for SecretUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretUrl")
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ConsoleMode {
    /// Serve only metrics and health checks
    Off,
    /// Show the cluster, but no records
    Status,
    /// Show records too
    Read,
    /// Allow changes too
    Full,
}

impl ConsoleSettings {
    pub(crate) fn with_mode(mode: ConsoleMode) -> Self {
        Self {
            console: Some(mode),
            ..Self::default()
        }
    }

    /// Fills in missing settings from `other`.
    pub(super) fn or(self, other: Self) -> Self {
        Self {
            console: self.console.or(other.console),
            console_host: self.console_host.or(other.console_host),
            trace_url: self.trace_url.or(other.trace_url),
            registry: self.registry.or(other.registry),
            protobuf_schema: self.protobuf_schema.or(other.protobuf_schema),
            protobuf_topics: self.protobuf_topics.or(other.protobuf_topics),
        }
    }

    /// Returns `None` if the console decodes only with the cluster's registry.
    pub(crate) fn registry(&self) -> Result<Option<Arc<Schemas>>> {
        let mut schemas = Schemas::default();
        if let Some(url) = &self.registry {
            schemas.registry = Some(Arc::new(Registry::new(&url.0)?));
        }
        let (path, topics) = match (&self.protobuf_schema, &self.protobuf_topics) {
            (Some(path), Some(topics)) => (path, topics),
            (None, None) => return Ok(self.registry.is_some().then(|| Arc::new(schemas))),
            _ => bail!("--protobuf-schema and --protobuf-topics need each other: set both"),
        };
        let descriptor_set = files::read_bytes(path)?;
        for pair in topics.split(',') {
            let Some((topic, name)) = pair.split_once('=') else {
                bail!("--protobuf-topics has {pair:?}: write TOPIC=MESSAGE");
            };
            let message = ProtobufMessage::find(&descriptor_set, Some(name.trim()))
                .with_context(|| format!("cannot use {}", path.display()))?;
            schemas.messages.insert(topic.trim().to_owned(), message);
        }
        Ok(Some(Arc::new(schemas)))
    }

    pub(crate) fn is_on(&self) -> bool {
        !matches!(self.console, Some(ConsoleMode::Off))
    }

    /// Returns `None` if the console is off. `ca` verifies the nodes of a secure cluster.
    pub(crate) fn config(
        &self,
        grpc: &str,
        ca: Option<PathBuf>,
        registry: Option<Arc<Schemas>>,
    ) -> Option<ConsoleConfig> {
        let mode = match self.console.unwrap_or(ConsoleMode::Status) {
            ConsoleMode::Off => return None,
            ConsoleMode::Status => Mode::Status,
            ConsoleMode::Read => Mode::Read,
            ConsoleMode::Full => Mode::Full,
        };
        let further = self.console_host.iter().flat_map(|names| names.split(','));
        let hosts = further.chain([grpc]).map(|name| name.trim().to_owned());
        Some(ConsoleConfig {
            mode,
            cluster: ClientConfig {
                // The node's own certificate would give every visitor all rights.
                tls: ca.map(|ca| TlsConfig {
                    ca: Some(ca),
                    identity: None,
                }),
                ..ClientConfig::new(grpc)
            },
            hosts: hosts.collect(),
            trace_url: self.trace_url.clone(),
            registry,
        })
    }
}
