//! The migrations of stored data.
//!
//! Old data is in replicated logs and in restore points, which a node cannot rewrite when it opens
//! its directory. The controller therefore completes it with further records, after a start and
//! after a restore. Each migration finds its work in the data, so it can be repeated at any time.

use std::{collections::HashMap, sync::Arc};

use quipu_exchanges::{ExchangeError, Exchanges};
use quipu_metadata::{BrokerError, MetadataImage, lacks_role, plan_roles};
use quipu_node::Node;
use quipu_proto::peer::v1::AlterGroup;

use crate::owners::next_image;

/// The maximum number of records in one batch of the metadata.
const MAX_RECORDS: usize = 1000;

#[derive(Debug)]
pub(crate) struct Upgrade {
    pub(crate) node: Arc<Node>,
    pub(crate) exchanges: Arc<Exchanges>,
}

impl Upgrade {
    /// Runs until the future is dropped.
    pub(crate) async fn run(self) {
        let (mut completed, mut has_roles) = (None, false);
        loop {
            next_image(&self.node).await;
            // A restore changes the metadata, and then the topology.
            let applied = *self.node.metadata.applied().borrow();
            let versions = Some((applied, self.exchanges.topology_version()));
            if versions == completed {
                continue;
            }
            let image = self.node.metadata.image();
            if !has_roles || image.topics().any(|it| lacks_role(&image, it)) {
                has_roles = self.store_roles().await.unwrap_or_else(|error| {
                    tracing::info!(%error, "could not store the roles of topics yet");
                    false
                });
            }
            let has_names = self.store_names().await.unwrap_or_else(|error| {
                tracing::info!(%error, "could not store the names of AMQP queues yet");
                false
            });
            let has_limits = self.store_limits().await.unwrap_or_else(|error| {
                tracing::info!(%error, "could not store the limits of AMQP queues yet");
                false
            });
            let has_keys = self.store_keys().await;
            completed = versions.filter(|_| has_roles && has_names && has_limits && has_keys);
        }
    }

    /// Only their settings show the owners of old topics. Returns whether no topic lacks its role.
    async fn store_roles(&self) -> Result<bool, BrokerError> {
        let before = self.node.metadata.image();
        let declared = match before.topic_by_id(MetadataImage::AMQP_TOPIC_ID) {
            Some(_) => self.exchanges.owners().await?,
            None => HashMap::new(),
        };
        let image = self.node.metadata.image();
        let mut records = plan_roles(&image, &declared);
        records.truncate(MAX_RECORDS);
        let count = records.len();
        if count > 0 && self.node.controller()?.commit_plan(&image, records).await? {
            tracing::info!(topics = count, "the controller stored the roles of topics");
        }
        Ok(count == 0)
    }

    /// Only the topology has the names of old AMQP queues on logs, where the ACLs of other
    /// protocols do not find them. Returns whether all are stored.
    async fn store_names(&self) -> Result<bool, BrokerError> {
        let image = self.node.metadata.image();
        let missing = self.exchanges.missing_names();
        let is_complete = missing.is_empty();
        self.store_labels(&image, missing).await?;
        Ok(is_complete)
    }

    /// Release 0.6 has stored no limit in bytes for the group of an AMQP queue. Returns whether all
    /// are stored.
    async fn store_limits(&self) -> Result<bool, BrokerError> {
        let image = self.node.metadata.image();
        let (unlimited, mut changes) = (self.exchanges.unlimited_queues(&image), Vec::new());
        for queue in &unlimited {
            changes.extend(self.exchanges.missing_limit(queue).await);
        }
        self.store_labels(&image, changes).await?;
        Ok(unlimited.is_empty())
    }

    /// The labels are reserved, so the controller would refuse an ordinary change of the groups.
    async fn store_labels(
        &self,
        image: &Arc<MetadataImage>,
        changes: Vec<AlterGroup>,
    ) -> Result<(), BrokerError> {
        let changes = changes.into_iter().take(MAX_RECORDS);
        let records = changes.filter_map(|it| image.group_configs.decide(it).transpose());
        let records: Vec<_> = records.collect::<Result<_, _>>()?;
        let count = records.len();
        if count > 0 && self.node.controller()?.commit_plan(image, records).await? {
            tracing::info!(
                queues = count,
                "the controller completed the settings of queues"
            );
        }
        Ok(())
    }

    /// Other protocols can forge user ids in an old AMQP queue, which has no signing key. Returns
    /// whether all queues have one.
    async fn store_keys(&self) -> bool {
        let mut is_complete = true;
        for queue in self.exchanges.unsigned_queues() {
            if let Err(ExchangeError { message, .. }) = self.exchanges.add_key(&queue).await {
                tracing::debug!(error = ?message, "could not store the key of an AMQP queue yet");
                is_complete = false;
            }
        }
        is_complete
    }
}
