//! Finds what the queues of older releases lack. The broker's migrations store it.

use std::{collections::HashMap, sync::Arc};

use quipu_metadata::{AMQP_BYTES_LABEL, AMQP_NAME_LABEL, BrokerError, MetadataImage, Ownership};
use quipu_model::{Offset, PartitionId, TopicName};
use quipu_proto::peer::v1::{AlterGroup, TopologyVersion};

use crate::{
    error::ExchangeError,
    exchanges::Exchanges,
    options::{Kind, Overflow},
    queue::Queue,
    replicated::byte_limit,
    signature::new_key,
};

impl Exchanges {
    /// Returns the version of the topology that this node has.
    pub fn topology_version(&self) -> TopologyVersion {
        self.topology.read().version
    }

    /// Returns the owners of topics, as the entries name them.
    ///
    /// # Errors
    /// Returns an error if the topology is unavailable.
    pub async fn owners(&self) -> Result<HashMap<TopicName, Ownership>, BrokerError> {
        self.topology.refresh().await?;
        let topology = self.topology.read();
        let owners = topology.by_group.values().filter(|it| it.owns_topic());
        Ok(owners
            .map(|it| (it.resource.topic.clone(), it.ownership()))
            .collect())
    }

    /// Returns the changes that give the metadata the names of queues on logs.
    pub fn missing_names(&self) -> Vec<AlterGroup> {
        let image = self.node.metadata.image();
        let on_logs = self.stored_queues(|it| !it.owns_topic());
        let changes = on_logs.iter().filter_map(|queue| {
            let (group, name) = (&queue.resource.group, queue.ownership().name);
            let stored = image.group_configs.setting(group, AMQP_NAME_LABEL);
            (stored.is_none() && name != group.as_str()).then(|| AlterGroup {
                group: group.as_str().to_owned(),
                set: HashMap::from([(AMQP_NAME_LABEL.to_owned(), name)]),
                reset: Vec::new(),
            })
        });
        changes.collect()
    }

    /// Returns the queues whose limit in bytes is not in the metadata.
    pub fn unlimited_queues(&self, image: &MetadataImage) -> Vec<Arc<Queue>> {
        self.stored_queues(|it| {
            let stored = image
                .group_configs
                .setting(&it.resource.group, AMQP_BYTES_LABEL);
            it.options.max_bytes.is_some() && stored.is_none()
        })
    }

    /// Returns the change that gives a queue its limit in bytes, unless that could drop messages
    /// which were stored without it.
    pub async fn missing_limit(&self, queue: &Queue) -> Option<AlterGroup> {
        if queue.options.overflow == Overflow::DropHead {
            let length = self.queues.queue_length(&queue.resource).await.ok()?;
            if length.waiting + length.locked + length.delayed > 0 {
                return None;
            }
        }
        Some(AlterGroup {
            group: queue.resource.group.as_str().to_owned(),
            set: HashMap::from([(AMQP_BYTES_LABEL.to_owned(), byte_limit(queue)?)]),
            reset: Vec::new(),
        })
    }

    /// Returns the replicated queues without a signing key.
    pub fn unsigned_queues(&self) -> Vec<Arc<Queue>> {
        self.stored_queues(|it| it.stored.user_key.is_empty() && !it.stored.is_sealed)
    }

    /// Gives a queue a signing key, unless its entry has changed. The stored messages keep their
    /// user ids, unless one offset cannot mark their end.
    ///
    /// # Errors
    /// Returns an error if the queue or the topology is unavailable.
    pub async fn add_key(&self, queue: &Queue) -> Result<(), ExchangeError> {
        let (name, mut end) = (&queue.resource, Offset::ZERO);
        if self.queues.queue_topic(name)?.assignments.len() == 1 {
            let finished = self.queues.list_finished(name, PartitionId::new(0));
            end = finished.await?.high_watermark;
        }
        let storing = self.topology.store_entry(queue, |it| {
            it.user_key = new_key();
            it.unsigned_end = end.get();
        });
        Ok(storing.await.map(drop)?)
    }

    /// Returns the selected live queues that have a group in the metadata.
    fn stored_queues(&self, select: impl Fn(&Queue) -> bool) -> Vec<Arc<Queue>> {
        let topology = self.topology.read();
        let selected = topology.by_group.values().filter(|it| {
            select(it) && it.is_live() && it.options.kind != Kind::Stream && self.is_stored(it)
        });
        selected.cloned().collect()
    }
}
