//! Replays the metadata partition into the image, up to its high watermark.

use std::{
    collections::HashSet,
    sync::{Arc, Weak},
    task::Waker,
};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use quipu_auth::{Policy, ResourceNames};
use quipu_coordinator::group::GroupId;
use quipu_model::{NodeId, Offset, TopicId, acl::ResourceType, batch::split_batches};
use quipu_proto::internal::v1::metadata_record::Record;
use quipu_replication::{Partition, Watched, blocking};
use quipu_storage::{ReadError, Stores};
use tokio::sync::watch;

use crate::{
    image::MetadataImage,
    image_file::Replayed,
    quotas::{Rate, Traffic},
    records::{self, DecodeError, StoredRecord},
    signals::{Due, Signals},
    stored_log::{READ_BYTES, ReplayError, apply, read_snapshot, take_image, with_log},
};

/// The newest image, and the offset up to which records were applied. Readers load the image
/// without a lock.
#[derive(Debug)]
pub struct Metadata {
    image: ArcSwap<MetadataImage>,
    applied: watch::Sender<Offset>,
    /// Deleted topics whose files may remain.
    deleted: Mutex<HashSet<TopicId>>,
    signals: Signals,
}

impl Metadata {
    pub fn new(metadata_voters: &[NodeId]) -> Self {
        Self::from_image(MetadataImage::empty(metadata_voters))
    }

    /// Returns metadata that never changes.
    pub fn from_image(image: MetadataImage) -> Self {
        Self {
            image: ArcSwap::from_pointee(image),
            applied: watch::Sender::new(Offset::ZERO),
            deleted: Mutex::default(),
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

    /// Returns deleted topics whose files may remain after a crash. An image that is loaded
    /// afterwards has their deletions.
    pub fn deleted_topics(&self) -> HashSet<TopicId> {
        self.deleted.lock().clone()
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

/// Replays the metadata partition into the image.
#[derive(Debug)]
pub struct Replayer {
    partition: Partition,
    metadata: Arc<Metadata>,
    image: MetadataImage,
    next: Offset,
    high_watermark: Watched<Offset>,
    /// The deletions and the signals that the next published image brings.
    deleted: HashSet<TopicId>,
    due: Due,
    stores: Stores,
    /// The offset of the newest snapshot in the data directory.
    saved: Offset,
    /// Whether that file can have secrets that the log is about to lose.
    is_file_outdated: bool,
}

impl Replayer {
    /// The minimum number of records between two snapshots. A larger image waits for as many
    /// records as it has topics, so that each record bears the same part of the cost.
    const SNAPSHOT_RECORDS: u64 = 1000;

    /// Continues from the snapshot in the data directory, if there is one.
    pub async fn resume(partition: Partition, metadata: Arc<Metadata>, stores: Stores) -> Self {
        let (empty, all) = (MetadataImage::clone(&metadata.image()), stores.clone());
        let loaded = blocking(stores.first(), move || Replayed::load(&all, empty)).await;
        let from = loaded.ok().flatten().unwrap_or_else(|| Replayed {
            image: metadata.image(),
            next: Offset::ZERO,
            deleted: HashSet::new(),
        });
        Self {
            image: Arc::unwrap_or_clone(from.image),
            next: from.next,
            high_watermark: partition.high_watermark(),
            partition,
            metadata,
            deleted: from.deleted,
            due: Due::default(),
            stores,
            saved: from.next,
            is_file_outdated: false,
        }
    }

    /// Applies all records below the high watermark and publishes the image. A corrupt partition
    /// is first repaired from other replicas.
    pub async fn catch_up(&mut self) -> Result<(), ReplayError> {
        let end = *self.high_watermark.borrow_and_update();
        loop {
            let (start, leads) = (self.partition.start_offset(), self.partition.is_leader());
            let step = match self.next {
                next if next < start => self.load_snapshot().await,
                next if next < end => self.apply_batches().await,
                _ => break,
            };
            match step {
                // The leader sends the rest, and the high watermark then moves.
                Err(ReplayError::NoSnapshot { .. }) if !leads => break,
                Err(ReplayError::Read(ReadError::OutOfRange { .. }))
                    if self.partition.start_offset() > start => {}
                Err(ReplayError::Read(ReadError::Damaged(_))) if self.is_repaired().await => {}
                step => step?,
            }
        }
        self.metadata.image.store(Arc::new(self.image.clone()));
        let deleted = std::mem::take(&mut self.deleted);
        self.metadata.deleted.lock().extend(deleted);
        self.metadata.applied.send_replace(self.next);
        self.metadata.signals.send(std::mem::take(&mut self.due));
        Ok(())
    }

    async fn is_repaired(&self) -> bool {
        if !self.partition.is_sole_voter() {
            self.partition.wait_repaired().await;
        }
        self.partition.damage().is_none()
    }

    /// Continues after records that the log no longer has.
    async fn load_snapshot(&mut self) -> Result<(), ReplayError> {
        let earlier = self.image.clone();
        let loading = with_log(&self.stores, move |log| {
            let mut snapshot = read_snapshot(log)?;
            let deleted = snapshot.deleted_topics.iter().filter_map(|id| topic_id(id));
            Ok(Replayed {
                deleted: deleted.collect(),
                next: Offset::new(snapshot.next_offset),
                image: Arc::new(take_image(&mut snapshot, &earlier)?),
            })
        });
        let loaded = loading.await?;
        assert!(loaded.next > self.next, "a snapshot leads forward");
        self.image = Arc::unwrap_or_clone(loaded.image);
        self.next = loaded.next;
        self.deleted.extend(loaded.deleted);
        self.due = Due::all();
        self.is_file_outdated = true;
        Ok(())
    }

    async fn apply_batches(&mut self) -> Result<(), ReplayError> {
        let read = self.partition.read(self.next, READ_BYTES).await?;
        for batch in split_batches(read.bytes) {
            for stored in records::from_batch(&batch.map_err(DecodeError::from)?)? {
                self.apply_record(stored)?;
            }
        }
        self.next = read.next_offset;
        Ok(())
    }

    fn apply_record(&mut self, stored: StoredRecord) -> Result<(), ReplayError> {
        if stored.offset < self.next {
            return Ok(());
        }
        stored.message.record.iter().for_each(|it| self.due.add(it));
        match &stored.message.record {
            Some(Record::TopicDeleted(it)) => self.deleted.extend(topic_id(&it.topic_id)),
            Some(Record::SnapshotPart(it)) => self.is_file_outdated |= it.index + 1 == it.count,
            _ => {}
        }
        apply(&mut self.image, stored.offset, stored.message)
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
                if self.is_file_outdated || self.next.since(self.saved) >= interval {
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
        let mut deleted = self.metadata.deleted.lock();
        deleted.retain(|topic| on_disk.contains(topic));
        deleted.shrink_to_fit();
        (self.saved, self.is_file_outdated) = (self.next, false);
        Replayed {
            image: self.metadata.image(),
            next: self.next,
            deleted: deleted.clone(),
        }
    }
}

fn topic_id(bytes: &[u8]) -> Option<TopicId> {
    bytes.try_into().ok().map(TopicId::from_bytes)
}
