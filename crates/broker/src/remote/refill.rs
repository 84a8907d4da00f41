//! Lets a forced recovery take the records that a restore point has and the survivors lack.

use std::collections::HashMap;

use quipu_bucket::{PointName, append_unstable, read_owner};
use quipu_metadata::{Assignment, BrokerError, BucketConfig, CLAIMS_LEVEL, MetadataImage};
use quipu_model::TopicId;
use quipu_proto::internal::v1::{PartitionRecovered, Refill, TopicPoint, metadata_record::Record};
use quipu_remote::RemoteLog;

use super::{Tiering, Work, broker_error, points::newest_intact, refused, topic_id};

/// The newest restore point of the cluster, if there is one.
#[derive(Debug, Default)]
pub(crate) struct Backup(Option<(PointName, HashMap<TopicId, TopicPoint>)>);

impl Backup {
    /// Returns whether a plan has recoveries that can take records from a bucket.
    pub(crate) fn is_needed(image: &MetadataImage, plan: &[Record]) -> bool {
        let is_recovery = |it: &Record| matches!(it, Record::PartitionRecovered(_));
        image.cluster_config.bucket.url.is_some()
            && image.supports(CLAIMS_LEVEL)
            && plan.iter().any(is_recovery)
    }

    /// Moves the ends of the recovered partitions to those in the restore point.
    pub(crate) fn add_refills(&self, image: &MetadataImage, plan: &mut [Record]) {
        for record in plan {
            if let Record::PartitionRecovered(recovered) = record {
                recovered.refill = self.refill(image, recovered);
                if let Some((end, refill)) = recovered.end.as_mut().zip(recovered.refill.as_ref()) {
                    end.offset = refill.end;
                }
            }
        }
    }

    fn refill(&self, image: &MetadataImage, recovered: &PartitionRecovered) -> Option<Refill> {
        let (name, topics) = self.0.as_ref()?;
        let topic = image.topic_by_id(topic_id(&recovered.topic_id))?;
        let number = recovered.partition as usize;
        let list = RemoteLog::decode(topics.get(&topic.id)?.partitions.get(number)?).ok()?;
        let (kept, is_whole) = (recovered.end?.offset, recovered.survivors.is_empty());
        // The log of a coordinator is wrong if a part of it is missing.
        let leaves_gap = !is_whole && topic.name.is_internal() && list.start().get() > kept;
        let is_usable = is_current(name, &list, topic.assignments.get(number)?) && !leaves_gap;
        (is_usable && list.end().get() > kept).then(|| Refill {
            point: name.path(),
            end: list.end().get(),
            is_whole,
        })
    }
}

/// After an earlier recovery, other records have the offsets of those that it gave up.
fn is_current(name: &PointName, list: &RemoteLog, assignment: &Assignment) -> bool {
    let earlier = assignment.recovered_end;
    earlier.is_none_or(|it| it.at < name.needs_since || list.end() <= it.offset)
}

impl Tiering {
    /// Fails while the bucket does, unless the operator has given up its records.
    pub(crate) async fn read_backup(&self) -> Result<Backup, BrokerError> {
        let read = self.newest_backup().await;
        let image = self.node.metadata.image();
        let read = match read {
            Err(error) if image.cluster_config.bucket.skips_missing => {
                tracing::warn!(%error, "a recovery goes on without the bucket");
                Ok(Backup::default())
            }
            read => read,
        };
        let advise = |error: &BrokerError| {
            format!(
                "{error}: bring the bucket back, or give up its records with `quipu cluster config --set {}=true`",
                BucketConfig::SKIP_MISSING
            )
        };
        self.note_result(Work::Recovery, read.as_ref().map(|_| ()).map_err(advise));
        read
    }

    async fn newest_backup(&self) -> Result<Backup, BrokerError> {
        let (bucket, cluster) = (self.bucket()?, self.cluster_id()?);
        // A directory that is not mounted looks like a bucket without points.
        if read_owner(&*bucket).await.map_err(broker_error)?.is_none() {
            return Err(refused("the bucket lacks the object `owner`"));
        }
        let points = self.refresh_points(&*bucket).await.map_err(broker_error)?;
        let newest = newest_intact(&*bucket, &points, cluster).await;
        let Some((name, mut point)) = newest.map_err(broker_error)? else {
            return Ok(Backup::default());
        };
        append_unstable(&name, &mut point).map_err(broker_error)?;
        let topics = point.topics.into_iter();
        let topics = topics.map(|it| (topic_id(&it.topic_id), it)).collect();
        Ok(Backup(Some((name, topics))))
    }
}
