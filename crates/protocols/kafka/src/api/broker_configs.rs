//! The settings of brokers. Those of the cluster are Kafka's dynamic defaults for all brokers.

use std::{collections::HashMap, sync::Arc};

use quipu_broker::api::{
    AlterClusterConfigRequest, ClusterConfig, ClusterSetting, MAX_TRANSACTION_TIMEOUT,
};
use quipu_model::{NodeId, acl::Operation};

use super::{api_error, broker_id, check_cluster, invalid_request, metadata::endpoints};
use crate::{
    client::Client,
    error::ErrorCode,
    settings::{ApiError, ConfigSource, ConfigType, Setting, ignored_config_type},
};

/// Set beside a change to let it shorten the retention of topics. It is not stored.
const CONFIRM_DELETION: &str = "quipu.confirm.deletion";

/// Returns the settings of the cluster and the read-only ones of this node, sorted by name.
pub(super) fn broker_settings(client: &Arc<Client>, name: &str) -> Result<Vec<Setting>, ApiError> {
    if !name.is_empty() && name != client.session.node().get().to_string() {
        let line = format!(
            "this is broker {}: send the request to the broker that it names",
            client.session.node()
        );
        return Err((ErrorCode::InvalidRequest, line));
    }
    let setting = |name, value: &dyn ToString, kind| Setting {
        name,
        value: value.to_string(),
        kind,
        source: ConfigSource::StaticBroker,
        read_only: true,
    };
    let config = &client.config;
    let max_session = client.api.max_session().unwrap_or_default();
    let int = |name, value: &dyn ToString| setting(name, value, ConfigType::Int);
    let long = |name, value: &dyn ToString| setting(name, value, ConfigType::Long);
    let mut settings = vec![
        setting(
            "advertised.listeners",
            &advertised_listener(client),
            ConfigType::String,
        ),
        int("broker.id", &client.session.node()),
        long("connections.max.idle.ms", &config.idle_timeout.as_millis()),
        long("connections.max.reauth.ms", &max_session.as_millis()),
        int("max.connections", &config.max_connections),
        int("socket.request.max.bytes", &config.max_request_bytes),
        int(
            "transaction.max.timeout.ms",
            &MAX_TRANSACTION_TIMEOUT.as_millis(),
        ),
    ];
    let node = (!name.is_empty()).then(|| client.session.node());
    let nodes = client.session.cluster().describe().nodes;
    let own = nodes
        .iter()
        .find(|it| Some(it.address.id) == node && !it.rack.is_empty());
    settings.extend(own.map(|it| setting("broker.rack", &it.rack, ConfigType::String)));
    let mut of_cluster = client.session.operations().settings().map_err(api_error)?;
    of_cluster.retain(|it| it.node.is_none() || it.node == node);
    settings.extend(
        of_cluster
            .into_iter()
            .filter_map(|it| cluster_setting(client, it)),
    );
    // The setting of this broker hides the default for all brokers.
    settings.sort_by_key(|setting| (setting.name, setting.source != ConfigSource::Broker));
    settings.dedup_by_key(|setting| setting.name);
    Ok(settings)
}

fn advertised_listener(client: &Client) -> String {
    let here = broker_id(client.session.node());
    let protocol = match client.api.is_secure() {
        true => "SASL_SSL",
        false => "PLAINTEXT",
    };
    let protocol = client.api.listener().name().unwrap_or(protocol);
    endpoints(&client.session.cluster().describe())
        .into_iter()
        .filter(|endpoint| endpoint.id == here)
        .map(|endpoint| format!("{protocol}://{}:{}", &*endpoint.host, endpoint.port))
        .collect()
}

fn cluster_setting(client: &Client, setting: ClusterSetting) -> Option<Setting> {
    let topics = client.session.topics();
    let value = match setting.name {
        _ if !setting.value.is_empty() => setting.value,
        "auto.create.topics.enable" => client.config.auto_create_topics.to_string(),
        "default.replication.factor" => topics.default_replication_factor().to_string(),
        "num.partitions" => topics.default_partitions().to_string(),
        _ => return None,
    };
    Some(Setting {
        name: setting.name,
        value,
        kind: match setting.name {
            name if let Some(values) = ClusterConfig::stored_values(name) => {
                ignored_config_type(values)
            }
            "quipu.bucket.url" => ConfigType::String,
            "quipu.bucket.read.only" | "quipu.delivery.paused" => ConfigType::Boolean,
            name if name.ends_with(".enable") => ConfigType::Boolean,
            name if name.ends_with(".type") => ConfigType::String,
            name if name.ends_with(".ratio") => ConfigType::Double,
            "default.replication.factor"
            | "group.max.size"
            | "num.partitions"
            | "offsets.retention.minutes"
            | "producer.id.expiration.ms"
            | "message.max.bytes"
            | "log.segment.bytes"
            | "log.index.interval.bytes" => ConfigType::Int,
            _ => ConfigType::Long,
        },
        source: if setting.node.is_some() {
            ConfigSource::Broker
        } else if setting.is_set {
            ConfigSource::Cluster
        } else {
            ConfigSource::Default
        },
        read_only: false,
    })
}

/// Changes the settings of the cluster, or the throttles of one broker. `reset` is `None` to reset
/// all that `set` omits. Resetting an unknown setting has no effect.
pub(super) async fn alter_broker(
    client: &Client,
    broker: &str,
    mut set: HashMap<String, String>,
    reset: Option<Vec<String>>,
    validate_only: bool,
) -> Result<(), ApiError> {
    check_cluster(&client.session, Operation::AlterConfigs)?;
    let operations = client.session.operations();
    let confirm_deletion = set
        .remove(CONFIRM_DELETION)
        .is_some_and(|it| it.eq_ignore_ascii_case("true"));
    let node = (!broker.is_empty())
        .then(|| broker.parse().map(NodeId::new))
        .transpose();
    let node = node.map_err(|_| invalid_request("the name of a broker must be its id"))?;
    let (config, key) = (operations.config(), |name: &str| {
        ClusterConfig::key_of(node, name)
    });
    let set: HashMap<_, _> = set.into_iter().map(|it| (key(&it.0), it.1)).collect();
    let mut reset: Vec<_> = match reset {
        Some(names) => names.iter().map(|it| key(it)).collect(),
        None => {
            let all = config.list().into_iter();
            all.filter(|it| it.is_set && it.node == node)
                .map(|it| it.key())
                .collect()
        }
    };
    // Kafka's tools delete their throttles after each reassignment. During an upgrade, the
    // controller may not know their names.
    reset.retain(|key| match ClusterConfig::stored_values(key) {
        Some(_) => config.given().contains_key(key),
        None => ClusterConfig::knows(key),
    });
    if set.is_empty() && reset.is_empty() {
        return Ok(());
    }
    if node.is_some() && !set.keys().all(|it| ClusterConfig::knows(it)) {
        let line = "only the throttles of a single broker can be changed: use --entity-default for the cluster";
        return Err(invalid_request(line));
    }
    let alter = AlterClusterConfigRequest {
        set,
        reset,
        confirm_deletion,
        validate_only,
    };
    operations
        .alter_config(alter)
        .await
        .map(drop)
        .map_err(api_error)
}
