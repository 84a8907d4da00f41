//! The routes that manage topics.

use std::collections::HashMap;

use axum::response::Response;
use bytes::Bytes;
use quipu_client::{Change, NewTopic, Topic};
use quipu_model::{IgnoredSetting, units::parse_setting_value};
use quipu_notation::Owners;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{parse_body, plans, reply};
use crate::{
    error::{Error, Result},
    topic_path::TopicPath,
    views,
    visit::Visit,
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Create {
    name: String,
    partitions: Option<u32>,
    replication_factor: Option<u32>,
    #[serde(default)]
    config: HashMap<String, Value>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Alter {
    /// `null` returns a setting to its default.
    config: HashMap<String, Value>,
}

pub(super) async fn list(visit: Visit) -> Result<Response> {
    reply(views::topics(&visit, &visit.owners().await?).await?)
}

pub(super) async fn describe(
    visit: Visit,
    TopicPath(topic): TopicPath<String>,
) -> Result<Response> {
    let view = views::topic(&visit, &topic).await?;
    let mut object = topic_json(&visit, &view.topic, &visit.owners().await?).await;
    object["partition_states"] = json!(view.partitions);
    object["groups"] = json!(view.groups);
    object["missing_nodes"] = json!(view.report.statistics.missing_nodes);
    reply(object)
}

pub(super) async fn create(visit: Visit, body: Bytes) -> Result<Response> {
    visit.params.accept_only(&[])?;
    let request: Create = parse_body(&body)?;
    let topic = NewTopic {
        name: request.name,
        partitions: request.partitions,
        replication_factor: request.replication_factor,
        config: settings(request.config)?,
    };
    let created = visit.admin().create_topic(topic).await?;
    reply(topic_json(&visit, &created, &Owners::default()).await)
}

pub(super) async fn alter(
    visit: Visit,
    TopicPath(topic): TopicPath<String>,
    body: Bytes,
) -> Result<Response> {
    let mut config = parse_body::<Alter>(&body)?.config;
    let reset = config.extract_if(|_, value| value.is_null());
    let reset: Vec<_> = reset.map(|(name, _)| name).collect();
    let set = settings(config)?;
    let change = Change::alter_topic(&topic, set.clone(), reset.clone());
    if let Some(plan) = plans::dry_run(&visit, &change).await? {
        return Ok(plan);
    }
    let owners = visit.owners().await?;
    let altered = visit.admin().alter_topic_config(&topic, set, reset).await;
    let altered = altered.map_err(plans::with_advice)?;
    reply(topic_json(&visit, &altered, &owners).await)
}

pub(super) async fn delete(visit: Visit, TopicPath(topic): TopicPath<String>) -> Result<Response> {
    if let Some(plan) = plans::dry_run(&visit, &Change::delete_topic(&topic)).await? {
        return Ok(plan);
    }
    visit.admin().delete_topic(&topic).await?;
    reply(json!({}))
}

/// Converts settings to the texts that the broker takes.
fn settings(config: HashMap<String, Value>) -> Result<HashMap<String, String>> {
    let convert = |(name, value): (String, Value)| {
        let items = value
            .as_array()
            .map_or(std::slice::from_ref(&value), Vec::as_slice);
        let texts: Option<Vec<_>> = items.iter().map(scalar_text).collect();
        let texts = texts.ok_or_else(|| {
            Error::invalid(format_args!(
                "setting {name:?} is invalid: use a text, a number, a boolean or a list of them"
            ))
        })?;
        let text = parse_setting_value(&name, &texts.join(",")).map_err(Error::invalid)?;
        Ok((name, text))
    };
    config.into_iter().map(convert).collect()
}

fn scalar_text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        _ => None,
    }
}

async fn topic_json(visit: &Visit, topic: &Topic, owners: &Owners) -> Value {
    let warnings = visit.warnings(&topic.name).await;
    let object = json!({
        "name": topic.name,
        "partitions": topic.partitions,
        "replication_factor": topic.replication_factor,
        "config": topic.config,
        "ignored_config": IgnoredSetting::among(&topic.config),
        "warnings": warnings,
    });
    owners.add_to(&topic.name, object)
}
