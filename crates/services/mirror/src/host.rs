//! What the mirrors use of their node.

use std::{
    fmt,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use futures::future::BoxFuture;
use quipu_metadata::{Author, BrokerError, METADATA_KEY, Reason, reconfigured};
use quipu_model::{PartitionId, PartitionKey, TopicId};
use quipu_node::{Groups, MemoryBudget, MemoryPermit, Node};
use quipu_proto::{
    internal::v1::Mirror,
    peer::v1::{
        AlterMirror, MirrorProgress, TopicProgress, alter_mirror::Step, change_request::Change,
    },
    v1::{MirrorSource, MirrorSpec, MirrorState, ReconfigureMirrorRequest},
};
use quipu_queues::Queues;
use quipu_replication::Replicator;

use crate::{
    board::Boards,
    source::{Catalog, Source, SourceOpener},
};

/// A report of so many partitions stays below the size limit of a change.
const MAX_REPORTED_PARTITIONS: usize = 2000;

/// Copies the schemas of another registry into that of the cluster.
pub trait SchemaImport: fmt::Debug + Send + Sync {
    /// Reads the other registry, and stores what is new unless `dry_run` is set. Returns warnings.
    fn import<'a>(
        &'a self,
        source: &'a MirrorSource,
        dry_run: bool,
    ) -> BoxFuture<'a, Result<Vec<String>, BrokerError>>;

    /// Decides whether the other registry gives the ids, so that this one must give none.
    fn set_following(&self, is_following: bool) -> BoxFuture<'_, Result<(), BrokerError>>;
}

/// The components that [`Mirrors`](crate::Mirrors) needs.
#[derive(Debug)]
pub struct MirrorParts {
    pub queues: Arc<Queues>,
    pub groups: Arc<Groups>,
    pub replicator: Replicator,
    pub schemas: Box<dyn SchemaImport>,
}

#[derive(Debug)]
pub(crate) struct Host {
    pub(crate) node: Arc<Node>,
    pub(crate) parts: MirrorParts,
    pub(crate) opener: OnceLock<Arc<dyn SourceOpener>>,
    pub(crate) boards: Boards,
    /// The part of the producers' memory that all mirrors may take.
    pub(crate) memory: MemoryBudget,
}

/// A stored mirror with its spec. It has secrets, and therefore no `Debug`.
#[derive(Clone)]
pub(crate) struct Known {
    pub(crate) stored: Arc<Mirror>,
    pub(crate) spec: Arc<MirrorSpec>,
}

impl Known {
    pub(crate) fn new(stored: &Arc<Mirror>) -> Self {
        Self {
            spec: Arc::new(stored.spec.clone().unwrap_or_default()),
            stored: Arc::clone(stored),
        }
    }

    pub(crate) fn reconfigured(&self, request: &ReconfigureMirrorRequest) -> Self {
        Self::new(&Arc::new(reconfigured(&self.stored, request.clone())))
    }

    /// Returns whether a client of one mirror's source serves the other.
    pub(crate) fn has_source_of(&self, other: &Self) -> bool {
        (&self.spec.source, &self.stored.access) == (&other.spec.source, &other.stored.access)
    }

    /// Returns the source if its schemas follow.
    pub(crate) fn registry(&self) -> Option<&MirrorSource> {
        let source = self.spec.source.as_ref();
        source.filter(|it| !it.registry_url.is_empty())
    }

    /// Lists the topics of the source, unless its address leads to another cluster.
    pub(crate) async fn catalog(&self, source: &dyn Source) -> Result<Catalog, BrokerError> {
        let (catalog, expected) = (source.catalog().await?, &self.stored.source_cluster_id);
        if catalog.cluster_id != *expected {
            return Err(invalid(format!(
                "the source of mirror {:?} is cluster {expected}, but its address leads to {:.64}: check the address",
                self.spec.name, catalog.cluster_id
            )));
        }
        Ok(catalog)
    }
}

impl Host {
    pub(crate) fn new(parts: MirrorParts) -> Self {
        Self {
            node: Arc::clone(&parts.queues.node),
            memory: MemoryBudget::new(parts.queues.appender.produce_memory.total() / 2),
            parts,
            opener: OnceLock::new(),
            boards: Boards::default(),
        }
    }

    pub(crate) fn is_controller(&self) -> bool {
        self.node.leader_of(METADATA_KEY) == Some(self.node.id)
    }

    pub(crate) fn mirror(&self, name: &str) -> Result<Known, BrokerError> {
        self.node.metadata.image().mirror(name).map(Known::new)
    }

    /// Brings a mirror up to date. A deleted one stays as it was, until its tasks are ended.
    pub(crate) fn refresh(&self, mirror: &mut Known) {
        if let Some(now) = self.node.metadata.image().mirrors.get(&mirror.spec.name)
            && now.id == mirror.stored.id
            && !Arc::ptr_eq(now, &mirror.stored)
        {
            *mirror = Known::new(now);
        }
    }

    /// Creates a client that reads from the leaders of the source, or from its replicas in `rack`.
    pub(crate) fn open(&self, mirror: &Known, rack: &str) -> Result<Arc<dyn Source>, BrokerError> {
        if mirror.stored.is_restored {
            return Err(invalid(format!(
                "mirror {:?} comes from a restore point, and does not call its source",
                mirror.spec.name
            )));
        }
        let source = mirror.spec.source.as_ref();
        let source = source.ok_or_else(|| invalid("a mirror needs the address of its source"))?;
        let opener = self.opener.get();
        let opener = opener
            .ok_or_else(|| invalid("this broker was started without a client for sources"))?;
        let access = mirror.stored.access.clone().unwrap_or_default();
        Ok(opener.open(source, &access, rack)?)
    }

    /// Waits for memory. A batch that exceeds the mirrors' part gets all of it.
    pub(crate) async fn reserve(&self, bytes: usize) -> MemoryPermit {
        let (bytes, mut permit) = (bytes.min(self.memory.total()), MemoryPermit::default());
        for budget in [&self.memory, &self.parts.queues.appender.produce_memory] {
            // Neither budget is too small.
            permit.merge(budget.wait(bytes).await.unwrap_or_default());
        }
        permit
    }

    pub(crate) fn alter<'a>(
        &'a self,
        mirror: &Known,
        step: Step,
        author: Author<'a>,
    ) -> BoxFuture<'a, Result<(), BrokerError>> {
        let change = Change::AlterMirror(AlterMirror {
            name: mirror.spec.name.clone(),
            id: mirror.stored.id,
            step: Some(step),
        });
        Box::pin(async move {
            self.node
                .controller()?
                .change_and_wait(change, author)
                .await
        })
    }

    /// Stores the progress of topics in as few changes as possible.
    pub(crate) async fn store_progress(
        &self,
        mirror: &Known,
        topics: Vec<TopicProgress>,
    ) -> Result<(), BrokerError> {
        let mut topics = topics.into_iter().peekable();
        while topics.peek().is_some() {
            let (mut progress, mut count) = (MirrorProgress::default(), 0);
            while let Some(topic) = topics.next_if(|_| count < MAX_REPORTED_PARTITIONS) {
                count += 1 + topic.last.len();
                progress.topics.push(topic);
            }
            self.alter(mirror, Step::Progress(progress), None).await?;
        }
        Ok(())
    }

    /// Moves a mirror to the next state of its promotion, if all its topics have reached that.
    pub(crate) async fn store_state(
        &self,
        mirror: &Known,
        state: MirrorState,
    ) -> Result<(), BrokerError> {
        let progress = MirrorProgress {
            topics: Vec::new(),
            state: state.into(),
        };
        self.alter(mirror, Step::Progress(progress), None).await
    }

    /// Lets the registry give ids again, if this mirror is the last one that copies schemas.
    pub(crate) async fn release_registry(&self, mirror: &Known) -> Result<(), BrokerError> {
        let holds =
            |it: &Known| it.registry().is_some() && it.stored.state() != MirrorState::Promoted;
        let image = self.node.metadata.image();
        // Two mirrors that end together must not leave it to each other.
        let is_shared = image.mirrors.values().any(|it| {
            it.id != mirror.stored.id
                && it.state() < MirrorState::Stopping
                && holds(&Known::new(it))
        });
        if holds(mirror) && !is_shared {
            self.parts.schemas.set_following(false).await?;
        }
        Ok(())
    }

    pub(crate) fn catch_up(&self) -> BoxFuture<'_, Result<(), BrokerError>> {
        Box::pin(async move { self.node.controller()?.catch_up().await })
    }
}

pub(crate) fn invalid(message: impl Into<String>) -> BrokerError {
    BrokerError::new(Reason::InvalidRequest, message)
}

pub(crate) fn id_bytes(id: TopicId) -> Bytes {
    Bytes::copy_from_slice(id.as_bytes())
}

/// No topic has the id that malformed bytes give.
pub(crate) fn key_of(topic_id: &[u8], partition: u32) -> PartitionKey {
    PartitionKey {
        topic: TopicId::from_bytes(topic_id.try_into().unwrap_or_default()),
        partition: PartitionId::new(partition),
    }
}
