//! `quipu dev` and `quipu server`: run a node.

mod ephemeral;
mod optional_fronts;
mod secure_dev;
mod unused_memory;

use std::{
    future::pending,
    io::{Write, stdout},
    net::SocketAddr,
    path::PathBuf,
};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;

use quipu_broker::api::Port;
use quipu_broker::{Addresses, Broker, BrokerConfig, Enforcement, ListenerConfig, TlsMode};
use quipu_kafka::KafkaConfig;
use quipu_model::NodeId;

use rustix::{fs::Mode, process::umask};
use tokio::signal::unix::{SignalKind, signal};

use self::{ephemeral::Ephemeral, optional_fronts::OptionalFronts, secure_dev::SecureDev};
use crate::{
    open_files::limit_connections,
    remote::{bucket_url, read_key},
    settings::{ConsoleMode, ConsoleSettings, FileSettings, Listeners, NodeSettings},
    signals::Signals,
};

const KAFKA_PORT: u16 = 9092;
const GRPC_PORT: u16 = 9093;
const HTTP_PORT: u16 = 9094;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  quipu dev
  quipu dev --secure
  quipu dev --ephemeral
  quipu dev --bucket ./quipu-bucket
  quipu dev --data-dir /tmp/scratch --kafka-listen 127.0.0.1:19092")]
pub(crate) struct DevArgs {
    /// Turn on TLS, authentication and ACLs. The certificates and the password of the user admin
    /// are created in DATA_DIR/certs
    #[arg(long)]
    secure: bool,
    /// Run for a test: listen on free ports, print them as one line of JSON, and keep the data in a
    /// temporary directory that is removed at the end. With --data-dir, it is created in there
    #[arg(long)]
    ephemeral: bool,
    #[command(flatten)]
    settings: NodeSettings,
}

impl DevArgs {
    pub(crate) fn is_secure(&self) -> bool {
        self.secure || self.settings.security.has_certificates()
    }
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  quipu server --node-id 1 --data-dir /var/lib/quipu --certs-dir /etc/quipu/certs
  quipu server --config /etc/quipu/quipu.toml
  quipu server --node-id 1 --data-dir n1 --certs-dir certs --voters 1@host1:9093,2@host2:9093,3@host3:9093
  quipu server --node-id 4 --data-dir n4 --certs-dir certs --join host1:9093")]
pub(crate) struct ServerArgs {
    /// The id of this node, from 1. It must differ from the ids of all other nodes, including
    /// removed ones
    #[arg(long, env = "QUIPU_NODE_ID", value_name = "N")]
    node_id: Option<u64>,
    /// A TOML file with settings. It uses the names of these options with underscores: data_dir =
    /// "/var/lib/quipu". Options and environment variables override it
    #[arg(long, env = "QUIPU_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    settings: NodeSettings,
}

/// Runs a development node until it is stopped by a signal or a failure.
pub(crate) async fn dev(mut args: DevArgs) -> Result<()> {
    let defaults = NodeSettings {
        data_dir: Some(vec!["./quipu-data".into()]),
        kafka_listen: Some(SocketAddr::from(([127, 0, 0, 1], KAFKA_PORT)).into()),
        grpc_listen: Some(SocketAddr::from(([127, 0, 0, 1], GRPC_PORT)).into()),
        http_listen: Some(SocketAddr::from(([127, 0, 0, 1], HTTP_PORT))),

        console: ConsoleSettings::with_mode(ConsoleMode::Full),
        ..NodeSettings::default()
    };

    let scheme = if args.is_secure() { "https" } else { "http" };
    let ephemeral = args
        .ephemeral
        .then(|| Ephemeral::prepare(&mut args.settings))
        .transpose()?;
    let mut settings = args.settings.or(defaults);
    let defaulted = OptionalFronts::add_defaults(&mut settings);
    let secure = args
        .secure
        .then(|| SecureDev::prepare(&mut settings))
        .transpose()?;
    if let Some(dir) = settings.bucket.as_ref().filter(|it| !it.contains(':')) {
        std::fs::create_dir_all(dir).with_context(|| format!("cannot create the bucket {dir}"))?;
    }
    let listeners = settings.client_listeners()?;
    let mut config = broker_config(NodeId::new(1), &settings, &listeners)?;
    if ephemeral.is_some() {
        Ephemeral::shrink(&mut config);
    }
    let data_dirs = [&config.data_dir]
        .into_iter()
        .chain(&config.further_data_dirs);
    let data_dirs: Vec<_> = data_dirs.map(|it| it.display().to_string()).collect();
    let kafka = bind_kafka_listeners(&settings, listeners.kafka, &mut config)?;
    let optional = OptionalFronts::bind(&settings, &config, defaulted)?;
    let (kafka_address, optional_lines) =
        (kafka[0].0.address(), optional.describe(scheme == "https"));
    let mut fields = optional.fields();
    let announce = async |broker: &Broker| {
        let Addresses { grpc, http } = broker.addresses();
        let text = if let Some(ephemeral) = &ephemeral {
            let addresses = [("grpc", grpc), ("http", http), ("kafka", kafka_address)];
            fields.extend(addresses.map(|(name, it)| (name.to_owned(), it.to_string())));
            fields.extend(secure.iter().flat_map(|it| it.fields(&settings)));
            ephemeral.describe(fields)
        } else {
            let mut text =
                describe_node(broker, kafka_address, &optional_lines, scheme, &data_dirs);
            if let Some(secure) = &secure {
                text += &format!("\n{}", secure.kafka_settings(grpc).await);
            }
            text + &first_commands(grpc, secure.as_ref())
        };
        // The node continues to run if standard output is closed.
        let _ = stdout().write_all(text.as_bytes());
    };
    serve(config, (kafka, optional), &settings.console, announce).await
}

/// Runs a node of a cluster until it is stopped by a signal or a failure.
pub(crate) async fn server(args: ServerArgs) -> Result<()> {
    let file = match &args.config {
        Some(path) => FileSettings::read(path)?,
        None => FileSettings::default(),
    };
    let node_id = args.node_id.or(file.node_id);
    let node_id = node_id.context("the node id is missing: use --node-id N")?;
    ensure!(node_id > 0, "--node-id is 0: ids start at 1");
    let defaults = NodeSettings {
        kafka_listen: Some(SocketAddr::from(([0, 0, 0, 0], KAFKA_PORT)).into()),
        grpc_listen: Some(SocketAddr::from(([0, 0, 0, 0], GRPC_PORT)).into()),
        http_listen: Some(SocketAddr::from(([0, 0, 0, 0], HTTP_PORT))),
        ..NodeSettings::default()
    };
    let settings = args.settings.or(file.node).or(defaults);
    let listeners = settings.client_listeners()?;
    let mut config = broker_config(NodeId::new(node_id), &settings, &listeners)?;
    let kafka = bind_kafka_listeners(&settings, listeners.kafka, &mut config)?;
    let optional = OptionalFronts::bind(&settings, &config, [false; 4])?;
    serve(config, (kafka, optional), &settings.console, async |_| ()).await
}

/// Binds the Kafka listeners. This happens before the node starts, because the node registers the
/// addresses with the cluster.
fn bind_kafka_listeners(
    settings: &NodeSettings,
    mut wanted: Vec<ListenerConfig>,
    config: &mut BrokerConfig,
) -> Result<Vec<(Port, KafkaConfig)>> {
    let mut listeners = Vec::new();
    for ListenerConfig { address, .. } in &mut wanted {
        let listener = Port::bind(*address).with_context(|| {
            format!("cannot listen for Kafka clients on {address}: choose another address with --kafka-listen")
        })?;
        *address = listener.address();
        listeners.push((listener, settings.kafka(config.max_connections)));
    }
    config.advertised_kafka = wanted.first().map(ListenerConfig::advertised);
    wanted.retain(|it| !it.name.is_empty());
    config.kafka_listeners = wanted;
    Ok(listeners)
}

fn broker_config(
    node_id: NodeId,
    settings: &NodeSettings,
    listeners: &Listeners,
) -> Result<BrokerConfig> {
    let memory = settings.memory_bytes()?;
    let catch_up_rate = settings.catch_up_bytes()?;
    let compaction_rate = settings.compaction_bytes()?;
    let membership = settings.membership(node_id)?;
    let missing = |flag: &str| format!("{flag} is missing");
    let mut config = BrokerConfig::new(
        node_id,
        settings.data_dir()?,
        listeners.grpc[0].address,
        settings
            .http_listen
            .with_context(|| missing("--http-listen"))?,
    );
    config.further_data_dirs = settings.further_data_dirs()?;
    config.wal_dir = settings.wal_dir()?;
    config.security = settings.security_config()?;
    warn_if_open(&config, settings);
    config.membership = membership;
    // A template can give the initial voters an empty value.
    if settings.join.as_deref() != Some("") {
        config.further_seeds = settings.seeds()?;
    }
    config.events = crate::logging::EVENTS.clone();
    config.commit = Some(crate::COMMIT).filter(|it| !it.is_empty());
    config.rack = settings.rack.clone().unwrap_or_default();
    config
        .advertised_grpc
        .clone_from(&listeners.grpc[0].advertised);
    config.further_grpc_listeners = listeners.grpc[1..].to_vec();
    config.rejoin = settings.rejoin == Some(true);
    config.first_bucket = settings
        .bucket
        .as_deref()
        .filter(|it| !it.is_empty())
        .map(bucket_url)
        .transpose()?;
    config.bucket_key = settings
        .bucket_key_file
        .as_deref()
        .map(read_key)
        .transpose()?;
    config.default_partitions = settings.default_partitions.unwrap_or(1);
    ensure!(
        (1..=10_000).contains(&config.default_partitions),
        "--default-partitions is {}: use 1 to 10000",
        config.default_partitions
    );
    let ports = listeners.kafka.len()
        + listeners.grpc.len()
        + settings.sqs_listen.iter().len()
        + settings.amqp_listen.iter().len()
        + settings.redis_listen.iter().len()
        + settings.schema_listen.iter().len();
    let (setting, default) = (settings.max_connections, config.max_connections);
    config.max_connections = limit_connections(setting, default, ports as u64);
    if let Some(memory) = memory.or_else(crate::memory_limit::default_memory_bytes) {
        config.memory_bytes = memory;
    }
    config.store.compaction_memory_bytes = config.memory_bytes / 8;
    if let Some(bytes) = crate::memory_limit::usable_bytes() {
        config.store.fit_to_memory(bytes);
    }
    if let Some(rate) = catch_up_rate {
        config.catch_up_rate = rate;
    }
    if let Some(time) = settings.erasure_time()? {
        config.store.erase_within = time;
    }
    if let Some(rate) = compaction_rate {
        config.store.compaction_bytes_per_second = rate as u64;
    }
    // This is no setting, because such a node does not warn before its disk is full.
    if std::env::var_os("QUIPU_TEST_NODE").is_some_and(|it| it == "1") {
        tracing::info!("QUIPU_TEST_NODE is set: this node does not report the use of its disks");
        config.fit_to_tests();
    }
    Ok(config)
}

fn warn_if_open(config: &BrokerConfig, settings: &NodeSettings) {
    let Some(security) = &config.security else {
        if settings.security.is_insecure() {
            tracing::warn!(
                "--insecure is set: any host that reaches this node can read, change and delete all data"
            );
        }
        return;
    };
    if matches!(security.tls.mode, TlsMode::Optional) {
        tracing::warn!(
            "--tls is optional, so the ports also serve plaintext: remove the setting after the migration"
        );
    }
    if security.enforcement == Enforcement::Log {
        tracing::warn!(
            "--authorize is log, so clients need no credentials or ACLs: remove the setting after the migration"
        );
    }
}

async fn serve(
    mut config: BrokerConfig,
    (kafka, optional): (Vec<(Port, KafkaConfig)>, OptionalFronts),
    console: &ConsoleSettings,
    ready: impl AsyncFnOnce(&Broker),
) -> Result<()> {
    let mut signals = Signals::new()?;
    // SIGHUP keeps its default effect on a node without certificates.
    let mut hangups = None;
    if config.security.is_some() {
        hangups = Some(signal(SignalKind::hangup())?);
    }
    // The files contain records and secrets, so other users of the machine must not read them.
    umask(Mode::RWXG | Mode::RWXO);
    let registry = console.registry()?;
    config.has_console = console.is_on();
    let ca = config.security.as_ref().map(|it| it.tls.ca.clone());
    let named = config.kafka_listeners.clone();
    let mut broker = tokio::select! {
        broker = Broker::start(config, quipu_grpc::serve) => broker?,
        _ = signals.next() => return Ok(()),
    };
    if let Some(console) = console.config(broker.advertised_grpc(), ca, registry) {
        broker.attach_console(quipu_console::router(console, crate::RELEASE));
    }
    broker.set_mirror_sources(std::sync::Arc::new(quipu_kafka::KafkaSources));
    for (index, (port, config)) in kafka.into_iter().enumerate() {
        broker.attach(|api| match named.get(index) {
            Some(named) => quipu_kafka::serve(port, api.for_listener(named, index == 0), config),
            None => quipu_kafka::serve(port, api, config),
        });
    }
    optional.attach(&mut broker);
    let running = async {
        ready(&broker).await;
        while let Some(hangups) = &mut hangups
            && hangups.recv().await.is_some()
        {
            broker.reload_certificates();
        }
        pending().await
    };
    tokio::select! {
        () = running => {}
        never = unused_memory::release_periodically() => match never {},
        _ = signals.next() => {}
        failure = broker.failed() => return Err(anyhow!("{failure}")),
    }
    tokio::select! {
        stopped = broker.shutdown() => Ok(stopped?),
        _ = signals.next() => Err(anyhow!("a second signal stopped the node before it had shut down; acknowledged records are safe, except jobs that Redis clients were popping")),
    }
}

fn describe_node(
    broker: &Broker,
    kafka: SocketAddr,
    optional: &str,
    scheme: &str,
    data_dirs: &[String],
) -> String {
    let addresses = broker.addresses();

    format!(
        "quipu {} is ready; data in {}\n  console  {scheme}://{http}\n  Kafka    {kafka}\n  gRPC     {}\n{optional}  metrics  {scheme}://{http}/metrics\n",
        env!("CARGO_PKG_VERSION"),
        data_dirs.join(", "),
        addresses.grpc,
        http = addresses.http,
    )
}

fn first_commands(grpc: SocketAddr, secure: Option<&SecureDev>) -> String {
    let broker_flag = match grpc.port() {
        GRPC_PORT => String::new(),
        port if grpc.ip().is_unspecified() => format!(" --broker localhost:{port}"),
        _ => format!(" --broker {grpc}"),
    };
    let export = secure.map_or_else(String::new, |secure| format!("  {}\n", secure.export()));
    format!(
        "\nTry, in another terminal:\n{export}  quipu topic create hello --partitions 3{broker_flag}\n  echo 'first knot' | quipu produce hello{broker_flag}\n  quipu consume hello{broker_flag}\n"
    )
}
