//! Moves the bucket from one cluster to another.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use futures::future::join_all;
use quipu_bucket::{
    INQUIRY_INTERVAL, answer_inquiry, check_writable, is_owner_alive, list_points, read_owner,
    write_owner,
};
use quipu_metadata::{BrokerError, BucketConfig, ClusterConfig};
use quipu_model::TimestampMs;
use quipu_proto::{
    internal::v1::{RestorePoint, metadata_record::Record},
    v1::{ReclaimBucketRequest, ReclaimBucketResponse},
};
use quipu_remote::{Bucket, BucketError};
use tokio::time::{Instant, sleep_until, timeout_at};
use uuid::Uuid;

use super::{Tiering, broker_error, claim::Proof, points::newest_intact, refused};

/// The time that a restore point can take.
const POINT_MARGIN: Duration = Duration::from_secs(120);

/// The number of looks for an inquiry that can overlap. Each has as many intervals to end.
const MAX_LOOKS: u32 = 16;

/// How a cluster treats the owner of a bucket that it takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LiveOwner {
    Stays,
    IsReplaced,
}

impl Tiering {
    /// Needs no quorum, and also runs while the bucket is read-only.
    pub(super) async fn answer_inquiries(&self) {
        self.wait_for_bucket().await;
        // A slow answer must not be cancelled, and a request that hangs must not delay the next.
        join_all((0..MAX_LOOKS).map(|turn| self.look_for_inquiries(turn))).await;
    }

    async fn look_for_inquiries(&self, turn: u32) {
        let mut next = Instant::now() + INQUIRY_INTERVAL * turn;
        loop {
            sleep_until(next).await;
            let started = Instant::now();
            // The turns stay apart after a pause of the process.
            while next <= started {
                next += INQUIRY_INTERVAL * MAX_LOOKS;
            }
            let (Ok(bucket), Ok(cluster)) = (self.bucket(), self.cluster_id()) else {
                continue;
            };
            // The routine check reports a bucket that fails.
            if let Ok(Ok(())) = timeout_at(next, answer_inquiry(&*bucket, cluster)).await {
                self.inquiry_latency_ms
                    .store(started.elapsed().as_millis() as u64, Relaxed);
            }
        }
    }

    pub(super) fn inquiry_latency_ms(&self) -> u64 {
        self.inquiry_latency_ms.load(Relaxed)
    }

    /// Succeeds if this cluster may write itself into the bucket as the owner. `advice` ends the
    /// refusal of a live owner.
    pub(super) async fn check_take_over(
        &self,
        bucket: &dyn Bucket,
        live_owner: LiveOwner,
        advice: &str,
    ) -> Result<(), BrokerError> {
        check_writable(bucket).await.map_err(broker_error)?;
        if live_owner == LiveOwner::IsReplaced {
            return Ok(());
        }
        let sign = sign_of_life(bucket, self.cluster_id()?, self.node.now()).await;
        match sign.map_err(broker_error)? {
            Some(Life::Shown(sign)) => {
                Err(refused(format!("{sign}, so nothing was changed: {advice}")))
            }
            // A stop shows nothing here, and another restore point would only start the time again.
            Some(Life::Assumed(sign)) => Err(refused(format!(
                "{sign}, so nothing was changed: stop all its nodes, and then wait until that time or add --force"
            ))),
            None => Ok(()),
        }
    }

    /// Undoes the take-over of this cluster's bucket.
    pub async fn reclaim(
        &self,
        request: ReclaimBucketRequest,
    ) -> Result<ReclaimBucketResponse, BrokerError> {
        let (bucket, cluster) = (self.bucket()?, self.cluster_id()?);
        self.confirm_image().await?;
        let owner = read_owner(&*bucket).await.map_err(broker_error)?;
        let owner = owner.ok_or_else(|| {
            refused("the bucket lacks the object `owner`, so no cluster has taken it over: see `quipu remote status`")
        })?;
        if owner == cluster {
            return Ok(ReclaimBucketResponse::default());
        }
        let points = list_points(&*bucket).await.map_err(broker_error)?;
        let has_points = points.iter().any(|it| it.cluster == cluster);
        let image = self.node.metadata.image();
        if !has_points && image.bucket_claim.number == 0 {
            return Err(refused(format!(
                "the bucket belongs to the cluster {owner}, and this cluster has never written to it: run the command on the cluster that has lost the bucket"
            )));
        }
        if image.cluster_config.bucket.is_read_only {
            return Err(refused(format!(
                "this cluster would take no restore points: reset {} first",
                BucketConfig::READ_ONLY
            )));
        }
        // An owner deletes the points of its predecessor before their objects.
        if !has_points && !request.force {
            return Err(refused(format!(
                "the bucket has no restore point of this cluster, so its owner {owner} can have deleted evicted records: check with `quipu remote verify`, and add --force only if the records of that owner are not needed"
            )));
        }
        if !request.dry_run {
            // An older copy of this cluster would leave the bucket without a writer.
            self.prove_claim(&*bucket, Proof::Thorough).await?;
            let live_owner = match request.force {
                true => LiveOwner::IsReplaced,
                false => LiveOwner::Stays,
            };
            let advice = "if that cluster has taken the bucket by mistake, stop it and retry";
            self.check_take_over(&*bucket, live_owner, advice).await?;
            write_owner(&*bucket, cluster).await.map_err(broker_error)?;
            tracing::warn!(previous_owner = %owner, "the cluster has reclaimed its bucket");
        }
        Ok(ReclaimBucketResponse {
            previous_owner: owner.to_string(),
        })
    }
}

/// Why another cluster seems to use the bucket, in words.
enum Life {
    Shown(String),
    Assumed(String),
}

async fn sign_of_life(
    bucket: &dyn Bucket,
    asker: Uuid,
    now: TimestampMs,
) -> Result<Option<Life>, BucketError> {
    let Some(owner) = read_owner(bucket).await?.filter(|it| *it != asker) else {
        return Ok(None);
    };
    let newest = newest_intact(bucket, &list_points(bucket).await?, owner).await?;
    let latency_ms = newest.as_ref().map_or(0, |it| it.1.inquiry_latency_ms);
    if let Some((name, point)) = newest.filter(|it| !it.1.answers_inquiries) {
        let overdue = next_point_overdue_at(name.time, &point);
        if now < overdue {
            return Ok(Some(Life::Assumed(format!(
                "the owner of the bucket, the cluster {owner}, has a version that cannot be asked, and counts as running until its next restore point is overdue at {}",
                overdue.to_rfc3339().unwrap_or_default()
            ))));
        }
    }
    let is_alive = is_owner_alive(bucket, asker, Duration::from_millis(latency_ms)).await?;
    let current = read_owner(bucket).await?.filter(|it| *it != asker);
    let running = current.filter(|it| is_alive || *it != owner);
    Ok(running.map(|it| {
        Life::Shown(format!(
            "the owner of the bucket, the cluster {it}, is running"
        ))
    }))
}

fn next_point_overdue_at(taken: TimestampMs, point: &RestorePoint) -> TimestampMs {
    let mut records = point.settings.iter().flat_map(|it| &it.records);
    let given = records.find_map(|it| match &it.record {
        Some(Record::ClusterConfigChanged(it)) => it.config.get(BucketConfig::POINT_INTERVAL),
        _ => None,
    });
    let default = ClusterConfig::default().bucket.point_interval.as_millis() as i64;
    let interval = given
        .and_then(|it| it.trim().parse().ok())
        .unwrap_or(default);
    let due = taken.get().saturating_add(interval);
    TimestampMs::new(due.saturating_add(POINT_MARGIN.as_millis() as i64))
}

#[cfg(test)]
mod tests {
    use quipu_bucket::{BucketOpener, ObjectStores, PointName};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_owner_that_cannot_answer_is_alive_until_its_point_is_overdue() {
        let directory = tempfile::tempdir().unwrap();
        let bucket = ObjectStores
            .open(directory.path().to_str().unwrap())
            .unwrap();
        let ([cluster, asker], time) = ([1, 2].map(Uuid::from_u128), TimestampMs::new(0));
        write_owner(&*bucket, cluster).await.unwrap();
        let name = PointName {
            time,
            partitions_behind: 0,
            cluster,
            needs_since: time,
        };
        for (answers_inquiries, minutes, is_alive) in
            [(false, 6, true), (false, 7, false), (true, 0, false)]
        {
            let point = RestorePoint {
                feature_level: 10,
                answers_inquiries,
                ..RestorePoint::default()
            };
            name.write(&*bucket, &point).await.unwrap();
            let sign = sign_of_life(&*bucket, asker, TimestampMs::new(minutes * 60_000)).await;
            assert_eq!(sign.unwrap().is_some(), is_alive, "after {minutes} minutes");
        }
    }
}
