//! Checks that restore points can be restored.

use std::time::Duration;

use quipu_bucket::{PointName, find_lacking_partitions, list_points};
use quipu_proto::{internal::v1::TopicPoint, v1::VerifyBucketResponse};
use quipu_remote::{Bucket, BucketError};
use tokio::time::{Instant, timeout};

use super::read_whole;

/// The time after which a check of all points reports its progress.
pub(super) const STEP: Duration = Duration::from_secs(2);
const PLAN_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_LINES: usize = 10;

/// Checks the points from a time on for a few seconds.
pub(super) async fn verify_points(
    bucket: &dyn Bucket,
    from_ms: u64,
) -> Result<VerifyBucketResponse, BucketError> {
    let (points, started) = (list_points(bucket).await?, Instant::now());
    let first = points.partition_point(|it| it.time.get().unsigned_abs() < from_ms);
    let mut checked = match points[..first].last() {
        Some(name) => read_whole(bucket, name).await.unwrap_or_default().topics,
        None => Vec::new(),
    };
    let (mut found, mut next_offset) = (Vec::new(), None);
    for name in &points[first..] {
        if started.elapsed() >= STEP && name.time > points[first].time {
            next_offset = Some(name.time.get().unsigned_abs());
            break;
        }
        let lines = match read_whole(bucket, name).await {
            Ok(point) => {
                let lines = find_lacking_partitions(bucket, name, &point.topics, &checked).await?;
                checked = point.topics;
                lines
            }
            Err(error) if error.is_damage() => vec![error.message],
            Err(error) => return Err(error),
        };
        found.extend(shortened(lines).into_iter().map(|line| (*name, line)));
    }
    Ok(VerifyBucketResponse {
        problems: describe_remaining(bucket, found).await?,
        next_offset,
        ..VerifyBucketResponse::default()
    })
}

/// Returns a line for each finding, unless its point has expired.
pub(super) async fn describe_remaining(
    bucket: &dyn Bucket,
    mut found: Vec<(PointName, String)>,
) -> Result<Vec<String>, BucketError> {
    // A point goes before its objects, so one that has just expired is not in this listing.
    if !found.is_empty() {
        let remaining = list_points(bucket).await?;
        found.retain(|it| remaining.contains(&it.0));
    }
    let problems = found.into_iter().map(|(name, line)| {
        let time = name.time.to_rfc3339().unwrap_or_default();
        format!("the restore point of {time}: {line}")
    });
    Ok(problems.collect())
}

/// Returns the notes for the plan of a restore of these topics.
pub(super) async fn lacking_notes(
    bucket: &dyn Bucket,
    name: &PointName,
    topics: &[TopicPoint],
) -> Vec<String> {
    match timeout(
        PLAN_TIMEOUT,
        find_lacking_partitions(bucket, name, topics, &[]),
    )
    .await
    {
        Ok(Ok(lines)) => shortened(lines),
        Ok(Err(error)) => vec![format!("the objects of the point are not checked: {error}")],
        Err(_) => vec![format!(
            "the objects of the point are not checked, because that takes longer than {PLAN_TIMEOUT:?}"
        )],
    }
}

fn shortened(mut lines: Vec<String>) -> Vec<String> {
    if let more @ 1.. = lines.len().saturating_sub(MAX_LINES) {
        lines.truncate(MAX_LINES);
        lines.push(format!("{more} further partition(s) lack objects"));
    }
    lines
}
