//! Describes the bucket and its problems.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use quipu_bucket::PointName;
use quipu_metadata::{BucketConfig, MetadataImage};
use quipu_model::PartitionKey;
use quipu_proto::{
    peer::v1::UploadScope,
    v1::{BucketStatus, TopicTiers},
};

use super::{
    Tiering, Work, expiry::has_restore, losses::recoverable_topics, report::Reports, summary,
};

/// A failure that a retry ends within this time is not a problem.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// A point waits a minute for its uploads.
const MAX_POINT_DELAY: Duration = Duration::from_secs(120);
const MAX_PROBLEMS: usize = 10;

const LIST_TIMEOUT: Duration = Duration::from_secs(3);
pub(super) const PAUSED_NOTE: &str = "schedules and push subscriptions are paused: unless this is a drill, start them with `quipu cluster config --reset quipu.delivery.paused`";

pub fn delivery_note(image: &MetadataImage) -> Option<String> {
    image
        .cluster_config
        .bucket
        .is_delivery_paused
        .then(|| PAUSED_NOTE.to_owned())
}

impl Tiering {
    /// Returns the problems for the health of this node. The controller speaks for the points.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = self.own_problems();
        problems.extend(self.incomplete_point().filter(|_| self.is_controller()));
        problems
    }

    fn incomplete_point(&self) -> Option<String> {
        let image = self.node.metadata.image();
        let points = &self.connection.lock().points;
        let newest = points
            .iter()
            .rfind(|it| Some(it.cluster) == image.cluster_id)?;
        let behind = newest.partitions_behind;
        (behind > 0 && image.cluster_config.bucket.is_written()).then(|| {
            format!("the newest restore point has only older records of {behind} partition(s): once they have leaders and their uploads work, run `quipu remote save`")
        })
    }

    /// This does not affect the health, because a key needs a rolling restart, whose steps wait for
    /// a healthy cluster.
    fn unsaved_secrets(&self, image: &MetadataImage) -> Option<String> {
        let config = &image.cluster_config.bucket;
        let is_unsaved = self.key.is_none()
            && config.is_written()
            && !config.skips_secrets
            && self.settings_point(image).lacks_secrets;
        is_unsaved.then(|| {
            format!(
                "restore points have no users and no push subscriptions: give all nodes a --bucket-key-file to store them encrypted, or do without them with `quipu cluster config --set {}=true`",
                BucketConfig::SKIP_SECRETS
            )
        })
    }

    /// Returns one line for each problem of this node. A bucket that is down counts once.
    pub(super) fn own_problems(&self) -> Vec<String> {
        let mut failures = self.failures.lock().clone();
        let outage = self.connection.lock().problem.clone();
        // Only the failure of a recovery has another remedy than the end of the outage.
        failures.retain(|work, _| outage.is_none() || *work == Work::Recovery);
        let lasting = failures
            .into_iter()
            .filter(|it| it.1.0.elapsed() >= GRACE_PERIOD);
        let mut problems =
            Vec::from_iter(
                lasting
                    .take(MAX_PROBLEMS)
                    .map(|(work, (_, error))| match work {
                        Work::Point => format!("the restore point has failed: {error}"),
                        Work::Eviction => format!("no records leave the disk: {error}"),
                        Work::Recovery => format!("the recovery waits for the bucket: {error}"),
                        Work::Partition(key) => {
                            format!("the upload or restore of {} fails: {error}", self.name(key))
                        }
                        Work::Sweep(key) => {
                            format!(
                                "the sweep of the objects of {} fails: {error}",
                                self.name(key)
                            )
                        }
                    }),
            );
        if let Some(outage) = outage {
            problems.insert(0, outage);
            return problems;
        }
        let delay = self.point_due_since.lock().map(|it| it.elapsed());
        problems.extend(delay.filter(|it| *it >= MAX_POINT_DELAY).map(|it| {
            format!(
                "the restore point is overdue by {} s: check the speed of the bucket and the load of the nodes",
                it.as_secs()
            )
        }));
        let topics = self.node.table.snapshot();
        let replicas = topics
            .values()
            .flat_map(|it| it.running())
            .map(|it| &it.partition);
        let damaged = replicas.filter_map(|it| Some((it.key(), it.object_damage()?)));
        problems.extend(
            damaged
                .take(MAX_PROBLEMS)
                .map(|(key, damage)| format!("{}: {damage}", self.name(key))),
        );
        problems
    }

    fn name(&self, key: PartitionKey) -> String {
        let topic = self.node.topic_name(key.topic);
        topic.map_or_else(
            || key.to_string(),
            |topic| format!("partition {} of {topic}", key.partition),
        )
    }

    pub async fn status(&self) -> BucketStatus {
        let image = self.node.metadata.image();
        let Some(url) = image.cluster_config.bucket.url.clone() else {
            return BucketStatus {
                problems: self.problems(),
                ..BucketStatus::default()
            };
        };
        // During an outage, the last listing remains.
        let mut listed = None;
        let listing = tokio::time::timeout(LIST_TIMEOUT, async {
            let bucket = self.bucket().ok()?;
            let points = listed.insert(self.refresh_points(&*bucket).await.ok()?);
            recoverable_topics(&image, &*bucket, points).await.ok()
        });
        let (reports, recoverable) = tokio::join!(self.collect(UploadScope::Nothing), listing);
        let mut topics = BTreeMap::new();
        for (topic, key, _) in image.partitions() {
            let sum: &mut TopicTiers = topics.entry(topic.name.to_string()).or_default();
            let report = reports
                .partitions
                .get(&key)
                .and_then(|it| it.figures.clone())
                .unwrap_or_default();
            sum.partitions += 1;
            sum.local_bytes += report.local_bytes;
            sum.bucket_bytes += report.bucket_bytes;
            sum.objects += report.objects;
            sum.pending_bytes += report.pending_bytes;
            sum.evicted_records += report.evicted_records;
        }
        let mut notes = Vec::from_iter(delivery_note(&image));
        notes.extend(recoverable.ok().flatten().unwrap_or_default().into_values());
        if image.cluster_config.bucket.skips_missing {
            notes.push(format!(
                "restores leave out missing objects: reset {} once the restore is complete",
                BucketConfig::SKIP_MISSING
            ));
        }
        notes.extend(ineffective_settings(&image, &topics));
        let of_points = [self.incomplete_point(), self.unsaved_secrets(&image)];
        if self.connection.lock().is_conditional == Some(false) {
            notes.push("the store lacks conditional writes, so two copies of the cluster that start in the same moment can both write to it".to_owned());
        }
        let failed = listed.map(|points| failed_restores(&image, &reports, &points));
        let failed_restores = failed.unwrap_or_default();
        BucketStatus {
            url,
            read_only: image.cluster_config.bucket.is_read_only,
            topics: topics
                .into_iter()
                .map(|(topic, sum)| TopicTiers { topic, ..sum })
                .collect(),
            points: self.connection.lock().points.iter().map(summary).collect(),
            // The restore ends when the metadata says so.
            restoring_partitions: (reports.restoring(&image).count() as u32)
                .max(has_restore(&image).into()),
            problems: (failed_restores.iter().cloned())
                .chain(reports.problems)
                .chain(of_points.into_iter().flatten())
                .collect(),
            notes,
            failed_restores,
        }
    }
}

/// Describes the restores whose points have left the bucket. The deletion of a point can be under
/// way when a restore begins, and the owner of the bucket knows nothing of a drill.
fn failed_restores(image: &MetadataImage, reports: &Reports, points: &[PointName]) -> Vec<String> {
    // A restore that meets no fault has read its point in time, and can still end.
    if reports.problems.is_empty() {
        return Vec::new();
    }
    let topics = reports
        .restoring(image)
        .filter_map(|it| image.topic_by_id(it.topic));
    let lines = topics.filter_map(|topic| {
        let (name, restore) = (&topic.name, topic.restore.as_ref()?);
        let point = PointName::parse(&restore.point).filter(|it| !points.contains(it))?;
        let time = point.time.to_rfc3339().unwrap_or_default();
        match restore.copies {
            true if topic.is_state_topic() => None,
            true => Some(format!("the restore of topic {name} has failed, because the restore point of {time} has expired: run `quipu topic delete {name}`, and restore it from a later point")),
            false => Some(format!("the restore of the cluster has failed, because the restore point of {time} has expired: restore a later point into new nodes")),
        }
    });
    Vec::from_iter(BTreeSet::from_iter(lines))
}

/// Describes the topics whose settings cannot take effect.
fn ineffective_settings(
    image: &MetadataImage,
    tiers: &BTreeMap<String, TopicTiers>,
) -> Vec<String> {
    let mut notes = Vec::new();
    for topic in image.topics() {
        let (name, remote) = (topic.name.as_str(), topic.config.remote);
        if remote.is_tiered && !remote.is_uploaded {
            notes.push(format!(
                "topic {name} is tiered, but remote.log.copy.disable keeps its new records on the disks"
            ));
        }
        if topic.config.cleanup.compact && tiers.get(name).is_some_and(|it| it.evicted_records > 0)
        {
            notes.push(format!(
                "compaction keeps the records of topic {name} that are only in the bucket, and all its tombstones: to remove them, copy it to a new compacted topic"
            ));
        }
    }
    notes.sort_unstable();
    notes.truncate(MAX_PROBLEMS);
    notes
}
