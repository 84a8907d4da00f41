//! The controller's work for the owners of topics. It stores the roles of older topics, and
//! completes the deletions and the claims whose node has failed.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::{StreamExt, stream};
use quipu_exchanges::Exchanges;
use quipu_metadata::{
    BrokerError, IDENTITY_LEVEL, METADATA_KEY, MetadataImage, ROLES_LEVEL, Role, lacks_role,
    plan_roles,
};
use quipu_node::Node;
use quipu_proto::peer::v1::change_request::Change;
use quipu_queues::Queues;
use tokio::time::{Instant, sleep};

const TICK: Duration = Duration::from_secs(1);
/// The node of the client has this much time to end a deletion or a claim itself.
const TAKEOVER_DELAY: Duration = Duration::from_secs(2);
const READERS_INTERVAL: Duration = Duration::from_secs(60);
const NAMES_INTERVAL: Duration = Duration::from_secs(5);
const MAX_CONCURRENT_DELETIONS: usize = 64;
/// The maximum number of roles in one batch of the metadata.
const MAX_ROLES: usize = 1000;

#[derive(Debug)]
pub(crate) struct OwnerUpkeep {
    pub(crate) node: Arc<Node>,
    pub(crate) queues: Arc<Queues>,
    pub(crate) exchanges: Arc<Exchanges>,
}

/// The times at which the controller has first seen the tokens of deletions and claims.
#[derive(Default)]
struct Seen(HashMap<u64, Instant>);

impl Seen {
    /// Forgets all other tokens, and returns the items that are overdue.
    fn overdue<T>(&mut self, open: impl Iterator<Item = (u64, T)>) -> Vec<T> {
        let before = std::mem::take(&mut self.0);
        let overdue = open.filter(|(token, _)| {
            let since = before.get(token).copied().unwrap_or_else(Instant::now);
            self.0.insert(*token, since);
            since.elapsed() >= TAKEOVER_DELAY
        });
        overdue.map(|it| it.1).collect()
    }
}

impl OwnerUpkeep {
    /// Runs until the future is dropped.
    pub(crate) async fn run(self) {
        tokio::join!(
            self.resume_deletions(),
            self.settle_roles(),
            self.store_names(),
            self.forget_readers()
        );
    }

    /// Waits for the next tick at which this node is the controller.
    async fn next_image(&self) -> Arc<MetadataImage> {
        loop {
            sleep(TICK).await;
            let metadata = self.node.table.replica(METADATA_KEY);
            if metadata.is_some_and(|it| it.leadership().borrow().ready) {
                return self.node.metadata.image();
            }
        }
    }

    async fn resume_deletions(&self) {
        let mut seen = Seen::default();
        loop {
            let image = self.next_image().await;
            let open = image.group_configs.deletions();
            let open = open.map(|(topic, group, it)| (it.token, (topic, group.clone())));
            let overdue = stream::iter(seen.overdue(open));
            let completing = overdue.for_each_concurrent(MAX_CONCURRENT_DELETIONS, |(topic, group)| async move {
                if let Err(error) = self.queues.complete_deletion((topic, &group), TICK, None).await {
                    tracing::debug!(group = group.as_str(), %error, "the deletion of a queue continues");
                }
            });
            completing.await;
        }
    }

    /// Keeps the share groups of deleted topics from filling the metadata.
    async fn forget_readers(&self) {
        loop {
            sleep(READERS_INTERVAL).await;
            let image = self.next_image().await;
            let (configs, is_gone) = (&image.group_configs, |id| image.topic_by_id(id).is_none());
            let changes: Vec<_> = configs
                .groups()
                .filter_map(|it| configs.remove_readers(it, is_gone))
                .collect();
            for alter in changes {
                let changing = async {
                    self.node
                        .controller()?
                        .change(Change::AlterGroup(alter))
                        .await
                };
                if let Err(error) = changing.await {
                    tracing::debug!(%error, "share groups keep the labels of deleted topics for now");
                    break;
                }
            }
        }
    }

    /// Repeats, because a restore can bring further queues of an older release.
    async fn store_names(&self) {
        loop {
            if self.next_image().await.supports(IDENTITY_LEVEL) {
                for change in self.exchanges.missing_names() {
                    let changing = async { self.node.controller()?.change(change).await };
                    if let Err(error) = changing.await {
                        tracing::debug!(%error, "could not store the name of an AMQP queue yet");
                    }
                }
            }
            sleep(NAMES_INTERVAL).await;
        }
    }

    async fn settle_roles(&self) {
        let (mut seen, mut settled, mut is_migrated) = (Seen::default(), None, false);
        loop {
            let image = self.next_image().await;
            let applied = Some(*self.node.metadata.applied().borrow());
            if settled == applied || !image.supports(ROLES_LEVEL) {
                continue;
            }
            let image = self.node.metadata.image();
            let unclaimed = image.topics().filter(|it| {
                it.stored_owner()
                    .is_some_and(|it| it.role == Role::Unclaimed)
            });
            let closed = unclaimed.filter_map(|it| Some((it.closed_by()?, Arc::clone(it))));
            for topic in seen.overdue(closed) {
                let token = topic.closed_by().unwrap_or_default();
                // The next tick repeats a failed attempt.
                let _ = self.node.close_unclaimed(&topic, token, true).await;
            }
            // A restore can bring further topics without roles.
            if !is_migrated || image.topics().any(|it| lacks_role(&image, it)) {
                is_migrated = self.migrate().await.unwrap_or_else(|error| {
                    tracing::info!(%error, "could not store the roles of topics yet");
                    false
                });
            }
            settled = applied.filter(|_| is_migrated && seen.0.is_empty());
        }
    }

    /// Returns whether no topic lacks its role.
    async fn migrate(&self) -> Result<bool, BrokerError> {
        let before = self.node.metadata.image();
        let declared = match before.topic_by_id(MetadataImage::AMQP_TOPIC_ID) {
            Some(_) => self.exchanges.owners().await?,
            None => HashMap::new(),
        };
        let image = self.node.metadata.image();
        let mut records = plan_roles(&image, &declared);
        records.truncate(MAX_ROLES);
        let count = records.len();
        if count > 0 && self.node.controller()?.commit_plan(&image, records).await? {
            tracing::info!(topics = count, "the controller stored the roles of topics");
        }
        Ok(count == 0)
    }
}

/// Returns the lines for the status of the cluster.
pub(crate) fn notes(image: &MetadataImage) -> Vec<String> {
    const MAX_LISTED: usize = 20;
    let deletions = image.group_configs.deletions().filter_map(|(topic, group, _)| {
        Some(format!(
            "queue {:?} of topic {} is being deleted: it waits for its leaders, and until its dead letters are stored",
            group.as_str(),
            image.topic_by_id(topic)?.name
        ))
    });
    let ambiguity = quipu_metadata::ambiguity_note(image);
    let notes = deletions.take(MAX_LISTED).chain(ambiguity);
    let notes = notes.chain(quipu_metadata::renaming_note(image));
    let notes = notes.chain(quipu_metadata::warning_notes(image));
    notes.chain(crate::feature_level::note(image)).collect()
}
