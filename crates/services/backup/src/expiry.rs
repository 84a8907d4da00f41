//! Removes the expired restore points, with the directories that only they needed.

use std::collections::{BTreeSet, HashMap};

use futures::{TryStreamExt, stream};
use quipu_bucket::{PointName, partition_lists};
use quipu_metadata::MetadataImage;
use quipu_model::TimestampMs;
use quipu_proto::internal::v1::RestorePoint;
use quipu_remote::{Bucket, BucketError, Object, RemoteLog, topic_directory};
use uuid::Uuid;

use super::Tiering;

const MAX_CONCURRENT_DELETES: usize = 16;

impl Tiering {
    /// A point goes before the objects that it needs. A restore can need the oldest point, so the
    /// work ends as soon as one has begun.
    pub(super) async fn clean_up(
        &self,
        bucket: &dyn Bucket,
        newest: &RestorePoint,
        cluster: Uuid,
        expiry: TimestampMs,
    ) -> Result<(), BucketError> {
        let mut points = self.connection.lock().points.clone();
        points.sort_unstable();
        let Some(oldest) = oldest_kept(&points, cluster, expiry) else {
            return Ok(());
        };
        for point in points.iter().filter(|it| it.time < oldest) {
            if has_restore(&self.node.metadata.image()) {
                return Ok(());
            }
            bucket.delete(&point.path()).await?;
            self.connection.lock().points.retain(|it| it != point);
        }
        let unused = newest
            .unused_since_ms
            .iter()
            .filter(|it| *it.1 < oldest.get());
        for directory in unused.map(|it| it.0).collect::<BTreeSet<_>>() {
            let is_of_topic = directory.matches('/').count() == 1;
            if is_of_topic {
                for partition in bucket.list(directory).await?.directories {
                    delete_objects(bucket, &format!("{directory}/{partition}")).await?;
                }
            } else if !self.connection.lock().emptied.contains(directory) {
                delete_objects(bucket, directory).await?;
                self.connection.lock().emptied.insert(directory.clone());
            }
        }
        self.connection
            .lock()
            .emptied
            .retain(|it| newest.unused_since_ms.contains_key(it));
        Ok(())
    }
}

pub(super) fn has_restore(image: &MetadataImage) -> bool {
    image.topics().any(|it| it.restore.is_some())
}

async fn delete_objects(bucket: &dyn Bucket, directory: &str) -> Result<(), BucketError> {
    let listing = bucket.list(directory).await?;
    let own = listing
        .stored()
        .filter(|it| Object::epoch_in(it.0).is_some());
    let paths: Vec<_> = own.map(|it| Ok(format!("{directory}/{}", it.1))).collect();
    stream::iter(paths)
        .try_for_each_concurrent(MAX_CONCURRENT_DELETES, |path| async move {
            bucket.delete(&path).await
        })
        .await
}

/// Returns the time of the cluster's last point before `expiry`. That point has the state at the
/// start of the window, and replaces all earlier ones. The window of the points before a take-over
/// or an outage thus starts with the first point after it.
fn oldest_kept(points: &[PointName], cluster: Uuid, expiry: TimestampMs) -> Option<TimestampMs> {
    let last = points
        .iter()
        .rfind(|it| it.cluster == cluster && it.time < expiry)?;
    // After a reclaim, the points of the interim owner can need whatever the earlier ones did.
    let next = points
        .iter()
        .find(|it| it.cluster == cluster && it.time > last.time);
    let is_interim =
        |it: &PointName| last.time < it.time && next.is_some_and(|next| it.time < next.time);
    (!points.iter().any(is_interim)).then_some(last.time)
}

/// Returns the clusters whose directories a point uses or waits to delete.
pub(super) fn clusters_in(point: &RestorePoint) -> BTreeSet<Uuid> {
    let cluster_of = |directory: &str| Uuid::try_parse(directory.split('/').next()?).ok();
    let unused = point.unused_since_ms.keys();
    let mut clusters: BTreeSet<_> = unused.filter_map(|it| cluster_of(it)).collect();
    let lists = point.topics.iter().flat_map(|it| &it.partitions);
    for list in lists.filter_map(|it| RemoteLog::decode(it).ok()) {
        clusters.extend(list.origins().filter_map(cluster_of));
    }
    clusters
}

/// Returns the directories of deleted topics and of earlier clusters, with the time since which no
/// point has needed them. If a topic of an earlier cluster is in use, its partitions count singly.
pub(super) fn unused(
    mut directories: Vec<String>,
    name: &PointName,
    point: &RestorePoint,
    image: &MetadataImage,
    previous: &RestorePoint,
) -> Result<HashMap<String, i64>, BucketError> {
    let cluster = name.cluster.to_string();
    let mut used: BTreeSet<_> = image
        .topics()
        .map(|it| topic_directory(&cluster, it.id))
        .collect();
    for topic in &point.topics {
        let lists = partition_lists(name, topic)?;
        let origins = || lists.iter().flat_map(RemoteLog::origins);
        let parents: BTreeSet<_> = origins()
            .filter_map(|it| Some(it.rsplit_once('/')?.0))
            .collect();
        for parent in parents.iter().filter(|it| !it.starts_with(&cluster)) {
            directories.extend((0..lists.len()).map(|number| format!("{parent}/{number}")));
        }
        used.extend(origins().chain(parents).map(str::to_owned));
    }
    // A partition that has never reported can have objects in any directory of an earlier cluster.
    let is_known =
        |directory: &String| name.partitions_behind == 0 || directory.starts_with(&cluster);
    let unused = directories
        .into_iter()
        .filter(|it| !used.contains(it) && is_known(it));
    let since = |directory: &String| previous.unused_since_ms.get(directory).copied();
    Ok(unused
        .map(|it| (it.clone(), since(&it).unwrap_or(name.time.get())))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn point((time, cluster): (i64, u128)) -> PointName {
        PointName {
            time: TimestampMs::new(time),
            partitions_behind: 0,
            cluster: Uuid::from_u128(cluster),
            needs_since: TimestampMs::new(time),
        }
    }

    #[test]
    fn nothing_expires_between_the_last_point_before_a_reclaim_and_the_first_after_it() {
        let points = [(10, 1), (20, 1), (30, 2), (500, 1)].map(point);
        for (expiry, expected) in [(400, None), (501, Some(500))] {
            let oldest = oldest_kept(&points, Uuid::from_u128(1), TimestampMs::new(expiry));
            assert_eq!(oldest.map(TimestampMs::get), expected);
        }
    }

    #[test]
    fn the_points_of_an_earlier_cluster_stay_for_a_window_after_the_take_over() {
        let points = [(10, 1), (20, 1), (500, 2), (510, 2)].map(point);
        for (expiry, expected) in [(400, None), (500, None), (501, Some(500)), (511, Some(510))] {
            let oldest = oldest_kept(&points, Uuid::from_u128(2), TimestampMs::new(expiry));
            assert_eq!(oldest.map(TimestampMs::get), expected);
        }
    }
}
