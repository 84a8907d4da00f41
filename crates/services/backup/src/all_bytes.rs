//! Reads each object that a restore point names.

use std::collections::HashSet;

use quipu_bucket::{PointName, list_points, partition_lists};
use quipu_proto::v1::VerifyBucketResponse;
use quipu_remote::{Bucket, BucketError, Footer, Object};
use tokio::time::Instant;

use super::{
    audit::{STEP, describe_remaining},
    read_whole,
};

/// One point can name terabytes, so a call ends within it. The position for the next call has the
/// time of the point, and the number of an object in these low bits.
const NUMBER_BITS: u32 = 22;

struct NamedObject {
    topic: String,
    partition: usize,
    path: String,
    object: Object,
}

/// Reads the objects from a position on for a few seconds. An object counts for the first point
/// that names it.
pub(super) async fn read_points(
    bucket: &dyn Bucket,
    from: u64,
) -> Result<VerifyBucketResponse, BucketError> {
    let points = list_points(bucket).await?;
    let start_of = |name: &PointName| name.time.get().unsigned_abs() << NUMBER_BITS;
    let first = points.partition_point(|it| start_of(it) < from >> NUMBER_BITS << NUMBER_BITS);
    let mut known = match points[..first].last() {
        Some(name) => paths(objects_of(bucket, name).await.unwrap_or_default()),
        None => HashSet::new(),
    };
    let (mut response, mut found) = (VerifyBucketResponse::default(), Vec::new());
    let started = Instant::now();
    'points: for name in &points[first..] {
        let objects = match objects_of(bucket, name).await {
            Err(error) if error.is_damage() => {
                found.push((*name, error.message));
                Vec::new()
            }
            objects => objects?,
        };
        for (named, number) in objects.iter().zip(0_u64..) {
            let position = (number < 1 << NUMBER_BITS).then(|| start_of(name) + number);
            if position.is_some_and(|it| it < from) {
                continue;
            }
            let has_advanced = response.objects > 0 || name.time > points[first].time;
            if has_advanced && position.is_some() && started.elapsed() >= STEP {
                response.next_offset = position;
                break 'points;
            }
            if known.contains(&named.path) {
                continue;
            }
            match Footer::verify(bucket, &named.path, &named.object).await {
                Err(error) if error.is_damage() => {
                    let (partition, topic) = (named.partition, &named.topic);
                    found.push((*name, format!("partition {partition} of {topic}: {error}")));
                }
                read => read?,
            }
            response.objects += 1;
            response.bytes += u64::from(named.object.data_bytes);
        }
        known = paths(objects);
    }
    response.problems = describe_remaining(bucket, found).await?;
    Ok(response)
}

async fn objects_of(
    bucket: &dyn Bucket,
    name: &PointName,
) -> Result<Vec<NamedObject>, BucketError> {
    let mut objects = Vec::new();
    for topic in read_whole(bucket, name).await?.topics {
        for (partition, list) in partition_lists(name, &topic)?.into_iter().enumerate() {
            objects.extend(list.objects().iter().map(|object| NamedObject {
                topic: topic.name.clone(),
                partition,
                path: list.path("", object),
                object: *object,
            }));
        }
    }
    Ok(objects)
}

fn paths(objects: Vec<NamedObject>) -> HashSet<String> {
    objects.into_iter().map(|it| it.path).collect()
}
