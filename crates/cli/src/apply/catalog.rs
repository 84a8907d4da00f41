//! The topics that a cluster has, with their owners.

use std::collections::BTreeMap;

use anyhow::Result;
use quipu_broker::api::Role;
use quipu_client::{Client, Topic, TopicOwner};

#[derive(Debug)]
pub(super) struct Catalog {
    pub(super) topics: BTreeMap<String, Topic>,
    owners: BTreeMap<String, TopicOwner>,
    /// The number of nodes that accept partitions.
    pub(super) nodes: u32,
}

impl Catalog {
    pub(super) async fn read(client: &Client) -> Result<Self> {
        let admin = client.admin();
        // The owners come second, so that a topic that is new never looks like a plain log.
        let topics = admin.list_topics(false).await?.into_iter();
        let owners = client.operations().topic_owners().await?.into_iter();
        let cluster = admin.describe_cluster().await?;
        let draining = cluster.states.iter().filter(|it| it.draining).count();
        Ok(Self {
            topics: topics.map(|it| (it.name.clone(), it)).collect(),
            owners: owners.map(|it| (it.topic.clone(), it)).collect(),
            nodes: cluster.nodes.len().saturating_sub(draining) as u32,
        })
    }

    pub(super) fn has_role(&self, topic: &str, role: Role) -> bool {
        let owner = self.owners.get(topic);
        owner.map_or(Role::Log.as_str(), |it| it.role.as_str()) == role.as_str()
    }

    /// Returns the owner of a topic that belongs to another protocol or to the cluster. A role that
    /// this release does not know counts as such.
    pub(super) fn foreign_owner(&self, topic: &str) -> Option<&str> {
        let own = [Role::Log, Role::Unclaimed, Role::Queue, Role::DeadLetters];
        let is_own = own.into_iter().any(|role| self.has_role(topic, role));
        let owner = self.owners.get(topic).filter(|_| !is_own);
        owner.map(|it| it.description.as_str())
    }
}
