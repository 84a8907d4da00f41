//! Takes restore points.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use prost::Message;
use quipu_bucket::{PointName, list_topic_directories};
use quipu_metadata::{
    BrokerError, METADATA_KEY, MetadataImage, REDIS_LEVEL, contains_credentials, level_of,
};
use quipu_model::TimestampMs;
use quipu_proto::{
    internal::v1::{Records, RestorePoint, TopicRestoreChanged, metadata_record::Record},
    peer::v1::{PartitionTiers, UploadScope},
    v1::RestorePointSummary,
};
use quipu_remote::{Bucket, BucketError, RemoteLog};
use quipu_storage::io::Clock as _;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::{
    Tiering, Work, broker_error,
    claim::Proof,
    cut::Cut,
    expiry::{clusters_in, unused},
    refused,
    report::Reports,
    summary,
};

const TICK: Duration = Duration::from_millis(500);
const RETRY_BACKOFF: Duration = Duration::from_secs(5);
const ELECTION_PAUSE: Duration = Duration::from_secs(3);
const REPEAT_WITHIN: Duration = Duration::from_secs(20);
/// The time that a round may spend on deletions. The next round continues them.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(120);

impl Tiering {
    pub(super) fn is_controller(&self) -> bool {
        let metadata = self.node.table.replica(METADATA_KEY);
        metadata.is_some_and(|it| it.leadership().borrow().ready)
    }

    pub(super) async fn take_points(&self) {
        self.wait_for_bucket().await;
        loop {
            sleep(TICK).await;
            if self.is_controller() {
                self.finish_restores().await;
            }
            let image = self.node.metadata.image();
            if !self.is_controller() || !self.may_write() || is_restoring_cluster(&image) {
                self.note_result(Work::Point, Ok(()));
                continue;
            }
            let interval = image.cluster_config.bucket.point_interval;
            let newest = self
                .connection
                .lock()
                .points
                .iter()
                .rfind(|it| Some(it.cluster) == image.cluster_id)
                .copied();
            // A clock that was set back must not postpone the next points.
            if newest.is_some_and(|it| {
                self.node.now().get().abs_diff(it.time.get()) < interval.as_millis() as u64
            }) {
                continue;
            }
            let taken = self.take_point_and_clean_up().await;
            let has_failed = taken.is_err();
            self.note_result(Work::Point, taken.map_err(|it| it.message));
            if has_failed {
                sleep(RETRY_BACKOFF.min(interval)).await;
            }
        }
    }

    /// Ends the restores of the topics whose partitions all have their records.
    async fn finish_restores(&self) {
        if self
            .node
            .metadata
            .image()
            .topics()
            .all(|it| it.restore.is_none())
        {
            *self.source.lock().await = None;
            return;
        }
        let (reports, image) = (
            self.collect(UploadScope::Nothing).await,
            self.node.metadata.image(),
        );
        let waiting: BTreeSet<_> = reports.restoring(&image).map(|key| key.topic).collect();
        let mut done: Vec<_> = image
            .topics()
            .filter(|it| it.restore.is_some() && !waiting.contains(&it.id))
            .map(|it| it.id)
            .collect();
        done.sort_unstable();
        let end = |id: quipu_model::TopicId| {
            Record::TopicRestoreChanged(TopicRestoreChanged {
                topic_id: id.as_bytes().to_vec().into(),
                restore: None,
            })
        };
        if let Ok(controller) = self.node.controller() {
            // The next round tries again.
            drop(
                controller
                    .commit_plan(&image, done.into_iter().map(end).collect())
                    .await,
            );
        }
    }

    pub(crate) async fn create_point(&self) -> Result<RestorePointSummary, BrokerError> {
        Ok(summary(&self.take_point().await?.0))
    }

    async fn take_point_and_clean_up(&self) -> Result<(), BrokerError> {
        let (name, point) = self.take_point().await?;
        let image = self.node.metadata.image();
        // A restore can need the oldest point.
        let Some(now) = self
            .node
            .clock
            .confirmed()
            .filter(|_| image.topics().all(|it| it.restore.is_none()))
        else {
            return Ok(());
        };
        let window = image.cluster_config.bucket.restore_window;
        let expiry = name
            .time
            .min(TimestampMs::new(now.get() - window.as_millis() as i64));
        let bucket = self.bucket()?;
        let cleaning = tokio::time::timeout(
            CLEANUP_TIMEOUT,
            self.clean_up(&*bucket, &point, name.cluster, expiry),
        );
        cleaning.await.unwrap_or(Ok(())).map_err(broker_error)
    }

    async fn take_point(&self) -> Result<(PointName, RestorePoint), BrokerError> {
        let bucket = self.writable_bucket(Proof::Routine).await?;
        // A point from the future would stay the newest one.
        let time = self.node.clock.confirmed().ok_or_else(|| {
            refused("no majority of the nodes confirms the time: synchronize their clocks")
        })?;
        let cluster = self.cluster_id()?;
        let points = self.refresh_points(&*bucket).await.map_err(broker_error)?;
        let previous = newest_intact(&*bucket, &points, cluster).await;
        let previous = previous.map_err(broker_error)?;
        let mut older = None;
        if previous
            .as_ref()
            .is_some_and(|it| it.0.partitions_behind > 0)
        {
            let mut complete = points.clone();
            complete.retain(|it| it.partitions_behind == 0);
            older = newest_intact(&*bucket, &complete, cluster)
                .await
                .map_err(broker_error)?;
        }
        let mut known = previous
            .as_ref()
            .map(|it| clusters_in(&it.1))
            .unwrap_or_default();
        known.extend(points.iter().map(|it| it.cluster).chain([cluster]));
        let directories = list_topic_directories(&*bucket, known)
            .await
            .map_err(broker_error)?;
        // The image has each topic that has a directory, unless that topic is deleted.
        let (image, reports) = self.upload_cluster().await?;
        let sources = || previous.iter().chain(&older);
        let complete = sources().find(|it| it.0.partitions_behind == 0);
        let cut = Cut::new(&image, &reports, time, previous.as_ref(), complete);
        let mut repeated: Vec<_> = sources().map(|it| it.0).collect();
        repeated.retain(|it| cut.needs_since < time && cut.needs_since <= it.time);
        let name = PointName {
            time,
            partitions_behind: cut.partitions_behind,
            cluster,
            needs_since: cut.needs_since,
        };
        let mut point = RestorePoint {
            topics: cut.topics,
            waiting: cut.waiting,
            ..self.settings_point(&image)
        };
        let previous = previous.map(|it| it.1).unwrap_or_default();
        point.unused_since_ms =
            unused(directories, &name, &point, &image, &previous).map_err(broker_error)?;
        self.writable_bucket(Proof::NewClaim).await?;
        // Until this point is stored, only the earlier ones protect the lists that it repeats.
        if !repeated.is_empty() {
            let points = self.refresh_points(&*bucket).await.map_err(broker_error)?;
            if !repeated.iter().all(|it| points.contains(it)) {
                return Err(refused(
                    "an earlier restore point has expired meanwhile: retry",
                ));
            }
        }
        name.write(&*bucket, &point).await.map_err(broker_error)?;
        self.connection.lock().points.push(name);
        Ok((name, point))
    }

    /// Uploads the state of the coordinators before the records on which it can depend. Returns the
    /// reports with an image that has the topics of these records.
    async fn upload_cluster(&self) -> Result<(Arc<MetadataImage>, Reports), BrokerError> {
        self.confirm_image().await?;
        let before = self.node.metadata.image();
        if is_restoring_cluster(&before) {
            return Err(refused(
                "the cluster is being restored: wait until that is complete",
            ));
        }
        let mut state = self
            .upload_all(&before, UploadScope::State)
            .await
            .partitions;
        self.confirm_image().await?;
        let image = self.node.metadata.image();
        for (topic, key, _) in image.partitions() {
            if topic.name.is_internal() && before.assignment(key).is_none() {
                state.entry(key).or_insert_with(|| PartitionTiers {
                    list: RemoteLog::default().encode(),
                    ..PartitionTiers::default()
                });
            }
        }
        let mut reports = self.upload_all(&image, UploadScope::Records).await;
        reports.partitions.append(&mut state);
        Ok((image, reports))
    }

    /// Asks the leaders a second time if that may help, because an election would otherwise cost
    /// its partition a whole interval.
    async fn upload_all(&self, image: &MetadataImage, scope: UploadScope) -> Reports {
        let started = Instant::now();
        let mut reports = self.collect(scope).await;
        let wanted = image
            .partitions()
            .filter(|it| it.0.name.is_internal() == (scope == UploadScope::State));
        let is_behind = |key| reports.partitions.get(&key).is_none_or(|it| it.is_behind);
        if wanted.map(|it| it.1).any(is_behind) && started.elapsed() < REPEAT_WITHIN {
            sleep(ELECTION_PAUSE).await;
            for (key, report) in self.collect(scope).await.partitions {
                if !report.is_behind || !reports.partitions.contains_key(&key) {
                    reports.partitions.insert(key, report);
                }
            }
        }
        reports
    }

    /// Waits until this node's image has all earlier changes. The controller needs no write.
    pub(super) async fn confirm_image(&self) -> Result<(), BrokerError> {
        let Some(metadata) = self
            .node
            .table
            .replica(METADATA_KEY)
            .filter(|_| self.is_controller())
        else {
            return self.node.controller()?.catch_up().await;
        };
        metadata
            .confirm_leadership(metadata.leader().1, RETRY_BACKOFF)
            .await?;
        let end = *metadata.high_watermark().borrow();
        let _ = self
            .node
            .metadata
            .applied()
            .wait_for(|applied| *applied >= end)
            .await;
        Ok(())
    }

    /// Returns a point without topics. Nodes, claims and producer ids belong to this cluster alone.
    pub(super) fn settings_point(&self, image: &MetadataImage) -> RestorePoint {
        let mut records = image.to_snapshot().records;
        records.retain(|it| {
            !matches!(
                it.record,
                Some(
                    Record::ClusterFormed(_)
                        | Record::BucketClaimed(_)
                        | Record::ProducerIdsReserved(_)
                        | Record::Node(_)
                        | Record::NodeStateChanged(_)
                        | Record::NodeDraining(_)
                        | Record::TopicCreated(_)
                        | Record::TopicRestoreChanged(_)
                )
            )
        });
        // The lowest possible level keeps the point readable after a rollback.
        let levels = records
            .iter()
            .filter_map(|it| it.record.as_ref())
            .map(level_of);
        let feature_level = levels.fold(REDIS_LEVEL, u32::max);
        let mut secrets = Records::default();
        for record in &mut records {
            if contains_credentials(&record.encode_to_vec()) {
                secrets.records.push(record.clone());
                match &mut record.record {
                    Some(Record::GroupConfigChanged(group)) => group
                        .config
                        .retain(|name, _| !quipu_metadata::is_push_setting(name)),
                    other => *other = None,
                }
            }
        }
        records.retain(|it| it.record.is_some());
        let has_secrets = !secrets.records.is_empty();
        let encrypted = self
            .key
            .as_ref()
            .filter(|_| has_secrets)
            .and_then(|key| key.encrypt(&secrets));
        RestorePoint {
            feature_level,
            settings: Some(Records { records }),
            lacks_secrets: has_secrets && encrypted.is_none(),
            encrypted_secrets: encrypted.unwrap_or_default().into(),
            ..RestorePoint::default()
        }
    }
}

/// Returns the newest point of a cluster that can be read.
async fn newest_intact(
    bucket: &dyn Bucket,
    points: &[PointName],
    cluster: Uuid,
) -> Result<Option<(PointName, RestorePoint)>, BucketError> {
    for name in points.iter().rev().filter(|it| it.cluster == cluster) {
        match name.read(bucket).await {
            Err(error) if error.is_damage() => tracing::warn!(%error, "skipped a restore point"),
            read => return Ok(Some((*name, read?))),
        }
    }
    Ok(None)
}

/// A point would be the newest one, and lack topics.
fn is_restoring_cluster(image: &MetadataImage) -> bool {
    image
        .topics()
        .filter_map(|it| it.restore.as_ref())
        .any(|it| !it.copies)
}
