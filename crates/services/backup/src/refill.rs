//! Lets a forced recovery take the records and the metadata that a restore point has and the
//! survivors lack.

use std::collections::HashMap;

use quipu_bucket::{PointName, append_unstable, read_owner};
use quipu_metadata::{
    Assignment, BrokerError, BucketConfig, MetadataImage, UpkeepPlan, with_missed,
};
use quipu_model::{Offset, PartitionId, PartitionKey, Term, TopicId};
use quipu_proto::internal::v1::{
    EpochStarts, Refill, RestorePoint, TopicPoint, metadata_record::Record,
};
use quipu_remote::RemoteLog;

use super::{Tiering, Work, broker_error, points::newest_intact, refused, topic_id};

/// The newest restore point of the cluster, if there is one.
#[derive(Debug, Default)]
pub struct Backup {
    point: Option<PointName>,
    topics: HashMap<TopicId, TopicPoint>,
    /// The whole point, if the survivors of the metadata have missed it.
    missed: Option<RestorePoint>,
}

impl Backup {
    /// Returns whether a plan has recoveries that can take records from a bucket.
    pub fn is_needed(image: &MetadataImage, plan: &[Record]) -> bool {
        let is_recovery = |it: &Record| matches!(it, Record::PartitionRecovered(_));
        image.cluster_config.bucket.url.is_some() && plan.iter().any(is_recovery)
    }

    /// Adds what the restore point has and the survivors lack.
    pub fn complete(&self, image: &MetadataImage, plan: &mut UpkeepPlan) {
        let is_outdated = self.point.is_some_and(|it| precedes_recovery(&it, image));
        for record in &mut plan.records {
            if let Record::PartitionRecovered(recovered) = record {
                let key = PartitionKey {
                    topic: topic_id(&recovered.topic_id),
                    partition: PartitionId::new(recovered.partition),
                };
                if is_outdated && may_be_new(image, key) {
                    continue;
                }
                let logs = plan.survivors.get(&key).map_or(&[][..], Vec::as_slice);
                if let Some((refill, end)) = self.refill(image, key, logs) {
                    recovered.refill = Some(refill);
                    recovered
                        .end
                        .iter_mut()
                        .for_each(|it| it.offset = end.get());
                }
            }
        }
        if let Some(point) = &self.missed {
            plan.records = with_missed(image, &plan.records, point);
        }
    }

    /// Returns the refill for the logs of some survivors, and the end of the partition after it.
    fn refill(
        &self,
        image: &MetadataImage,
        key: PartitionKey,
        logs: &[(Term, Offset)],
    ) -> Option<(Refill, Offset)> {
        let Self { point, topics, .. } = self;
        let (name, saved) = (point.as_ref()?, topics.get(&key.topic)?);
        let (topic, number) = (image.topic_by_id(key.topic)?, key.partition.get());
        let list = RemoteLog::decode(saved.partitions.get(number as usize)?).ok()?;
        let assignment = image.assignment(key)?;
        // The terms of a point from before an earlier recovery say nothing about these logs.
        let is_comparable = assignment
            .recovered_end
            .is_none_or(|it| it.at < name.needs_since);
        let epochs = saved.epochs.get(&number).filter(|_| is_comparable);
        let (kept, term_ends) = compare(logs, epochs);
        let is_whole = logs.is_empty();
        // The log of a coordinator is wrong if a part of it is missing.
        let leaves_gap = !is_whole && topic.name.is_internal() && list.start() > kept;
        let is_usable = is_current(name, &list, assignment) && !leaves_gap;
        let is_needed = list.end() > kept || !term_ends.is_empty();
        let refill = Refill {
            point: name.path(),
            end: list.end().get(),
            is_whole,
            term_ends,
            gaps: saved.gaps.get(&number).cloned(),
        };
        (is_usable && is_needed).then(|| (refill, list.end().max(kept)))
    }
}

/// Returns the end of the log that the survivors will elect, and [`Refill::term_ends`].
///
/// A leader takes records only after it has committed an entry. So the records of a survivor are
/// those of the point, up to the first offset that a leader after its last term has written.
fn compare(logs: &[(Term, Offset)], epochs: Option<&EpochStarts>) -> (Offset, HashMap<u64, u64>) {
    let mut term_ends = HashMap::new();
    let kept = logs.iter().map(|&(term, end)| {
        let starts = epochs.iter().flat_map(|it| &it.offsets);
        let later = starts.filter(|it| *it.0 > term.get()).map(|it| *it.1).min();
        let replaced = later.filter(|it| *it < end.get());
        term_ends.extend(replaced.map(|it| (term.get(), it)));
        (term, replaced.map_or(end, Offset::new))
    });
    (kept.max().map_or(Offset::ZERO, |it| it.1), term_ends)
}

/// Returns whether the cluster has recovered from another loss of nodes since a point.
fn precedes_recovery(name: &PointName, image: &MetadataImage) -> bool {
    let lost = &image.removed_nodes;
    image.partitions().any(|(_, _, it)| {
        let has_other_loss = match &it.forced_voters {
            Some(forced) => forced.lost != *lost,
            None => it.holders().any(|it| lost.contains(&it)),
        };
        has_other_loss && it.recovered_end.is_some_and(|it| it.at >= name.time)
    })
}

/// Returns whether a partition can have been created after a recovery, with the key of one that the
/// recovery has given up. Only the first partition of a user's topic has a random key.
fn may_be_new(image: &MetadataImage, key: PartitionKey) -> bool {
    let is_internal = image
        .topic_by_id(key.topic)
        .is_some_and(|it| it.name.is_internal());
    let is_recovered = image
        .assignment(key)
        .is_some_and(|it| it.recovered_end.is_some());
    (is_internal || key.partition.get() > 0) && !is_recovered
}

/// A list with records that an earlier recovery has given up does not lead to the later ones.
fn is_current(name: &PointName, list: &RemoteLog, assignment: &Assignment) -> bool {
    let earlier = assignment.recovered_end;
    earlier.is_none_or(|it| it.at < name.needs_since || list.end() <= it.offset)
}

impl Tiering {
    /// Fails while the bucket does, unless the operator has given up its records.
    pub async fn read_backup(&self) -> Result<Backup, BrokerError> {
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
        let image = self.node.metadata.image();
        // After the first recovered partition, the operator may have changed settings.
        let mut recoveries = image.partitions().filter_map(|it| it.2.recovered_end);
        let is_missed =
            image.bucket_claim.number < point.claim && recoveries.all(|it| it.at < name.time);
        let missed = is_missed.then(|| point.clone());
        let topics = point.topics.into_iter();
        let topics = topics.map(|it| (topic_id(&it.topic_id), it)).collect();
        Ok(Backup {
            point: Some(name),
            topics,
            missed,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_survivor_keeps_its_records_up_to_those_of_a_later_leader() {
        let epochs = EpochStarts {
            offsets: [(1, 0), (3, 50), (6, 80)].into(),
        };
        for (logs, kept, term_ends) in [
            (&[][..], 0, &[][..]),
            (&[(1, 40)], 40, &[]),
            (&[(1, 50)], 50, &[]),
            (&[(1, 51)], 50, &[(1, 50)]),
            (&[(2, 900)], 50, &[(2, 50)]),
            (&[(1, 70), (3, 60)], 60, &[(1, 50)]),
            (&[(3, 95), (6, 90)], 90, &[(3, 80)]),
            (&[(7, 900)], 900, &[]),
        ] {
            let logs = Vec::from_iter(logs.iter().map(|it| (Term::new(it.0), Offset::new(it.1))));
            let expected = (Offset::new(kept), term_ends.iter().copied().collect());
            assert_eq!(compare(&logs, Some(&epochs)), expected, "{logs:?}");
        }
    }
}
