//! Fills a partition of a restored topic.

use quipu_coordinator::{StoredRecord, group::GroupRecord};
use quipu_metadata::{BucketConfig, MetadataImage, Topic};
use quipu_model::{
    RecordBatch, TimestampMs,
    batch::{BatchBuilder, Compression},
};
use quipu_remote::{BucketError, BucketErrorKind, RemoteLog};
use quipu_replication::{OnDamage, Partition, RemoteError, RestoreMethod};

use super::{Tiering, restore::IdMask, topic_id};

impl Tiering {
    pub(super) async fn fill(
        &self,
        topic: &Topic,
        partition: &Partition,
    ) -> Result<(), RemoteError> {
        // The restore is complete, and this replica has yet to apply its last entry.
        let Some(restore) = &topic.restore else {
            return Ok(());
        };
        let failed = |error: quipu_metadata::BrokerError| {
            BucketError::new(BucketErrorKind::Unavailable, error.message)
        };
        let (name, point) = self.source(restore).await.map_err(failed)?;
        let mask = IdMask(topic_id(&restore.id_mask));
        let old = point
            .topics
            .iter()
            .find(|it| topic_id(&it.topic_id) == mask.apply(topic.id));
        let list = old.and_then(|it| it.partitions.get(partition.key().partition.get() as usize));
        let list = RemoteLog::decode(list.map_or(&[], |it| it))
            .map_err(|it| BucketError::corrupt(&name.path(), it))?;
        let now = TimestampMs::new(restore.time_ms);
        let offsets =
            |batch: RecordBatch| rewrite_offsets(&batch, mask, now).map_err(|it| it.to_string());
        let unchanged = |batch: RecordBatch| Ok(Some(batch));
        let on_damage = match self
            .node
            .metadata
            .image()
            .cluster_config
            .bucket
            .skips_missing
        {
            true => OnDamage::Skip,
            false => OnDamage::Fail,
        };
        // Compaction and the coordinators need their records on the disks.
        let method = match () {
            () if topic.id == MetadataImage::OFFSETS_TOPIC_ID => {
                RestoreMethod::Download(&offsets, on_damage)
            }
            () if topic.config.cleanup.compact => RestoreMethod::Download(&unchanged, on_damage),
            () if topic.name.is_internal() => RestoreMethod::DownloadWhole(on_damage),
            () if restore.copies => RestoreMethod::Copy,
            () => RestoreMethod::Adopt,
        };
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
        restored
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
