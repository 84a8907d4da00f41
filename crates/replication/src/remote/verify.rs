//! Finds and remembers named objects that are missing or corrupt.

use std::{collections::HashSet, time::Duration};

use futures::future::BoxFuture;
use quipu_model::Offset;
use quipu_remote::{BucketError, BucketErrorKind, Footer, Object, RemoteLog};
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
                match self.check_object(&place, &list, object, reads_all).await {
                    Ok(()) => {}
                    Err(error) if error.is_damage() => {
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

    /// Looks again for the objects that were missing. A leader also compares its list with the
    /// bucket, unless it has done so within `interval`.
    ///
    /// # Errors
    /// Returns an error if the bucket does not answer.
    pub fn find_missing_objects(
        &self,
        interval: Duration,
    ) -> BoxFuture<'_, Result<(), BucketError>> {
        Box::pin(async move {
            let (list, checked_at) = (self.log().remote(), &self.inner().uploads().checked_at);
            if list.objects().is_empty() {
                return Ok(());
            }
            let (place, mut suspects) = (self.place()?, self.missing_objects());
            let is_due = checked_at.lock().is_none_or(|it| it.elapsed() >= interval);
            let compares = is_due && self.is_leader();
            if compares {
                suspects.extend(unlisted(&place, &list).await?);
            }
            // A listing can miss a new object, so only a read proves that it is gone.
            for object in suspects {
                if self.can_remember(&object)
                    && let Err(error) = self.check_object(&place, &list, &object, false).await
                    && !error.is_damage()
                {
                    return Err(error);
                }
            }
            if compares {
                *checked_at.lock() = Some(Instant::now());
            }
            Ok(())
        })
    }

    /// Checks that the bucket has the records of a tiered partition, before a move removes one of
    /// its replicas. New replicas copy only the newest segments. Must be called on the leader.
    ///
    /// # Errors
    /// Returns an error if the bucket does not answer, or lacks records that a disk can have.
    pub fn confirm_objects(&self) -> BoxFuture<'_, Result<(), RemoteError>> {
        Box::pin(async move {
            self.leading_with_list()?;
            self.find_missing_objects(Duration::ZERO).await?;
            let adopted_end = self.log().remote().adopted_end();
            let mut damaged = self.damaged_objects().into_iter();
            match damaged.find(|it| it.0.base >= adopted_end) {
                Some((_, error)) => Err(error.into()),
                None => Ok(()),
            }
        })
    }

    /// Returns the named objects that this replica has found missing.
    pub fn missing_objects(&self) -> Vec<Object> {
        let damaged = self.damaged_objects().into_iter();
        let missing = damaged.filter(|it| it.1.kind == BucketErrorKind::Missing);
        missing.map(|it| it.0).collect()
    }

    /// Returns the first offset from `from` on that is not known to be only in a damaged object.
    pub fn skip_lost_objects(&self, mut from: Offset) -> Offset {
        let mut lost = self.damaged_objects();
        lost.retain(|it| !self.is_on_disk(&it.0));
        while let Some((object, _)) = lost
            .iter()
            .find(|it| (it.0.base..it.0.next).contains(&from))
        {
            from = object.next;
        }
        from
    }

    /// Checks the footer of an object, or all of its bytes, and remembers the result.
    pub(super) async fn check_object(
        &self,
        place: &Place,
        list: &RemoteLog,
        object: &Object,
        reads_all: bool,
    ) -> Result<(), BucketError> {
        let path = list.path(&place.directory, object);
        let checked = check(place, &path, object, reads_all).await;
        checked.inspect_err(|error| self.note_damage(object, error))?;
        self.forget_damage(|it| {
            it.0 == *object && (reads_all || it.1.kind == BucketErrorKind::Missing)
        });
        Ok(())
    }

    pub(super) fn is_corrupt(&self, object: &Object) -> bool {
        let damaged = self.inner().uploads().damaged.lock();
        let mut own = damaged.iter().filter(|it| it.0 == *object);
        own.any(|it| it.1.kind == BucketErrorKind::Corrupt)
    }

    /// Describes the first named object that this replica has found missing or corrupt.
    pub fn object_damage(&self) -> Option<String> {
        self.damaged_objects()
            .first()
            .map(|(object, error)| self.describe_damage(object, error))
    }

    fn describe_damage(&self, object: &Object, error: &BucketError) -> String {
        let remedy = match self.is_on_disk(object) {
            true if self.is_leader() => "the leader uploads them again".to_owned(),
            true => "this replica has them: if the problem stays, let it lead with `quipu cluster transfer-leader`".to_owned(),
            false => format!(
                "put the object back and run `quipu remote verify --all-bytes`, or delete the records before offset {} once nobody needs the intact ones among them",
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
        if error.is_damage() && self.can_remember(object) {
            let mut damaged = self.inner().uploads().damaged.lock();
            if damaged.iter().all(|it| it.0 != *object) {
                damaged.push((*object, error.clone()));
                self.stir();
            }
        }
    }

    /// Objects that are lost for good must not hide one that the disk can replace.
    fn can_remember(&self, object: &Object) -> bool {
        let damaged = self.damaged_objects();
        damaged.len() < MAX_REMEMBERED
            || damaged.iter().any(|it| it.0 == *object)
            || (self.is_on_disk(object) && self.replaceable_damage().is_none())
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

    pub(super) fn is_on_disk(&self, object: &Object) -> bool {
        let tiers = self.tiers();
        object.base.max(tiers.log_start) >= tiers.local_start
            && object.base >= tiers.remote.adopted_end()
    }

    fn damaged_objects(&self) -> Vec<(Object, BucketError)> {
        self.forget_damage(|it| self.log().remote().objects_from(it.0.base).first() != Some(&it.0));
        self.inner().uploads().damaged.lock().clone()
    }

    fn forget_damage(&self, is_over: impl Fn(&(Object, BucketError)) -> bool) {
        self.inner()
            .uploads()
            .damaged
            .lock()
            .retain(|it| !is_over(it));
    }
}

/// Returns the objects of a list that the listings of its directories lack.
async fn unlisted(place: &Place, list: &RemoteLog) -> Result<Vec<Object>, BucketError> {
    let mut stored = HashSet::new();
    for directory in list.origins().chain([&*place.directory]) {
        let names = place.bucket.list(directory).await?.objects;
        stored.extend(names.iter().map(|name| format!("{directory}/{name}")));
    }
    let objects = list.objects().iter().copied();
    Ok(objects
        .filter(|it| !stored.contains(&list.path(&place.directory, it)))
        .collect())
}

pub(super) async fn check(
    place: &Place,
    path: &str,
    object: &Object,
    reads_all: bool,
) -> Result<(), BucketError> {
    match reads_all {
        true => Footer::verify(&*place.bucket, path, object).await,
        false => Footer::read(&*place.bucket, path, object).await.map(drop),
    }
}
