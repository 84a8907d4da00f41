//! Finds and remembers named objects that are missing or corrupt.

use std::time::Duration;

use futures::future::BoxFuture;
use quipu_model::Offset;
use quipu_remote::{BucketError, Footer, Object};
use tokio::time::Instant;

use super::{Place, RemoteError};
use crate::Partition;

const MAX_REMEMBERED: usize = 16;
/// The time after which a check reports its progress.
const STEP: Duration = Duration::from_secs(2);

/// The result of checking some objects.
#[derive(Clone, Debug, Default)]
pub struct Verified {
    pub objects: u64,
    pub bytes: u64,
    /// One line for each damaged object.
    pub problems: Vec<String>,
    /// The offset at which the check continues. `None` after the last object.
    pub next: Option<Offset>,
}

impl Partition {
    /// Checks objects from an offset on for a few seconds: their footers, or all of their bytes.
    ///
    /// # Errors
    /// Returns an error if this replica does not lead, or if the bucket does not answer.
    pub fn verify_objects(
        &self,
        from: Offset,
        reads_all: bool,
    ) -> BoxFuture<'_, Result<Verified, RemoteError>> {
        Box::pin(async move {
            self.leading_with_list()?;
            let (list, place, started) = (self.log().remote(), self.place()?, Instant::now());
            let mut verified = Verified::default();
            for object in list.objects_from(from) {
                match check(
                    &place,
                    &list.path(&place.directory, object),
                    object,
                    reads_all,
                )
                .await
                {
                    Ok(()) if reads_all => self.forget_damage(|it| it.0 == *object),
                    Ok(()) => self.forget_damage(|it| {
                        it.0 == *object && it.1.kind == quipu_remote::BucketErrorKind::Missing
                    }),
                    Err(error) if error.is_damage() => {
                        self.note_damage(object, &error);
                        verified.problems.push(self.describe_damage(object, &error));
                    }
                    Err(error) => return Err(error.into()),
                }
                verified.objects += 1;
                verified.bytes += u64::from(object.data_bytes);
                if started.elapsed() >= STEP {
                    verified.next = Some(object.next);
                    break;
                }
            }
            Ok(verified)
        })
    }

    /// Describes the first named object that this replica has found missing or corrupt.
    pub fn object_damage(&self) -> Option<String> {
        self.damaged_objects()
            .first()
            .map(|(object, error)| self.describe_damage(object, error))
    }

    fn describe_damage(&self, object: &Object, error: &BucketError) -> String {
        let remedy = match self.is_on_disk(object) {
            true => "the leader uploads them again".to_owned(),
            false => format!(
                "put the object back and run `quipu remote verify --all-bytes`, or delete the records before offset {}",
                object.next
            ),
        };
        format!(
            "{error}; it has the offsets {} to {}: {remedy}",
            object.base,
            object.next.get() - 1
        )
    }

    pub(super) fn note_damage(&self, object: &Object, error: &BucketError) {
        let mut damaged = self.inner().uploads.damaged.lock();
        if error.is_damage()
            && damaged.len() < MAX_REMEMBERED
            && damaged.iter().all(|it| it.0 != *object)
        {
            damaged.push((*object, error.clone()));
        }
    }

    /// Returns the offset from which an upload replaces the damaged objects that the disk can
    /// supply.
    pub(super) fn replaceable_damage(&self) -> Option<Offset> {
        let local = self
            .damaged_objects()
            .into_iter()
            .filter(|it| self.is_on_disk(&it.0));
        local.map(|it| it.0.base).min()
    }

    fn is_on_disk(&self, object: &Object) -> bool {
        let tiers = self.tiers();
        object.base.max(tiers.log_start) >= tiers.local_start
            && object.base >= tiers.remote.adopted_end()
    }

    fn damaged_objects(&self) -> Vec<(Object, BucketError)> {
        self.forget_damage(|it| self.log().remote().objects_from(it.0.base).first() != Some(&it.0));
        self.inner().uploads.damaged.lock().clone()
    }

    fn forget_damage(&self, is_over: impl Fn(&(Object, BucketError)) -> bool) {
        self.inner()
            .uploads
            .damaged
            .lock()
            .retain(|it| !is_over(it));
    }
}

async fn check(
    place: &Place,
    path: &str,
    object: &Object,
    reads_all: bool,
) -> Result<(), BucketError> {
    let footer = Footer::read(&*place.bucket, path, object).await?;
    for block in footer.blocks.iter().filter(|_| reads_all) {
        block.read(&*place.bucket, path).await?;
    }
    Ok(())
}
