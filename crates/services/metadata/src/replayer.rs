//! Replays the metadata partition into the image, up to its high watermark.

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, Weak},
    task::Waker,
};

use arc_swap::ArcSwap;
use quipu_auth::{Policy, ResourceNames};
use quipu_coordinator::group::GroupId;
use quipu_model::{NodeId, Offset, TopicId, acl::ResourceType, batch::split_batches};
use quipu_proto::internal::v1::{MetadataRecord, metadata_record::Record};
use quipu_replication::{Partition, Watched, blocking};
use quipu_storage::{PartitionLog, ReadBatches, ReadError, Stores};
use tokio::sync::watch;

use crate::{
    image::{ImageError, MetadataImage},
    image_file::Replayed,
    quotas::{Rate, Traffic},
    records::{self, DecodeError, StoredRecord},
    signals::{Due, Signals},
};

/// The newest image, and the offset up to which records were applied. Readers load the image
/// without a lock.
#[derive(Debug)]
pub struct Metadata {
    image: ArcSwap<MetadataImage>,
    applied: watch::Sender<Offset>,
    signals: Signals,
}

impl Metadata {
    pub fn new(metadata_voters: &[NodeId]) -> Self {
        Self {
            image: ArcSwap::from_pointee(MetadataImage::empty(metadata_voters)),
            applied: watch::Sender::new(Offset::ZERO),
            signals: Signals::default(),
        }
    }

    /// Returns metadata that never changes.
    pub fn from_image(image: MetadataImage) -> Self {
        Self {
            image: ArcSwap::from_pointee(image),
            applied: watch::Sender::new(Offset::ZERO),
            signals: Signals::default(),
        }
    }

    /// Returns the newest image.
    pub fn image(&self) -> Arc<MetadataImage> {
        self.image.load_full()
    }

    /// Returns whether an image is the newest one.
    pub fn is_current_image(&self, image: &Weak<MetadataImage>) -> bool {
        std::ptr::eq(image.as_ptr(), &**self.image.load())
    }

    /// Returns the newest users and ACLs.
    pub fn policy(&self) -> Arc<Policy> {
        Arc::clone(&self.image.load().policy)
    }

    /// Returns all names of a resource for ACLs.
    pub fn acl_names<'a>(&self, kind: ResourceType, name: &'a str) -> ResourceNames<'a> {
        self.image.load().acl_names(kind, name)
    }

    /// Returns whether a version of the users and ACLs is the newest one.
    pub fn is_current_policy(&self, policy: &Weak<Policy>) -> bool {
        std::ptr::eq(policy.as_ptr(), &*self.image.load().policy)
    }

    /// Returns the rate limit of a client, if it has one.
    pub fn rate(&self, user: &str, client_id: &str, traffic: Traffic) -> Option<Rate> {
        self.image.load().quotas.rate(user, client_id, traffic)
    }

    /// Returns whether any client has a quota.
    pub fn has_quotas(&self) -> bool {
        !self.image.load().quotas.is_empty()
    }

    /// Returns whether any client has a quota for requests.
    pub fn limits_requests(&self) -> bool {
        self.image.load().quotas.limits_requests()
    }

    /// Returns the offset after the last applied record. The image is at least as new as this
    /// offset.
    pub fn applied(&self) -> watch::Receiver<Offset> {
        self.applied.subscribe()
    }

    /// Rings the alarm of a job after the next deletion of a topic, creation of a queue on it, or
    /// change of the settings of some groups. It can also ring after other changes.
    pub fn ring_at_change<'a>(
        &self,
        topic: TopicId,
        groups: impl IntoIterator<Item = &'a GroupId>,
        alarm: &Waker,
    ) {
        self.signals.add_waker(topic, groups.into_iter(), alarm);
    }
}

/// The reason why the replay cannot continue.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error("the record at offset {offset} is invalid: {error}")]
    Record { offset: Offset, error: ImageError },
}

/// Returns the image after all records of a metadata log that does not run, also those that are not
/// known to be committed. Blocks.
///
/// # Errors
/// Returns an error if a record cannot be read or applied.
pub fn read_image(log: &PartitionLog) -> Result<MetadataImage, ReplayError> {
    let mut image = MetadataImage::empty(&[]);
    read_records(log, Offset::ZERO, |it| {
        apply(&mut image, it.offset, it.message)
    })?;
    Ok(image)
}

/// Returns the addresses of the nodes that register from an offset on, also in records that are not
/// known to be committed. Blocks.
///
/// # Errors
/// Returns an error if a record cannot be read.
pub fn read_addresses(
    log: &PartitionLog,
    from: Offset,
) -> Result<HashMap<NodeId, String>, ReplayError> {
    let mut addresses = HashMap::new();
    read_records(log, from, |stored| {
        match stored.message.record {
            Some(Record::Node(it)) => addresses.insert(NodeId::new(it.node_id), it.address),
            Some(Record::NodeRemoved(it)) => addresses.remove(&NodeId::new(it.node_id)),
            _ => None,
        };
        Ok(())
    })?;
    Ok(addresses)
}

pub(crate) fn read_records(
    log: &PartitionLog,
    from: Offset,
    mut visit: impl FnMut(StoredRecord) -> Result<(), ReplayError>,
) -> Result<(), ReplayError> {
    let state = log.state();
    let mut next = state.start_offset.max(from);
    // A running replica can truncate its log meanwhile.
    while next < state.end_offset.min(log.state().end_offset) {
        let read = log.read(next, Replayer::READ_BYTES, state.end_offset)?;
        for batch in split_batches(read.bytes) {
            let stored = records::from_batch(&batch.map_err(DecodeError::from)?)?;
            stored.into_iter().try_for_each(&mut visit)?;
        }
        next = read.next_offset;
    }
    Ok(())
}

fn apply(
    image: &mut MetadataImage,
    offset: Offset,
    record: MetadataRecord,
) -> Result<(), ReplayError> {
    match image.apply(record) {
        Err(error) if error.is_skippable() => {
            tracing::warn!(%offset, %error, "skipped an invalid metadata record");
            Ok(())
        }
        result => result.map_err(|error| ReplayError::Record { offset, error }),
    }
}

/// Replays the metadata partition into the image.
#[derive(Debug)]
pub struct Replayer {
    partition: Partition,
    metadata: Arc<Metadata>,
    image: MetadataImage,
    next: Offset,
    high_watermark: Watched<Offset>,
    deleted: HashSet<TopicId>,
    stores: Stores,
    /// The offset of the newest snapshot.
    saved: Offset,
}

impl Replayer {
    const READ_BYTES: usize = 1 << 20;

    /// The minimum number of records between two snapshots. A larger image waits for as many
    /// records as it has topics, so that each record bears the same part of the cost.
    const SNAPSHOT_RECORDS: u64 = 1000;

    /// Continues from the snapshot in the data directory, if there is one.
    pub async fn resume(partition: Partition, metadata: Arc<Metadata>, stores: Stores) -> Self {
        let (empty, all) = (MetadataImage::clone(&metadata.image()), stores.clone());
        let loaded = blocking(stores.first(), move || Replayed::load(&all, empty)).await;
        let from = loaded.ok().flatten().unwrap_or_else(|| Replayed {
            image: metadata.image(),
            next: partition.start_offset(),
            deleted: HashSet::new(),
        });
        Self {
            image: Arc::unwrap_or_clone(from.image),
            next: from.next,
            high_watermark: partition.high_watermark(),
            partition,
            metadata,
            deleted: from.deleted,
            stores,
            saved: from.next,
        }
    }

    /// Applies all records below the high watermark and publishes the image.
    pub async fn catch_up(&mut self) -> Result<(), ReplayError> {
        let (end, mut due) = (*self.high_watermark.borrow_and_update(), Due::default());
        while self.next < end {
            let read = self.read().await?;
            for batch in split_batches(read.bytes) {
                let batch = batch.map_err(DecodeError::from)?;
                for record in records::from_batch(&batch)? {
                    record.message.record.iter().for_each(|it| due.add(it));
                    self.apply_record(record.offset, record.message)?;
                }
            }
            self.next = read.next_offset;
        }
        self.metadata.image.store(Arc::new(self.image.clone()));
        self.metadata.applied.send_replace(self.next);
        self.metadata.signals.send(due);
        Ok(())
    }

    /// Reads the next batches. If the partition is corrupt, first waits until it is repaired from
    /// other replicas.
    async fn read(&self) -> Result<ReadBatches, ReadError> {
        loop {
            let read = self.partition.read(self.next, Self::READ_BYTES).await;
            if !matches!(read, Err(ReadError::Damaged(_))) || self.partition.is_sole_voter() {
                return read;
            }
            self.partition.wait_repaired().await;
            if self.partition.damage().is_some() {
                return read;
            }
        }
    }

    fn apply_record(&mut self, offset: Offset, record: MetadataRecord) -> Result<(), ReplayError> {
        if offset < self.next {
            return Ok(());
        }
        if let Some(Record::TopicDeleted(topic)) = &record.record
            && let Ok(id) = <[u8; 16]>::try_from(&topic.topic_id[..])
        {
            self.deleted.insert(TopicId::from_bytes(id));
        }
        apply(&mut self.image, offset, record)
    }

    /// Returns deleted topics whose files may remain after a crash.
    pub fn deleted(&self) -> &HashSet<TopicId> {
        &self.deleted
    }

    /// Replays new records until the partition is removed.
    ///
    /// # Errors
    /// Returns an error if a record cannot be read or applied.
    pub async fn follow(mut self) -> Result<(), ReplayError> {
        let (stores, (due, mut latest)) = (self.stores.clone(), watch::channel(None::<Replayed>));
        // A large snapshot must not delay the next changes.
        let saving = async {
            while latest.changed().await.is_ok() {
                let (replayed, all) = (latest.borrow_and_update().clone(), stores.clone());
                let _ =
                    blocking(stores.first(), move || replayed.inspect(|it| it.save(&all))).await;
            }
            Ok(())
        };
        let replaying = async {
            loop {
                let interval = Self::SNAPSHOT_RECORDS.max(self.image.topic_count() as u64);
                if self.next.since(self.saved) >= interval {
                    due.send_replace(Some(self.next_snapshot()));
                }
                if self.high_watermark.changed().await.is_err() {
                    return Ok(());
                }
                self.catch_up().await?;
            }
        };
        tokio::select! {
            result = replaying => result,
            result = saving => result,
        }
    }

    fn next_snapshot(&mut self) -> Replayed {
        let on_disk: HashSet<_> = self.stores.partitions().iter().map(|it| it.topic).collect();
        self.deleted.retain(|topic| on_disk.contains(topic));
        self.saved = self.next;
        Replayed {
            image: self.metadata.image(),
            next: self.next,
            deleted: self.deleted.clone(),
        }
    }
}
