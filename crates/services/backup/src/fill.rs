//! Fills a partition of a restored topic, or one that a forced recovery has left short.

use std::{sync::Arc, time::Duration};

use prost::Message;
use quipu_coordinator::{StoredRecord, group::GroupRecord};
use quipu_metadata::{BucketConfig, MetadataImage, Topic};
use quipu_model::{
    Offset, PartitionKey, RecordBatch, TimestampMs, TopicId,
    batch::{BatchBuilder, Compression},
};
use quipu_proto::internal::v1::{Refill, StreamRecord, stream_record::Change};
use quipu_remote::{BucketError, RemoteLog};
use quipu_replication::{OnDamage, Partition, RemoteError, RestoreMethod};

use super::{Tiering, claim::Proof, restore::IdMask, topic_id, unavailable};

/// The origin of the records of a partition.
struct Source<'a> {
    point: &'a str,
    mask: IdMask,
    /// The time of the restore or the recovery.
    time: TimestampMs,
    copies: bool,
    refill: Option<&'a Refill>,
}

impl<'a> Source<'a> {
    fn of(topic: &'a Topic, key: PartitionKey) -> Option<Self> {
        if let Some(restore) = &topic.restore {
            return Some(Self {
                point: &restore.point,
                mask: IdMask(topic_id(&restore.id_mask)),
                time: TimestampMs::new(restore.time_ms),
                copies: restore.copies,
                refill: None,
            });
        }
        let assignment = topic.assignments.get(key.partition.get() as usize)?;
        let refill = assignment.refill.as_deref()?;
        Some(Self {
            point: &refill.point,
            mask: IdMask(TopicId::from_bytes([0; 16])),
            time: assignment.recovered_end?.at,
            copies: false,
            refill: Some(refill),
        })
    }
}

impl Tiering {
    pub(super) async fn fill(
        &self,
        topic: &Topic,
        partition: &Partition,
    ) -> Result<(), RemoteError> {
        // The restore is complete, and this replica has yet to apply its last entry.
        let Some(source) = Source::of(topic, partition.key()) else {
            return Ok(());
        };
        let config = Arc::clone(&self.node.metadata.image().cluster_config);
        let on_damage = match config.bucket.skips_missing {
            true => OnDamage::Skip,
            false => OnDamage::Fail,
        };
        let list = match (self.list_in(&source, partition.key()).await, source.refill) {
            // The end of the partition is decided, and its topic has other partitions to keep.
            (Err(error), Some(refill)) if on_damage == OnDamage::Skip => {
                tracing::warn!(%error, "a recovery leaves out records");
                RemoteLog::starting_at(Offset::new(refill.end))
            }
            (list, Some(_)) => list?,
            // Records are also restored because retention has deleted them.
            (list, None) => list?.aged_from(source.time),
        };
        let offsets = |batch: RecordBatch| {
            rewrite_offsets(&batch, source.mask, source.time).map_err(|it| it.to_string())
        };
        let ledger = |batch: RecordBatch| only_removals(&batch).map_err(|it| it.to_string());
        let unchanged = |batch: RecordBatch| Ok(Some(batch));
        // Compaction and the coordinators need their records on the disks.
        let method = match () {
            () if source.refill.is_some_and(|it| !it.is_whole) => {
                RestoreMethod::Continue(on_damage)
            }
            () if topic.id == MetadataImage::OFFSETS_TOPIC_ID => {
                RestoreMethod::Download(&offsets, on_damage)
            }
            () if source.copies && topic.is_state_topic() => {
                RestoreMethod::Download(&ledger, on_damage)
            }
            () if topic.config.cleanup.compact => RestoreMethod::Download(&unchanged, on_damage),
            () if topic.name.is_internal() => RestoreMethod::DownloadWhole(on_damage),
            () if source.copies => RestoreMethod::Copy,
            () => RestoreMethod::Adopt,
        };
        if matches!(method, RestoreMethod::Copy) {
            // A copy of the cluster would continue this restore too.
            self.writable_bucket(Proof::Routine)
                .await
                .map_err(unavailable)?;
        }
        let mut restored = partition.restore(&list, method).await;
        if let Err(RemoteError::Bucket(error)) = &mut restored
            && error.is_damage()
        {
            error.message += &match method {
                RestoreMethod::Copy => ": put it back, or delete the topic".to_owned(),
                _ => format!(
                    ": put it back, or give it up with `quipu cluster config --set {}=true`",
                    BucketConfig::SKIP_MISSING
                ),
            };
        }
        restored?;
        if source.refill.is_some_and(|it| !it.is_whole) {
            partition.find_missing_objects(Duration::ZERO).await?;
            self.find_lost_objects(topic, partition).await?;
        }
        Ok(())
    }

    async fn list_in(
        &self,
        source: &Source<'_>,
        key: PartitionKey,
    ) -> Result<RemoteLog, BucketError> {
        let (name, point) = self.source(source.point).await.map_err(unavailable)?;
        let old = point
            .topics
            .iter()
            .find(|it| topic_id(&it.topic_id) == source.mask.apply(key.topic));
        let list = old.and_then(|it| it.partitions.get(key.partition.get() as usize));
        RemoteLog::decode(list.map_or(&[], |it| it))
            .map_err(|it| BucketError::corrupt(&name.path(), it))
    }
}

fn rewrite_offsets(
    batch: &RecordBatch,
    mask: IdMask,
    now: TimestampMs,
) -> Result<Option<RecordBatch>, Box<dyn std::error::Error>> {
    let mut builder = BatchBuilder::new(Compression::None);
    for record in batch.records()? {
        let record = record?;
        let stored = GroupRecord::decode(record.key.as_deref(), record.value.as_deref())?;
        if let Some(restored) = stored.and_then(|it| it.for_restore(|id| mask.apply(id), now)) {
            let (key, value) = restored.encode();
            builder.append(record.timestamp, Some(&key), value.as_deref(), &[]);
        }
    }
    Ok((!builder.is_empty()).then(|| builder.build()).transpose()?)
}

/// Keeps the trims and the deletions in the state of a stream. With its expiry, the restored stream
/// could be deleted at once.
fn only_removals(batch: &RecordBatch) -> Result<Option<RecordBatch>, Box<dyn std::error::Error>> {
    let mut builder = BatchBuilder::new(Compression::None);
    for record in batch.records()? {
        let record = record?;
        let mut kept = StreamRecord::decode(record.value.as_deref().unwrap_or_default())?;
        match &mut kept.change {
            Some(Change::Group(_) | Change::RemovedGroup(_)) => continue,
            Some(Change::Head(head)) => (head.expires_ms, head.has_expired) = (None, false),
            _ => {}
        }
        let value = kept.encode_to_vec();
        builder.append(record.timestamp, record.key.as_deref(), Some(&value), &[]);
    }
    Ok((!builder.is_empty()).then(|| builder.build()).transpose()?)
}
