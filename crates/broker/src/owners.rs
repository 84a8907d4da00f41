//! The controller's work for the owners of topics. It completes the deletions and the claims whose
//! node has failed.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::{StreamExt, stream};
use quipu_metadata::{METADATA_KEY, MetadataImage, Role};
use quipu_node::Node;
use quipu_proto::peer::v1::change_request::Change;
use quipu_queues::Queues;
use tokio::time::{Instant, sleep};

const TICK: Duration = Duration::from_secs(1);
/// The node of the client has this much time to end a deletion or a claim itself.
const TAKEOVER_DELAY: Duration = Duration::from_secs(2);
const READERS_INTERVAL: Duration = Duration::from_secs(60);
const MAX_CONCURRENT_DELETIONS: usize = 64;

#[derive(Debug)]
pub(crate) struct OwnerUpkeep {
    pub(crate) node: Arc<Node>,
    pub(crate) queues: Arc<Queues>,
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
            self.resume_claims(),
            self.forget_readers()
        );
    }

    async fn resume_deletions(&self) {
        let mut seen = Seen::default();
        loop {
            let image = next_image(&self.node).await;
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
            let image = next_image(&self.node).await;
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

    async fn resume_claims(&self) {
        let (mut seen, mut settled) = (Seen::default(), None);
        loop {
            next_image(&self.node).await;
            let applied = Some(*self.node.metadata.applied().borrow());
            if settled == applied {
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
            settled = applied.filter(|_| seen.0.is_empty());
        }
    }
}

/// Waits for the next tick at which a node is the controller.
pub(crate) async fn next_image(node: &Node) -> Arc<MetadataImage> {
    loop {
        sleep(TICK).await;
        let metadata = node.table.replica(METADATA_KEY);
        if metadata.is_some_and(|it| it.leadership().borrow().ready) {
            return node.metadata.image();
        }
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
