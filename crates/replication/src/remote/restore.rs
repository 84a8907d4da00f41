//! Fills a new or recovered partition with the records of a restore point, at their offsets.
//!
//! The log skips missing offsets with batches that have no records. Each step is an ordinary entry,
//! so a new leader continues where its predecessor stopped.

use std::{collections::HashSet, sync::atomic::Ordering::Relaxed};

use futures::future::BoxFuture;
use quipu_model::{
    LeaderEpoch, Offset, RecordBatch, Term,
    batch::{BatchError, split_batches},
};
use quipu_remote::{BucketError, Change, Footer, Object, RemoteLog};

use super::{Place, RemoteError, verify::check};
use crate::{AppendError, Partition, protocol::type_config::Proposal};

type Rewrite<'a> = &'a (dyn Fn(RecordBatch) -> Result<Option<RecordBatch>, String> + Sync);

/// How a partition gets the records of a restore point.
#[derive(Clone, Copy)]
pub enum RestoreMethod<'a> {
    /// The objects stay where they are.
    Adopt,
    /// The objects are copied within the bucket, because their owner will delete them.
    Copy,
    /// The committed records are written to the disks. The function can leave records out.
    Download(Rewrite<'a>, OnDamage),
    /// Like `Download`, for a log of changes, which is wrong if any part is left out.
    DownloadWhole(OnDamage),
    /// The log gets the batches after its end as they are, with their producers and markers. It
    /// leaves out all records after a damaged one, because they can depend on it.
    Continue(OnDamage),
}

/// The reaction of a download to a missing or corrupt object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnDamage {
    Fail,
    Skip,
}

impl OnDamage {
    /// Returns `None` if the restore goes on without the bytes.
    fn apply<T>(self, read: Result<T, BucketError>) -> Result<Option<T>, BucketError> {
        match read {
            Err(error) if error.is_damage() && self == Self::Skip => {
                tracing::warn!(%error, "a restore leaves out records");
                Ok(None)
            }
            read => read.map(Some),
        }
    }
}

impl std::fmt::Debug for RestoreMethod<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RestoreMethod")
    }
}

/// Appends batches at given offsets.
pub(super) struct Filler<'a> {
    partition: &'a Partition,
    leading: Term,
    /// The offset after `batches`.
    end: Offset,
    batches: Vec<RecordBatch>,
}

impl Partition {
    /// Lets this replica serve nothing until the records before `end` are committed. Its leader
    /// appends them with [`RestoreMethod::Continue`]. Call it again after each start.
    ///
    /// If the log ends with one of the terms in `term_ends`, it loses its records from that offset
    /// on when its [voters are forced](Self::force_voters).
    pub fn await_refill(&self, end: Offset, term_ends: Box<[(Term, Offset)]>) {
        let replica = &self.inner().replica;
        *replica.term_ends.lock() = term_ends;
        let awaited = Some(end).filter(|it| replica.high_watermark() < *it);
        let awaited = awaited.map_or(0, Offset::get);
        if replica.refill_end.swap(awaited, Relaxed) != awaited {
            replica.end_refill_at(replica.high_watermark());
            self.inner().lifecycle.notify_watchers();
        }
    }

    /// Fills a partition that [awaits its restore](crate::Replicator::await_restore), and lets it
    /// serve. `source` is a list from a restore point.
    ///
    /// # Errors
    /// Returns an error if this replica does not lead, or if the disk or the bucket fails.
    pub fn restore<'a>(
        &'a self,
        source: &'a RemoteLog,
        method: RestoreMethod<'a>,
    ) -> BoxFuture<'a, Result<(), RemoteError>> {
        Box::pin(async move {
            let _turn = self.inner().uploads().turn.lock().await;
            let (leading, place) = (self.leading_with_list()?, self.place()?);
            let (_awake, leading) = self.wake_in(leading).await?;
            self.change_list(leading, &Change::BARRIER).await?;
            if !self.inner().replica.is_restoring() {
                return Ok(());
            }
            let mut filler = Filler::new(self, leading);
            let list = match method {
                RestoreMethod::Adopt => source.clone(),
                RestoreMethod::Copy => {
                    self.inner().uploads().has_garbage.store(true, Relaxed);
                    copy_objects(&place, source, leading.leader_epoch()).await?
                }
                RestoreMethod::Download(rewrite, on_damage) => {
                    filler
                        .download(&place, source, Some(rewrite), on_damage)
                        .await?;
                    RemoteLog::starting_at(source.start())
                }
                RestoreMethod::DownloadWhole(on_damage) => {
                    // The first record is written only once all are known to be there.
                    if filler.end > Offset::ZERO
                        || on_damage.apply(check_all(&place, source).await)?.is_some()
                    {
                        let unchanged = |batch: RecordBatch| Ok(Some(batch));
                        filler
                            .download(&place, source, Some(&unchanged), OnDamage::Fail)
                            .await?;
                    }
                    RemoteLog::starting_at(source.start())
                }
                RestoreMethod::Continue(on_damage) => {
                    match filler.download(&place, source, None, OnDamage::Fail).await {
                        Err(RemoteError::Bucket(error)) => {
                            on_damage.apply(Err(error))?.unwrap_or(())
                        }
                        downloaded => downloaded?,
                    }
                    filler.skip_to(source.end());
                    filler.flush().await?;
                    // A batch can span the start, so the download must not begin there.
                    return Ok(filler.delete_before(source.start()).await?);
                }
            };
            filler.skip_to(source.end());
            filler.flush().await?;
            Ok(self.change_list(leading, &Change::Restored(list)).await?)
        })
    }
}

async fn check_all(place: &Place, source: &RemoteLog) -> Result<(), BucketError> {
    for object in source.objects() {
        check(place, &source.path(&place.directory, object), object, true).await?;
    }
    Ok(())
}

/// The names of the copies are the same in all attempts of a leader, so each continues the last.
async fn copy_objects(
    place: &Place,
    source: &RemoteLog,
    epoch: LeaderEpoch,
) -> Result<RemoteLog, BucketError> {
    let stored = place.bucket.list(&place.directory).await?.objects;
    let stored: HashSet<_> = stored.into_iter().collect();
    let mut copies = Vec::with_capacity(source.objects().len());
    for object in source.objects() {
        let copy = Object { epoch, ..*object };
        if !stored.contains(&copy.name()) {
            let from = source.path(&place.directory, object);
            let to = format!("{}/{}", place.directory, copy.name());
            place.bucket.copy(&from, &to).await?;
        }
        copies.push(copy);
    }
    Ok(source.with_copies(copies))
}

impl<'a> Filler<'a> {
    /// All earlier proposals must be decided.
    pub(super) fn new(partition: &'a Partition, leading: Term) -> Self {
        Self {
            partition,
            leading,
            end: partition.end_offset(),
            batches: Vec::new(),
        }
    }

    /// With `rewrite`, leaves out markers and aborted batches, and removes the producers from the
    /// others. The markers of some transactions are beyond the restore point.
    async fn download(
        &mut self,
        place: &Place,
        source: &RemoteLog,
        rewrite: Option<Rewrite<'_>>,
        on_damage: OnDamage,
    ) -> Result<(), RemoteError> {
        for object in source.objects_from(self.end) {
            let path = source.path(&place.directory, object);
            let footer = Footer::read(&*place.bucket, &path, object).await;
            let Some(footer) = on_damage.apply(footer)? else {
                continue;
            };
            for block in &footer.blocks[footer.block_of(self.end)..] {
                let Some(bytes) = on_damage.apply(block.read(&*place.bucket, &path).await)? else {
                    continue;
                };
                for batch in split_batches(bytes) {
                    let batch = batch.map_err(|it: BatchError| BucketError::corrupt(&path, it))?;
                    let header = *batch.header();
                    if header.base_offset < self.end || header.record_count == 0 {
                        continue;
                    }
                    let kept = match rewrite {
                        Some(_) if block.hides(&header) => continue,
                        Some(rewrite) => rewrite(batch.without_producer()),
                        None => Ok(Some(batch)),
                    };
                    if let Some(kept) = kept.map_err(|it| BucketError::corrupt(&path, it))? {
                        self.skip_to(header.base_offset);
                        self.push(kept.stamped(self.end, header.leader_epoch));
                    }
                }
                self.flush().await?;
            }
        }
        Ok(())
    }

    /// Repeats a deletion that the survivors have missed.
    async fn delete_before(&self, start: Offset) -> Result<(), AppendError> {
        let (partition, term) = (self.partition, self.leading);
        if start <= partition.start_offset() {
            return Ok(());
        }
        let raft_handle = partition.instance().await?;
        partition.change_list(term, &Change::BARRIER).await?;
        partition
            .propose(&raft_handle, term, Proposal::Trim(start))
            .await
    }

    fn push(&mut self, batch: RecordBatch) {
        self.end = batch.header().next_offset();
        self.batches.push(batch);
    }

    pub(super) fn skip_to(&mut self, offset: Offset) {
        while self.end < offset {
            self.push(RecordBatch::gap(self.end, offset));
        }
    }

    pub(super) async fn flush(&mut self) -> Result<(), AppendError> {
        let (partition, term) = (self.partition, self.leading);
        let bytes = self.batches.iter().map(|it| it.bytes().len() as u64).sum();
        let Some(last) = self.batches.pop() else {
            return Ok(());
        };
        // The download may have taken longer than the lease, and the group may have quiesced.
        let raft_handle = partition.instance().await?;
        partition.change_list(term, &Change::BARRIER).await?;
        let timing = &partition.inner().network.timing;
        let reservation = Some(partition.inner().replica.reserve(bytes, timing).await?);
        let proposal = |batch, reservation| Proposal::Batch {
            batch,
            pending_append: None,
            reservation,
        };
        for batch in self.batches.drain(..) {
            let proposing = raft_handle.raft.write(proposal(batch, None));
            // If one of them is refused, the log refuses the next one, whose offset does not fit.
            drop(proposing.with_leader(term.get()).await);
        }
        partition
            .propose(&raft_handle, term, proposal(last, reservation))
            .await
    }
}
