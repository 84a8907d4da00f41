//! The object that names the one cluster that may write to a prefix.

use quipu_remote::{Bucket, BucketError, BucketErrorKind};
use uuid::Uuid;

const OWNER: &str = "owner";

/// Returns `None` if the prefix has no owner.
pub async fn read_owner(bucket: &dyn Bucket) -> Result<Option<Uuid>, BucketError> {
    match bucket.get(OWNER, None).await {
        Ok(bytes) => Uuid::try_parse_ascii(bytes.trim_ascii())
            .map(Some)
            .map_err(|_| BucketError::corrupt(OWNER, "it is not the id of a cluster")),
        Err(error) if error.kind == BucketErrorKind::Missing => Ok(None),
        Err(error) => Err(error),
    }
}

pub async fn write_owner(bucket: &dyn Bucket, cluster: Uuid) -> Result<(), BucketError> {
    bucket.put(OWNER, vec![format!("{cluster}\n").into()]).await
}

/// Makes a cluster the owner of a prefix that has none. Returns whether it is the owner.
pub async fn create_owner(bucket: &dyn Bucket, cluster: Uuid) -> Result<bool, BucketError> {
    let is_created = bucket.create(OWNER, format!("{cluster}\n").into()).await?;
    Ok(is_created || read_owner(bucket).await? == Some(cluster))
}
