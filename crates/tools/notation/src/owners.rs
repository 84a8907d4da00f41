//! The owners of topics, as the console, the API and the command line show them.

use std::collections::HashMap;

use quipu_client::{Client, Error, TopicOwner};
use quipu_model::TopicName;
use serde_json::{Value, json};

/// The owners of all topics that a client may describe. By default, every topic is a plain log.
#[derive(Debug, Default)]
pub struct Owners {
    by_topic: HashMap<String, TopicOwner>,
    /// The names of AMQP queues, by their derived groups.
    by_group: HashMap<String, String>,
}

impl Owners {
    /// Asks a broker.
    ///
    /// # Errors
    /// Returns an error if no broker responds.
    pub async fn read(client: &Client) -> Result<Self, Error> {
        let listed = client.operations().topic_owners().await?.into_iter();
        Ok(Self {
            by_topic: listed.map(|it| (it.topic.clone(), it)).collect(),
            by_group: HashMap::new(),
        })
    }

    /// Like [`Owners::read`], with the AMQP queues that own only a group.
    ///
    /// # Errors
    /// Returns an error if no broker responds.
    pub async fn read_with_groups(client: &Client) -> Result<Self, Error> {
        let mut owners = Self::read(client).await?;
        owners.by_group = client.operations().group_owners().await?;
        Ok(owners)
    }

    /// Returns the name of the AMQP queue from which that of a group is derived.
    pub fn of_group(&self, group: &str) -> Option<&str> {
        self.by_group.get(group).map(String::as_str)
    }

    /// Returns the owner of a topic. An unclaimed topic has none.
    pub fn get(&self, topic: &str) -> Option<&TopicOwner> {
        self.by_topic.get(topic).filter(|it| it.role != "unclaimed")
    }

    /// Returns the description of the owner, unless that is a native queue with the topic's name.
    pub fn label(&self, topic: &str) -> Option<&str> {
        let owner = self.get(topic)?;
        (owner.role != "queue" || owner.name != topic).then_some(owner.description.as_str())
    }

    /// Returns the name that the user gave the owner.
    pub fn name(&self, topic: &str) -> Option<&str> {
        let name = self.get(topic).map(|it| it.name.as_str());
        name.filter(|name| !name.is_empty())
    }

    /// Returns `None` for an internal topic, which has no role.
    pub fn role(&self, topic: &str) -> Option<&str> {
        let is_internal = TopicName::new(topic).is_ok_and(|it| it.is_internal());
        let role = self
            .by_topic
            .get(topic)
            .map_or("log", |it| it.role.as_str());
        (!is_internal).then_some(role)
    }

    /// Adds the fields `role` and `owner` to the JSON object of a topic or a queue.
    pub fn add_to(&self, topic: &str, mut object: Value) -> Value {
        object["role"] = json!(self.role(topic));
        object["owner"] = json!(self.name(topic));
        object
    }
}
