//! Checks that the bucket has the objects of a restore point.

use std::collections::{HashMap, HashSet};

use futures::{StreamExt, TryStreamExt, stream};
use quipu_proto::internal::v1::TopicPoint;
use quipu_remote::{Bucket, BucketError, Footer, RemoteLog};

use crate::{PointName, partition_lists};

const MAX_CONCURRENT_PARTITIONS: usize = 32;
/// A listing costs about as much as ten reads.
const MAX_READS_WITHOUT_LISTING: usize = 10;

/// Returns a line for each partition that lacks an object. Objects that `checked` names too are
/// left out, so a check of all points looks at each object once.
///
/// # Errors
/// Returns an error if a list is corrupt, or if the bucket does not answer.
pub async fn find_lacking_partitions(
    bucket: &dyn Bucket,
    name: &PointName,
    topics: &[TopicPoint],
    checked: &[TopicPoint],
) -> Result<Vec<String>, BucketError> {
    let checked: HashMap<_, _> = checked.iter().map(|it| (&it.topic_id[..], it)).collect();
    let mut checks = Vec::new();
    for topic in topics {
        let other = checked.get(&topic.topic_id[..]);
        for (number, list) in partition_lists(name, topic)?.into_iter().enumerate() {
            let known = other.and_then(|it| RemoteLog::decode(it.partitions.get(number)?).ok());
            let label = format!("partition {number} of {}", topic.name);
            checks.push(check_list(bucket, label, list, known.unwrap_or_default()));
        }
    }
    let checking = stream::iter(checks).buffered(MAX_CONCURRENT_PARTITIONS);
    let found: Vec<_> = checking.try_collect().await?;
    Ok(found.into_iter().flatten().collect())
}

async fn check_list(
    bucket: &dyn Bucket,
    label: String,
    list: RemoteLog,
    known: RemoteLog,
) -> Result<Option<String>, BucketError> {
    let mut wanted = list.objects().to_vec();
    wanted.retain(|it| known.objects_from(it.base).first() != Some(it));
    let mut listed = HashSet::new();
    if wanted.len() > MAX_READS_WITHOUT_LISTING {
        for directory in list.origins() {
            let names = bucket.list(directory).await?.objects;
            listed.extend(names.iter().map(|name| format!("{directory}/{name}")));
        }
    }
    for object in wanted {
        let path = list.path("", &object);
        if !listed.contains(&path)
            && let Err(error) = Footer::read(bucket, &path, &object).await
        {
            return match error.is_damage() {
                true => Ok(Some(format!("{label}: {error}"))),
                false => Err(error),
            };
        }
    }
    Ok(None)
}
