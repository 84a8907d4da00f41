//! The routes that manage topics.

use std::collections::HashMap;

use axum::{extract::Path, response::Response};
use bytes::Bytes;
use quipu_client::{NewTopic, Topic};
use quipu_model::units::parse_setting_value;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{parse_body, reply};
use crate::{
    error::{Error, Result},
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
    config: HashMap<String, String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Alter {
    /// `null` returns a setting to its default.
    config: HashMap<String, Option<String>>,
}

pub(super) async fn list(visit: Visit) -> Result<Response> {
    reply(views::topics(&visit).await?)
}

pub(super) async fn describe(visit: Visit, Path(topic): Path<String>) -> Result<Response> {
    let view = views::topic(&visit, &topic).await?;
    let mut object = topic_json(&view.topic);
    object["partition_states"] = json!(view.partitions);
    object["groups"] = json!(views::group_rows(&view.statistics));
    object["missing_nodes"] = json!(view.statistics.missing_nodes);
    reply(object)
}

pub(super) async fn create(visit: Visit, body: Bytes) -> Result<Response> {
    visit.params.accept_only(&[])?;
    let mut request: Create = parse_body(&body)?;
    apply_units(&mut request.config)?;
    let topic = NewTopic {
        name: request.name,
        partitions: request.partitions,
        replication_factor: request.replication_factor,
        config: request.config,
    };
    reply(topic_json(&visit.admin().create_topic(topic).await?))
}

pub(super) async fn alter(
    visit: Visit,
    Path(topic): Path<String>,
    body: Bytes,
) -> Result<Response> {
    visit.params.accept_only(&[])?;
    let (mut set, mut reset) = (HashMap::new(), Vec::new());
    for (name, value) in parse_body::<Alter>(&body)?.config {
        match value {
            Some(value) => drop(set.insert(name, value)),
            None => reset.push(name),
        }
    }
    apply_units(&mut set)?;
    let altered = visit.admin().alter_topic_config(&topic, set, reset).await?;
    reply(topic_json(&altered))
}

pub(super) async fn delete(visit: Visit, Path(topic): Path<String>) -> Result<Response> {
    visit.params.accept_only(&[])?;
    visit.admin().delete_topic(&topic).await?;
    reply(json!({}))
}

fn apply_units(settings: &mut HashMap<String, String>) -> Result<()> {
    for (name, value) in settings {
        *value = parse_setting_value(name, value).map_err(Error::invalid)?;
    }
    Ok(())
}

fn topic_json(topic: &Topic) -> Value {
    json!({
        "name": topic.name,
        "partitions": topic.partitions,
        "replication_factor": topic.replication_factor,
        "config": topic.config,
    })
}
