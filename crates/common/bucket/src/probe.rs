//! Tries the operations that a cluster needs, before it relies on a bucket.
//!
//! The claims test conditional writes, because a cluster also works without them.

use bytes::Bytes;
use quipu_remote::{Bucket, BucketError};

/// Nodes that probe at the same time share the names. The first one to delete has read both.
const PROBE: &str = "probe";
const COPY: &str = "probe-copy";
/// A foreign key can fail the listing of the prefix itself.
const DIRECTORY: &str = "points";
const CONTENT: &[u8] = b"quipu";

/// Checks that the store and the credentials allow writing, reading, copying, listing and deleting.
pub async fn check_writable(bucket: &dyn Bucket) -> Result<(), BucketError> {
    bucket.put(PROBE, vec![Bytes::from_static(CONTENT)]).await?;
    let checked = check_stored(bucket).await;
    let deleted = (bucket.delete(COPY).await).and(bucket.delete(PROBE).await);
    checked.and(deleted.map_err(needed("deletions", "to remove expired records")))
}

async fn check_stored(bucket: &dyn Bucket) -> Result<(), BucketError> {
    let ranges = needed("reads of ranges", "to serve evicted records");
    let range = bucket.get(PROBE, Some(1..3)).await.map_err(&ranges)?;
    if range != CONTENT[1..3] {
        return Err(ranges(other_bytes(PROBE)));
    }
    let copies = needed("copies", "to restore a topic");
    bucket.copy(PROBE, COPY).await.map_err(&copies)?;
    if bucket.get(COPY, None).await.map_err(&copies)? != CONTENT {
        return Err(copies(other_bytes(COPY)));
    }
    let listed = bucket.list(DIRECTORY).await.map(drop);
    listed.map_err(needed("listings", "to find restore points"))
}

fn other_bytes(path: &str) -> BucketError {
    BucketError::corrupt(path, "the store returns other bytes")
}

fn needed(operation: &'static str, purpose: &'static str) -> impl Fn(BucketError) -> BucketError {
    move |error| {
        let message = format!("Quipu needs {operation} {purpose}, but the test failed: {error}");
        BucketError::new(error.kind, message)
    }
}

#[cfg(test)]
mod tests {
    use object_store::client::HttpResponse;
    use quipu_remote::BucketErrorKind;

    use super::*;
    use crate::{
        requests::build_google,
        scripted::{Scripted, answer, google},
        store::Store,
    };

    #[tokio::test]
    async fn a_sound_store_passes_and_keeps_no_object() {
        let store = Store::in_memory();
        check_writable(&store).await.unwrap();
        assert!(store.list("").await.unwrap().objects.is_empty());
    }

    #[tokio::test]
    async fn the_error_names_the_operation_that_a_store_lacks() {
        let done = || answer(200, &[], "");
        let refused = || answer(403, &[], "");
        let sound = || {
            [
                done(),
                answer(206, &[("content-range", "bytes 1-2/5")], "ui"),
                done(),
                answer(200, &[], "quipu"),
                answer(200, &[], "<ListBucketResult></ListBucketResult>"),
            ]
        };
        for (passed, lacked) in [
            (1, "reads of ranges"),
            (2, "copies"),
            (4, "listings"),
            (5, "deletions"),
        ] {
            let rest = [refused(), done(), done()];
            let answers: Vec<HttpResponse> = sound().into_iter().take(passed).chain(rest).collect();
            let store = Store::over(build_google(google(), Scripted::new(answers)).unwrap());
            let error = check_writable(&store).await.unwrap_err();
            let expected = format!("Quipu needs {lacked} ");
            assert!(error.message.starts_with(&expected), "{error}");
            assert_eq!(error.kind, BucketErrorKind::Refused);
        }
    }
}
