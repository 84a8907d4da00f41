//! Names, lists, reads and writes restore points.

use std::collections::BTreeSet;

use prost::Message;
use quipu_model::{TimestampMs, TopicId};
use quipu_proto::internal::v1::{RestorePoint, TopicPoint};
use quipu_remote::{Bucket, BucketError, BucketErrorKind, RemoteLog};
use uuid::Uuid;

const DIRECTORY: &str = "points";

/// The name of a restore point. Names are ordered by their times.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PointName {
    /// The time at which the cluster began to collect the point.
    pub time: TimestampMs,
    /// The number of partitions for which the point has only older records.
    pub partitions_behind: u32,
    pub cluster: Uuid,
    /// The point names only objects that were in use at this time or later. It is before `time` if
    /// the point repeats a list of an earlier one.
    pub needs_since: TimestampMs,
}

impl PointName {
    pub fn path(&self) -> String {
        format!(
            "{DIRECTORY}/{:015}_{}_{}_{}",
            self.time.get(),
            self.partitions_behind,
            self.cluster,
            self.needs_since.get()
        )
    }

    /// Parses a path, or its last part.
    pub fn parse(path: &str) -> Option<Self> {
        let mut parts = path.rsplit('/').next()?.splitn(4, '_');
        Some(Self {
            time: TimestampMs::new(parts.next()?.parse().ok()?),
            partitions_behind: parts.next()?.parse().ok()?,
            cluster: parts.next()?.parse().ok()?,
            needs_since: TimestampMs::new(parts.next()?.parse().ok()?),
        })
    }

    pub async fn write(
        &self,
        bucket: &dyn Bucket,
        point: &RestorePoint,
    ) -> Result<(), BucketError> {
        let mut bytes = point.encode_to_vec();
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        bucket.put(&self.path(), vec![bytes.into()]).await
    }

    pub async fn read(&self, bucket: &dyn Bucket) -> Result<RestorePoint, BucketError> {
        let path = self.path();
        // The first transfer can have changed the bytes.
        for _ in 0..2 {
            let bytes = bucket.get(&path, None).await?;
            if let Some((body, crc)) = bytes.split_last_chunk()
                && !body.is_empty()
                && crc32fast::hash(body) == u32::from_le_bytes(*crc)
            {
                return RestorePoint::decode(body)
                    .map_err(|error| BucketError::corrupt(&path, error));
            }
        }
        Err(BucketError::corrupt(
            &path,
            "it does not match its checksum",
        ))
    }
}

/// Returns the restore points, the oldest first.
pub async fn list_points(bucket: &dyn Bucket) -> Result<Vec<PointName>, BucketError> {
    let names = bucket.list(DIRECTORY).await?.objects;
    let mut points: Vec<_> = names.iter().filter_map(|it| PointName::parse(it)).collect();
    points.sort_unstable();
    Ok(points)
}

/// Returns the directories of the topics of all clusters. Other directories are not Quipu's.
///
/// One foreign key such as `PREFIX//note` makes the library refuse the listing of the prefix. The
/// result then covers only the `known` clusters.
pub async fn list_topic_directories(
    bucket: &dyn Bucket,
    known: BTreeSet<Uuid>,
) -> Result<Vec<String>, BucketError> {
    let clusters = match bucket.list("").await {
        Ok(listing) => listing.directories,
        Err(error) if error.kind == BucketErrorKind::Refused => {
            known.iter().map(Uuid::to_string).collect()
        }
        Err(error) => return Err(error),
    };
    let mut found = Vec::new();
    for cluster in clusters {
        if Uuid::try_parse(&cluster).is_ok() {
            let topics = bucket.list(&cluster).await?.directories.into_iter();
            found.extend(
                topics
                    .filter(|it| TopicId::parse(it).is_some())
                    .map(|it| format!("{cluster}/{it}")),
            );
        }
    }
    found.sort_unstable();
    Ok(found)
}

/// Decodes the list of each partition of a topic.
pub fn partition_lists(
    name: &PointName,
    topic: &TopicPoint,
) -> Result<Vec<RemoteLog>, BucketError> {
    let lists = topic.partitions.iter().map(|it| RemoteLog::decode(it));
    lists
        .collect::<Result<_, _>>()
        .map_err(|error| BucketError::corrupt(&name.path(), error))
}

/// Appends the unstable objects to the lists of a point, as a restore needs them.
pub fn append_unstable(name: &PointName, point: &mut RestorePoint) -> Result<(), BucketError> {
    for topic in &mut point.topics {
        for (list, number) in topic.partitions.iter_mut().zip(0..) {
            if let Some(rest) = topic.unstable.remove(&number) {
                let whole = RemoteLog::decode(list)
                    .and_then(|it| it.followed_by(RemoteLog::decode(&rest)?))
                    .map_err(|error| BucketError::corrupt(&name.path(), error))?;
                *list = whole.encode();
            }
        }
    }
    Ok(())
}
