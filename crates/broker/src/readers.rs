//! Finds the records that the consumers of other fronts still wait for.

use std::sync::Arc;

use quipu_metadata::{BrokerError, Ownership, Phase, Retention, Topic, Trim};
use quipu_model::{Offset, PartitionKey};
use quipu_node::Node;
use quipu_queues::{Queues, Spared};
use quipu_streams::Streams;

/// The queues and the groups of streams in the partitions that this node leads.
#[derive(Clone, Debug)]
pub(crate) struct Readers {
    pub(crate) node: Arc<Node>,
    pub(crate) queues: Arc<Queues>,
    pub(crate) streams: Arc<Streams>,
}

impl Readers {
    pub(crate) async fn first_needed(&self, key: PartitionKey, spared: Spared) -> Option<Offset> {
        let of_queues = self.queues.first_needed(key, spared).await;
        let of_streams = self.streams.first_needed(key).await;
        of_queues.into_iter().chain(of_streams).min()
    }

    /// Like [`Self::first_needed`], without the messages that the bucket has lost. They block their
    /// queue until they are deleted.
    async fn first_deliverable(&self, key: PartitionKey) -> Option<Offset> {
        let needed = self.first_needed(key, Spared::All).await?;
        let replica = self.node.table.replica(key);
        Some(replica.map_or(needed, |it| {
            it.skip_lost_objects(needed.max(it.start_offset()))
        }))
    }

    pub(crate) fn owner_of(&self, topic: &Topic) -> Ownership {
        self.node.metadata.image().owner_of(topic).into_owned()
    }

    /// Returns the first offset that retention by age must keep, and whether the limits on size and
    /// number must keep it too.
    pub(crate) async fn retained(
        &self,
        topic: &Topic,
        key: PartitionKey,
    ) -> (Option<Offset>, bool) {
        let owner = self.owner_of(topic);
        match owner.rules().retention {
            Retention::AsSet => (
                self.queues.first_needed(key, Spared::Retaining).await,
                false,
            ),
            Retention::Finished => {
                // Records that came after the deletion of the owner wait for its successor.
                let is_unread = owner.phase == Phase::Vacant
                    && self.node.metadata.image().namesake(topic).is_none();
                let unread = is_unread.then(|| owner.start(key.partition));
                let needed = self.first_needed(key, Spared::AllButSqs).await;
                (needed.into_iter().chain(unread).min(), true)
            }
            Retention::Off => (Some(Offset::ZERO), true),
        }
    }

    /// Checks that a client may delete the records before an offset.
    pub(crate) async fn check_trim(
        &self,
        topic: &Topic,
        key: PartitionKey,
        before: Offset,
    ) -> Result<(), BrokerError> {
        topic.check_unmirrored("lets no client delete records")?;
        let (owner, name) = (self.owner_of(topic), &topic.name);
        let problem = match owner.rules().trim {
            Trim::Any => return Ok(()),
            Trim::Never => "keeps all records: `quipu cluster status` has the remedy".to_owned(),
            Trim::Finished => match self.first_deliverable(key).await {
                Some(needed) if needed < before => format!(
                    "consumers wait for the records from offset {needed} on: delete only earlier ones, or first discard all its messages with `quipu queue purge {name}`"
                ),
                _ => return Ok(()),
            },
        };
        Err(owner.refusal(name, problem))
    }
}
