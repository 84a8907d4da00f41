//! Collects the lists of a restore point, so that no position is ahead of the records.
//!
//! *Positions* are the committed offsets and the state of queues and streams. A position can depend
//! on any record of any partition that was written before it, and so can a deletion of records.
//! Each step ends on all nodes before the next one begins:
//!
//! 1. The nodes defer deletions.
//! 2. The leaders upload the positions. The keyspace follows, because it can have the output of a
//!    position, and is a position itself.
//! 3. The transactions that are decided get their markers. No position and no acknowledgement from
//!    before this step depends on a transaction that is open after it.
//! 4. The leaders upload all records up to the end of each log, without the open transactions.
//! 5. The leader of the schema registry uploads it, because the records name its ids.

use std::{collections::HashMap, sync::Arc, time::Duration};

use bytes::Bytes;
use quipu_metadata::{BrokerError, MetadataImage, Reason, Topic, state_data_key};
use quipu_model::{Offset, PartitionId, PartitionKey, TimestampMs};
use quipu_proto::{
    internal::v1::TopicPoint,
    peer::v1::{PartitionTiers, ReportTiersRequest, UploadScope},
};
use quipu_remote::RemoteLog;
use tokio::time::{Instant, sleep};

use super::{
    Tiering,
    report::{Reports, is_in_scope},
    topic_id,
};

const ELECTION_PAUSE: Duration = Duration::from_secs(3);
const REPEAT_WITHIN: Duration = Duration::from_secs(20);
const MAX_KEYSPACE_UPLOADS: usize = 5;

/// The part of a restore point that comes from the leaders.
#[derive(Debug, Default)]
pub(super) struct Cut {
    pub(super) topics: Vec<TopicPoint>,
    /// The number of partitions that lack records.
    pub(super) partitions_behind: u32,
    /// Whether a list comes from the previous point.
    pub(super) repeats: bool,
}

impl Tiering {
    /// Takes the steps for the point of a time. Returns the reports with an image that has the
    /// topics of their records.
    pub(super) async fn upload_cluster(
        &self,
        before: &MetadataImage,
        time: TimestampMs,
    ) -> Result<(Arc<MetadataImage>, Reports), BrokerError> {
        let step = |scope| ReportTiersRequest {
            point_ms: time.get(),
            ..self.request(scope)
        };
        let starts = self.ask_all(step(UploadScope::Hold)).await;
        let mut state = self.ask_leaders(before, step(UploadScope::State)).await;
        let uploading = self.upload_keyspace(step(UploadScope::Keys), &mut state);
        let image = Box::pin(uploading).await?;
        let mut state = state.partitions;
        for (topic, key, _) in image.partitions() {
            if is_in_scope(topic, UploadScope::State) && before.assignment(key).is_none() {
                state.entry(key).or_insert_with(|| PartitionTiers {
                    list: RemoteLog::default().encode(),
                    ..PartitionTiers::default()
                });
            }
        }
        let markers = self.ask_leaders(&image, step(UploadScope::Markers)).await;
        let records = ReportTiersRequest {
            drops_open_transactions: markers.has_all(&image, UploadScope::Markers),
            ..step(UploadScope::Records)
        };
        let mut reports = self.ask_leaders(&image, records).await;
        mark_deletions(&mut reports, &starts, |key| {
            let topic = image.topic_by_id(key.topic);
            topic.is_some_and(|it| it.config.remote.is_uploaded)
        });
        reports.partitions.append(&mut state);
        let has_schemas =
            |it: &MetadataImage| it.topic_by_id(MetadataImage::SCHEMAS_TOPIC_ID).is_some();
        if has_schemas(&image) {
            let mut schemas = self.ask_leaders(&image, step(UploadScope::Schemas)).await;
            reports.partitions.append(&mut schemas.partitions);
        } else {
            self.confirm_image().await?;
            if has_schemas(&self.node.metadata.image()) {
                let message = "the first schema was registered during the restore point: retry";
                return Err(BrokerError::new(Reason::CoordinatorLoading, message));
            }
        }
        Ok((image, reports))
    }

    /// Replaces the report of the keyspace. Returns an image that has each topic to which a job has
    /// moved before the upload, and each from which one can have moved after it.
    async fn upload_keyspace(
        &self,
        request: ReportTiersRequest,
        state: &mut Reports,
    ) -> Result<Arc<MetadataImage>, BrokerError> {
        self.confirm_image().await?;
        let mut image = self.node.metadata.image();
        let key = PartitionKey {
            topic: MetadataImage::KEYS_TOPIC_ID,
            partition: PartitionId::new(0),
        };
        if image.assignment(key).is_none() {
            return Ok(image);
        }
        let mut report = None;
        for _ in 0..MAX_KEYSPACE_UPLOADS {
            let mut reports = self.ask_leaders(&image, request).await;
            self.confirm_image().await?;
            let earlier = std::mem::replace(&mut image, self.node.metadata.image());
            if earlier
                .topics()
                .all(|it| image.topic_by_id(it.id).is_some())
                || !reports.has_all(&image, UploadScope::Keys)
            {
                report = reports.partitions.remove(&key);
                break;
            }
        }
        let behind = PartitionTiers {
            is_behind: true,
            ..PartitionTiers::default()
        };
        state.partitions.insert(key, report.unwrap_or(behind));
        Ok(image)
    }

    /// Asks a second time if that may help, because an election would otherwise cost its partition
    /// a whole interval.
    async fn ask_leaders(&self, image: &MetadataImage, request: ReportTiersRequest) -> Reports {
        let started = Instant::now();
        let mut reports = self.ask_all(request).await;
        if !reports.has_all(image, request.upload()) && started.elapsed() < REPEAT_WITHIN {
            sleep(ELECTION_PAUSE).await;
            for (key, report) in self.ask_all(request).await.partitions {
                let first = reports.partitions.get(&key);
                if first.is_none_or(|it| it.is_behind && !report.is_behind) {
                    reports.partitions.insert(key, report);
                }
            }
        }
        reports
    }
}

impl Reports {
    fn has_all(&self, image: &MetadataImage, scope: UploadScope) -> bool {
        let mut wanted = image.partitions().filter(|it| is_in_scope(it.0, scope));
        wanted.all(|it| self.partitions.get(&it.1).is_some_and(|it| !it.is_behind))
    }
}

/// Counts the partitions as behind whose records were deleted despite the hold. The point can lack
/// the output of these records.
fn mark_deletions(
    reports: &mut Reports,
    starts: &Reports,
    is_uploaded: impl Fn(PartitionKey) -> bool,
) {
    for (key, report) in &mut reports.partitions {
        let held = starts.partitions.get(key).map_or(0, |it| it.log_start);
        let start = RemoteLog::decode(&report.list).map_or(0, |it| it.start().get());
        report.is_behind |= start > held && is_uploaded(*key);
    }
}

impl Cut {
    pub(super) fn new(image: &MetadataImage, reports: &Reports, previous: &[TopicPoint]) -> Self {
        let before: HashMap<_, _> = previous
            .iter()
            .map(|it| (topic_id(&it.topic_id), it))
            .collect();
        let restoring: Vec<_> = reports.restoring(image).map(|it| it.topic).collect();
        let mut topics: Vec<_> = image
            .topics()
            .filter(|it| {
                !it.is_cluster_metadata()
                    && it.id != MetadataImage::TRANSACTIONS_TOPIC_ID
                    && !restoring.contains(&it.id)
                    && state_data_key(it.key(PartitionId::new(0)))
                        .is_none_or(|data| !restoring.contains(&data.topic))
            })
            .collect();
        topics.sort_unstable_by_key(|it| (it.is_state_topic(), &it.name));
        let mut cut = Self {
            partitions_behind: restoring.len() as u32,
            ..Self::default()
        };
        for topic in topics {
            cut.add(topic, reports, before.get(&topic.id).copied());
        }
        cut
    }

    fn add(&mut self, topic: &Topic, reports: &Reports, before: Option<&TopicPoint>) {
        let mut point = TopicPoint {
            name: topic.name.to_string(),
            topic_id: topic.id.as_bytes().to_vec().into(),
            settings: HashMap::clone(&topic.settings),
            replica_choice: topic.replica_choice.into(),
            earlier_partition_counts: topic.earlier_partition_counts.clone(),
            replication_factor: topic
                .assignments
                .first()
                .map_or(1, |it| it.replication_factor as u32),
            gaps: (0..)
                .zip(&*topic.assignments)
                .filter_map(|(number, it)| Some((number, it.stored_gaps()?)))
                .collect(),
            ..TopicPoint::default()
        };
        for number in 0..topic.assignments.len() as u32 {
            let report = reports.partitions.get(&topic.key(PartitionId::new(number)));
            let is_behind = report.is_none_or(|it| it.is_behind);
            let newer = report.map(|it| (&it.list, Some(&it.unstable).filter(|it| !it.is_empty())));
            let older = before.and_then(|it| {
                let list = it.partitions.get(number as usize)?;
                Some((list, it.unstable.get(&number)))
            });
            // An incomplete upload of a coordinator's log can lack the state that replaces the
            // deleted records. A new leader can have an older list than the previous point.
            let usable = newer.filter(|newer| {
                !is_behind
                    || !topic.name.is_internal() && older.is_none_or(|it| end(it) <= end(*newer))
            });
            self.partitions_behind += u32::from(is_behind);
            self.repeats |= usable.is_none() && older.is_some();
            let epochs = match usable {
                Some(_) => report.and_then(|it| it.epochs.as_ref()),
                None => before.and_then(|it| it.epochs.get(&number)),
            };
            point.epochs.extend(epochs.map(|it| (number, it.clone())));
            let empty = RemoteLog::default().encode();
            let (list, unstable) = usable.or(older).unwrap_or((&empty, None));
            point.partitions.push(list.clone());
            point
                .unstable
                .extend(unstable.map(|it| (number, it.clone())));
        }
        self.topics.push(point);
    }
}

/// Returns the end of a list with its unstable objects.
fn end((list, unstable): (&Bytes, Option<&Bytes>)) -> Offset {
    RemoteLog::decode(unstable.unwrap_or(list))
        .map(|it| it.end())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_is_behind_if_its_start_has_moved_since_the_hold() {
        let key = PartitionKey {
            topic: topic_id(&[7; 16]),
            partition: PartitionId::new(0),
        };
        for (held, start, is_behind) in [
            (Some(5), 5, false),
            (Some(5), 6, true),
            (None, 0, false),
            (None, 5, true),
        ] {
            let (mut reports, mut starts) = (Reports::default(), Reports::default());
            let report = |log_start| PartitionTiers {
                list: RemoteLog::starting_at(Offset::new(start)).encode(),
                log_start,
                ..PartitionTiers::default()
            };
            reports.partitions.insert(key, report(0));
            starts.partitions.extend(held.map(|it| (key, report(it))));
            mark_deletions(&mut reports, &starts, |_| true);
            assert_eq!(reports.partitions[&key].is_behind, is_behind);
        }
    }
}
