//! DescribeConfigs, AlterConfigs, IncrementalAlterConfigs and ListConfigResources.

use std::{collections::HashMap, sync::Arc};

use quipu_broker::{api::Topic, mirror::HAS_QUEUES_SETTING};
use quipu_model::acl::Operation;

use super::{
    api_error,
    broker_configs::{alter_broker, broker_settings},
    check_cluster, error_fields,
    groups::authorized_group,
};
use crate::{
    client::Client,
    error::ErrorCode,
    settings::{ApiError, ConfigSource, ConfigType, Setting, group_settings, topic_settings},
    wire::{
        Text,
        messages::{
            alter_configs_request::AlterConfigsRequest,
            alter_configs_response::{AlterConfigsResourceResponse, AlterConfigsResponse},
            describe_configs_request::{DescribeConfigsRequest, DescribeConfigsResource},
            describe_configs_response::{
                DescribeConfigsResourceResult, DescribeConfigsResponse, DescribeConfigsResult,
                DescribeConfigsSynonym,
            },
            incremental_alter_configs_request::{AlterableConfig, IncrementalAlterConfigsRequest},
            incremental_alter_configs_response::{
                AlterConfigsResourceResponse as IncrementalResult, IncrementalAlterConfigsResponse,
            },
            list_config_resources_request::ListConfigResourcesRequest,
            list_config_resources_response::{ConfigResource, ListConfigResourcesResponse},
        },
    },
};

const TOPIC: i8 = 2;
const BROKER: i8 = 4;
const BROKER_LOGGER: i8 = 8;
const CLIENT_METRICS: i8 = 16;
const GROUP: i8 = 32;

/// Lists the resources that have settings. Version 0 lists only subscriptions for client metrics.
pub(crate) async fn list_config_resources(
    client: &Arc<Client>,
    request: ListConfigResourcesRequest,
    version: i16,
) -> ListConfigResourcesResponse {
    let mut types = match version {
        0 => vec![CLIENT_METRICS],
        _ if request.resource_types.is_empty() => vec![TOPIC, BROKER, GROUP],
        _ => request.resource_types,
    };
    types.sort_unstable();
    types.dedup();
    let list = || {
        check_cluster(&client.session, Operation::DescribeConfigs)?;
        let mut resources = Vec::new();
        for resource_type in types {
            let names = resource_names(client, resource_type)?.into_iter();
            resources.extend(names.map(|name| ConfigResource {
                resource_name: name.into(),
                resource_type,
            }));
        }
        Ok::<_, ApiError>(resources)
    };
    let listed = list();
    ListConfigResourcesResponse {
        error_code: error_fields(&listed).0,
        config_resources: listed.unwrap_or_default(),
        ..ListConfigResourcesResponse::default()
    }
}

fn resource_names(client: &Client, resource_type: i8) -> Result<Vec<String>, ApiError> {
    let session = &client.session;
    Ok(match resource_type {
        TOPIC => session
            .topics()
            .list()
            .map_err(api_error)?
            .iter()
            .map(|it| it.name.to_string())
            .collect(),
        BROKER => session
            .cluster()
            .describe()
            .nodes
            .iter()
            .map(|it| it.address.id.to_string())
            .collect(),
        GROUP => session.operations().configured_groups(),
        BROKER_LOGGER | CLIENT_METRICS => Vec::new(),
        _ => return Err((ErrorCode::UnsupportedVersion, String::new())),
    })
}

pub(crate) async fn describe_configs(
    client: &Arc<Client>,
    request: DescribeConfigsRequest,
    _version: i16,
) -> DescribeConfigsResponse {
    let results = request.resources.into_iter();
    let results = results.map(|resource| describe(client, resource, request.include_synonyms));
    DescribeConfigsResponse {
        results: results.collect(),
        ..DescribeConfigsResponse::default()
    }
}

fn describe(
    client: &Arc<Client>,
    resource: DescribeConfigsResource,
    synonyms: bool,
) -> DescribeConfigsResult {
    let settings = settings(client, resource.resource_type, &resource.resource_name);
    let (error, message, settings) = match settings {
        Ok(settings) => (ErrorCode::None, None, settings),
        Err((error, message)) => (error, Some(Text::from(message)), Vec::new()),
    };
    let wanted = |setting: &Setting| match &resource.configuration_keys {
        Some(keys) => keys.iter().any(|key| **key == *setting.name),
        None => true,
    };
    let configs = settings
        .into_iter()
        .filter(wanted)
        .chain(has_queues(client, &resource));
    DescribeConfigsResult {
        error_code: error.code(),
        error_message: message,
        resource_type: resource.resource_type,
        configs: configs.map(|setting| result(setting, synonyms)).collect(),
        resource_name: resource.resource_name,
    }
}

/// Only a mirror asks for this. Tools that copy all settings of a topic must not see it.
fn has_queues(client: &Client, resource: &DescribeConfigsResource) -> Option<Setting> {
    let keys = resource.configuration_keys.as_ref()?;
    if resource.resource_type != TOPIC || !keys.iter().any(|key| **key == *HAS_QUEUES_SETTING) {
        return None;
    }
    let topic = topic(client, Operation::DescribeConfigs, &resource.resource_name).ok()?;
    Some(Setting {
        name: HAS_QUEUES_SETTING,
        value: client
            .session
            .topics()
            .queues_for_mirrors(&topic)
            .to_owned(),
        source: ConfigSource::Default,
        read_only: true,
        kind: ConfigType::String,
    })
}

fn result(setting: Setting, synonyms: bool) -> DescribeConfigsResourceResult {
    let synonym = DescribeConfigsSynonym {
        name: setting.name.into(),
        value: Some((&*setting.value).into()),
        source: setting.source as i8,
    };
    DescribeConfigsResourceResult {
        name: setting.name.into(),
        value: Some(setting.value.into()),
        read_only: setting.read_only,
        config_source: setting.source as i8,
        is_sensitive: false,
        synonyms: if synonyms { vec![synonym] } else { Vec::new() },
        config_type: setting.kind as i8,
        documentation: None,
    }
}

/// Returns the settings of a resource. A group need not exist.
fn settings(client: &Arc<Client>, resource_type: i8, name: &str) -> Result<Vec<Setting>, ApiError> {
    let operation = Operation::DescribeConfigs;
    match resource_type {
        TOPIC => {
            let mut settings = topic_settings(&*topic(client, operation, name)?);
            let cluster = client.session.operations().config();
            for setting in settings
                .iter_mut()
                .filter(|it| it.source == ConfigSource::Default)
            {
                if let Some(value) = cluster.stored_default_of(setting.name) {
                    (setting.value, setting.source) = (value.clone(), ConfigSource::Cluster);
                } else if cluster.sets_default_of(setting.name) {
                    setting.source = ConfigSource::Cluster;
                }
            }
            Ok(settings)
        }
        GROUP => {
            let group = authorized_group(client, operation, name)?;
            client
                .session
                .share_groups()
                .group_settings(&group)
                .map(group_settings)
                .map_err(api_error)
        }
        BROKER => {
            check_cluster(&client.session, operation).and_then(|()| broker_settings(client, name))
        }
        _ => refuse(client, operation, resource_type, name),
    }
}

fn topic(client: &Client, operation: Operation, name: &str) -> Result<Arc<Topic>, ApiError> {
    client
        .session
        .topics()
        .topic_for(operation, name)
        .map_err(api_error)
}

/// Refuses an operation that a resource does not support. A missing right takes precedence.
fn refuse<T>(
    client: &Client,
    operation: Operation,
    resource_type: i8,
    name: &str,
) -> Result<T, ApiError> {
    match resource_type {
        GROUP => authorized_group(client, operation, name).map(drop)?,
        _ => check_cluster(&client.session, operation)?,
    }
    Err(unsupported_resource())
}

fn unsupported_resource() -> ApiError {
    let line = "only topics, groups and brokers have settings, and those of groups change only incrementally";
    (ErrorCode::InvalidRequest, line.to_owned())
}

pub(crate) async fn alter_configs(
    client: &Arc<Client>,
    request: AlterConfigsRequest,
    _version: i16,
) -> AlterConfigsResponse {
    let mut responses = Vec::with_capacity(request.resources.len());
    for resource in request.resources {
        let given = resource.configs.into_iter();
        let given =
            given.filter_map(|config| Some((config.name.to_string(), config.value?.to_string())));
        let given = given.collect();
        let replaced = match resource.resource_type {
            TOPIC => {
                replace(
                    client,
                    &resource.resource_name,
                    given,
                    request.validate_only,
                )
                .await
            }
            BROKER => {
                alter_broker(
                    client,
                    &resource.resource_name,
                    given,
                    None,
                    request.validate_only,
                )
                .await
            }
            other => refuse(
                client,
                Operation::AlterConfigs,
                other,
                &resource.resource_name,
            ),
        };
        let (error_code, error_message) = error_fields(&replaced);
        responses.push(AlterConfigsResourceResponse {
            error_code,
            error_message,
            resource_type: resource.resource_type,
            resource_name: resource.resource_name,
        });
    }
    AlterConfigsResponse {
        responses,
        ..AlterConfigsResponse::default()
    }
}

/// Replaces all settings of a topic.
async fn replace(
    client: &Arc<Client>,
    name: &str,
    set: HashMap<String, String>,
    validate_only: bool,
) -> Result<(), ApiError> {
    let topic = topic(client, Operation::AlterConfigs, name)?;
    // A tool that replaces all settings does not know those of the topic's owner.
    let role = client.session.topics().owner_of(&topic).role;
    let reset = topic
        .settings
        .keys()
        .filter(|name| !set.contains_key(*name) && !role.manages(name));
    let reset: Vec<String> = reset.cloned().collect();
    change(client, &topic, set, reset, validate_only).await
}

async fn change(
    client: &Arc<Client>,
    topic: &Topic,
    set: HashMap<String, String>,
    reset: Vec<String>,
    validate_only: bool,
) -> Result<(), ApiError> {
    let name = topic.name.as_str();
    if validate_only {
        let checked = client.session.topics().check_settings(name, set, reset);
        return checked.map_err(api_error);
    }
    if set.is_empty() && reset.is_empty() {
        return Ok(());
    }
    let altered = client.session.topics().alter_topic(name, set, reset).await;
    altered.map(drop).map_err(api_error)
}

pub(crate) async fn incremental_alter_configs(
    client: &Arc<Client>,
    request: IncrementalAlterConfigsRequest,
    _version: i16,
) -> IncrementalAlterConfigsResponse {
    let mut responses = Vec::with_capacity(request.resources.len());
    for resource in request.resources {
        let altered = match resource.resource_type {
            TOPIC => {
                let name = &resource.resource_name;
                alter(client, name, resource.configs, request.validate_only).await
            }
            GROUP => {
                let name = &resource.resource_name;
                alter_group(client, name, resource.configs, request.validate_only).await
            }
            BROKER => {
                let name = &resource.resource_name;
                alter_cluster(client, name, resource.configs, request.validate_only).await
            }
            other => refuse(
                client,
                Operation::AlterConfigs,
                other,
                &resource.resource_name,
            ),
        };
        let (error_code, error_message) = error_fields(&altered);
        responses.push(IncrementalResult {
            error_code,
            error_message,
            resource_type: resource.resource_type,
            resource_name: resource.resource_name,
        });
    }
    IncrementalAlterConfigsResponse {
        responses,
        ..IncrementalAlterConfigsResponse::default()
    }
}

const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

async fn alter(
    client: &Arc<Client>,
    name: &str,
    changes: Vec<AlterableConfig>,
    validate_only: bool,
) -> Result<(), ApiError> {
    let topic = topic(client, Operation::AlterConfigs, name)?;
    let (set, reset) = parse_changes(&topic_settings(&topic), changes)?;
    change(client, &topic, set, reset, validate_only).await
}

async fn alter_group(
    client: &Client,
    name: &str,
    changes: Vec<AlterableConfig>,
    validate_only: bool,
) -> Result<(), ApiError> {
    let group = authorized_group(client, Operation::AlterConfigs, name)?;
    // Only changes of lists need the current settings, and groups have no lists.
    let (set, reset) = parse_changes(&[], changes)?;
    let altered = client
        .session
        .share_groups()
        .alter_group(&group, set, reset, validate_only);
    altered.await.map_err(api_error)
}

async fn alter_cluster(
    client: &Client,
    broker: &str,
    changes: Vec<AlterableConfig>,
    validate_only: bool,
) -> Result<(), ApiError> {
    check_cluster(&client.session, Operation::AlterConfigs)?;
    let (set, reset) = parse_changes(&[], changes)?;
    alter_broker(client, broker, set, Some(reset), validate_only).await
}

/// Returns the settings to change with their new values, and the settings to reset.
fn parse_changes(
    settings: &[Setting],
    changes: Vec<AlterableConfig>,
) -> Result<(HashMap<String, String>, Vec<String>), ApiError> {
    let (mut set, mut reset) = (HashMap::new(), Vec::new());
    for change in changes {
        let name = change.name.to_string();
        let value = || change.value.as_deref().unwrap_or_default().to_owned();
        match change.config_operation {
            SET => {
                set.insert(name, value());
            }
            DELETE => reset.push(name),
            operation @ (APPEND | SUBTRACT) => {
                let value = edit_list(settings, &name, &value(), operation)?;
                set.insert(name, value);
            }
            _ => {
                let line = format!("{name}: unknown operation");
                return Err((ErrorCode::InvalidRequest, line));
            }
        }
    }
    Ok((set, reset))
}

/// Adds entries to a list or removes them.
fn edit_list(
    settings: &[Setting],
    name: &str,
    entries: &str,
    operation: i8,
) -> Result<String, ApiError> {
    let list = settings
        .iter()
        .find(|setting| setting.name == name && setting.kind == ConfigType::List);
    let list = list.ok_or_else(|| {
        let line = "only a list supports append and subtract".to_owned();
        (ErrorCode::InvalidConfig, line)
    })?;
    let named: Vec<&str> = entries.split(',').map(str::trim).collect();
    let mut left: Vec<&str> = list
        .value
        .split(',')
        .filter(|entry| !named.contains(entry))
        .collect();
    if operation == APPEND {
        left.extend(named);
    }
    Ok(left.join(","))
}
