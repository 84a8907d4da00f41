//! openraft's state machine. The segments already contain the data, so applying an entry does
//! little more than advance the high watermark.
//!
//! **Retention.** A trim entry deletes the records below its offset on all replicas. Applying it
//! only notifies the supervisor (see `supervisor`), which deletes the segments and then purges
//! their entries from Raft's log. To purge, the supervisor marks the last of these entries, P. It
//! asks openraft for a snapshot at P (metadata only), and then for a purge up to P. The snapshot
//! contains the members as of P, which the log remembers even if they changed after P.

use std::{io, sync::Arc};

use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use openraft::{
    EntryPayload, OptionalSend,
    alias::{SnapshotMetaOf, SnapshotOf},
    storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine},
};
use quipu_model::{LogId, Offset};
use quipu_storage::{LogTransfer, ReadError};
use tokio::sync::oneshot;

use crate::{
    blocking::blocking,
    log::replica::{Replica, SnapshotPoint},
    protocol::type_config::{
        Applied, Proposal, RaftEntry, RaftLogId, StoredMembership, TypeConfig, encode_membership,
        from_raft_id,
    },
};

/// The contents of a snapshot in addition to openraft's own fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SnapshotContents {
    /// The offset of the first record after the snapshot.
    pub(crate) next_offset: Offset,
    /// The manifest of the log up to that offset. `None` if the log starts there, so there is
    /// nothing to copy.
    pub(crate) log: Option<quipu_storage::Manifest>,
}

#[derive(Debug)]
pub(crate) struct StateMachine {
    replica: Arc<Replica>,
    /// The members as of the last applied entry, encoded.
    members: Option<(LogId, Bytes)>,
}

impl StateMachine {
    pub(crate) fn new(replica: Arc<Replica>) -> Self {
        let members = encode_stored_membership(&replica.applied.lock().membership);
        Self { replica, members }
    }

    fn record_applied(&self, last: RaftLogId) {
        let before = self.replica.applied.lock().last.replace(last);
        assert!(
            before <= Some(last),
            "{} applies {last} after {before:?}",
            self.replica.log.key()
        );
        let members = self.members.clone();
        let last = from_raft_id(&last);
        self.replica.log.set_applied(last, members);
        let high_watermark = self.replica.high_watermark();
        self.replica.log.set_committed(high_watermark);
        self.replica.applied_term.send_if_modified(|term| {
            let before = std::mem::replace(term, last.term);
            before != last.term
        });
    }

    /// Readers rely on this. A damaged log is exempt, because it serves none.
    fn assert_committed_is_stored(&self) {
        let (log, committed) = (&self.replica.log, self.replica.high_watermark());
        let end = log.state().end_offset;
        assert!(
            committed <= end || log.damage().is_some(),
            "{} has the high watermark {committed}, beyond the end {end} of its log",
            log.key()
        );
    }

    /// Durably replaces this log by the one that was copied for a snapshot, unless this log already
    /// contains the snapshot's last entry.
    async fn install_copied_log(
        &self,
        last: LogId,
        membership: &StoredMembership,
    ) -> Result<(), io::Error> {
        let mut copied = Arc::clone(&self.replica.log_transfer).lock_owned().await;
        if self.replica.contains_entry(last) {
            return Ok(());
        }
        let is_here = |copied: &LogTransfer| copied.manifest().last == last && copied.is_complete();
        if !copied.as_deref().is_some_and(is_here) {
            // Installing an incomplete copy would leave an undetected gap in the log.
            let lacking = format!("the copied log does not reach entry {last}");
            return Err(io::Error::other(lacking));
        }
        let (key, committed) = (self.replica.log.key(), self.replica.high_watermark());
        let end = copied.as_deref().map(|it| it.manifest().end_offset);
        assert!(
            Some(committed) <= end,
            "{key} installs a copy that ends at {end:?}, below its high watermark {committed}"
        );
        let (replica, members) = (
            Arc::clone(&self.replica),
            encode_stored_membership(membership),
        );
        let (tx, rx) = oneshot::channel();
        let installing = blocking(&self.replica.store, move || {
            let Some(copied) = copied.take() else {
                return Ok(());
            };
            let done = Box::new(move |result| drop(tx.send(result)));
            replica.log.install(&copied, members, done)
        });
        let installed = installing.await.map_err(io::Error::other)?;
        installed.map_err(io::Error::other)?;
        let flushed = rx.await.map_err(io::Error::other)?;
        flushed.map_err(io::Error::other)?;
        assert!(
            self.replica.contains_entry(last),
            "{key} lacks entry {last} after it has installed a copy with it"
        );
        Ok(())
    }

    /// Replaces the current snapshot by one of the applied state, if that is newer than `than`.
    /// Returns whether it was replaced.
    async fn advance_snapshot(&self, than: &SnapshotPoint) -> Result<bool, io::Error> {
        let applied = self
            .replica
            .applied_point()
            .await
            .map_err(io::Error::other)?;
        let later = applied.filter(|point| point.last > than.last);
        let found = later.is_some();
        if found {
            self.replica.snapshots.lock().current = later.map(Box::new);
        }
        Ok(found)
    }

    fn set_membership(&mut self, membership: StoredMembership) {
        self.members = encode_stored_membership(&membership);
        self.replica.applied.lock().membership = Arc::new(membership);
    }

    fn apply_entry(&mut self, entry: RaftEntry) -> io::Result<()> {
        match entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Membership(members) => {
                self.set_membership(StoredMembership::new(Some(entry.log_id), members));
            }
            EntryPayload::Normal(Proposal::Stored { next }) => {
                self.replica.advance_high_watermark(next)
            }
            EntryPayload::Normal(Proposal::Trim(before)) => {
                let committed = self.replica.high_watermark();
                assert!(
                    before <= committed,
                    "{} applies a trim to {before}, beyond its high watermark {committed}",
                    self.replica.log.key()
                );
                self.replica.apply_remote(from_raft_id(&entry.log_id).index);
                self.replica.request_trim(before);
            }
            EntryPayload::Normal(Proposal::Remote(_)) => {
                self.replica.apply_remote(from_raft_id(&entry.log_id).index);
            }
            EntryPayload::Normal(Proposal::Batch { .. }) => {
                return Err(io::Error::other(
                    "an entry to apply still contains its batch",
                ));
            }
        }
        Ok(())
    }
}

pub(crate) fn encode_stored_membership(membership: &StoredMembership) -> Option<(LogId, Bytes)> {
    let id = from_raft_id(membership.log_id().as_ref()?);
    Some((id, encode_membership(membership.membership())))
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotContents;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<RaftLogId>, StoredMembership), io::Error> {
        let applied = self.replica.applied.lock().clone();
        let membership = Arc::unwrap_or_clone(applied.membership);
        Ok((applied.last, self.replica.force_stored(membership)))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut last: Option<RaftLogId> = None;
        while let Some((entry, responder)) = entries.try_next().await? {
            let (id, previous) = (entry.log_id, last.replace(entry.log_id));
            assert!(
                previous.is_none_or(|it| it < id && it.index < id.index),
                "{} applies {id} after {previous:?}",
                self.replica.log.key()
            );
            self.apply_entry(entry)?;
            if let Some(responder) = responder {
                responder.send(Applied);
            }
        }
        if let Some(last) = last {
            self.record_applied(last);
            self.assert_committed_is_stored();
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            replica: Arc::clone(&self.replica),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<TypeConfig>,
        snapshot: SnapshotContents,
    ) -> Result<(), io::Error> {
        let Some(last) = meta.last_log_id else {
            return Ok(());
        };
        // Without a manifest, everything up to that point was trimmed.
        if snapshot.log.is_some() {
            let membership = &meta.last_membership;
            self.install_copied_log(from_raft_id(&last), membership)
                .await?;
        }
        self.replica.snapshots.lock().current = Some(Box::new(SnapshotPoint {
            last,
            membership: meta.last_membership.clone(),
            next_offset: snapshot.next_offset,
        }));
        self.set_membership(meta.last_membership.clone());
        self.record_applied(last);
        self.replica.advance_high_watermark(snapshot.next_offset);
        // A log that contains the entries of the snapshot has skipped applying them.
        if self.replica.contains_entry(from_raft_id(&last)) {
            self.replica.apply_remote(from_raft_id(&last).index);
        }
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<SnapshotOf<TypeConfig, SnapshotContents>>, io::Error> {
        loop {
            let Some(point) = self.replica.snapshots.lock().current.clone() else {
                return Ok(None);
            };
            let replica = Arc::clone(&self.replica);
            let (last, end) = (from_raft_id(&point.last), point.next_offset);
            let reading = blocking(&self.replica.store, move || replica.log.manifest(last, end));
            match reading.await.map_err(io::Error::other)? {
                Ok(log) => return Ok(Some(to_raft_snapshot(*point, Some(log)))),
                // The log was trimmed beyond the snapshot. A snapshot without a manifest would lose
                // the state of the producers, so use a newer one.
                Err(ReadError::OutOfRange { .. }) => {
                    if !self.advance_snapshot(&point).await? {
                        let log = self.replica.log.manifest_of_objects(last, end);
                        return Ok(Some(to_raft_snapshot(*point, log)));
                    }
                }
                Err(error) => return Err(io::Error::other(error)),
            }
        }
    }
}

pub(crate) fn to_raft_snapshot(
    point: SnapshotPoint,
    log: Option<quipu_storage::Manifest>,
) -> SnapshotOf<TypeConfig, SnapshotContents> {
    SnapshotOf::<TypeConfig, SnapshotContents> {
        meta: SnapshotMetaOf::<TypeConfig> {
            last_log_id: Some(point.last),
            last_membership: point.membership,
        },
        snapshot: SnapshotContents {
            next_offset: point.next_offset,
            log,
        },
    }
}

#[derive(Debug)]
pub(crate) struct SnapshotBuilder {
    replica: Arc<Replica>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotContents;

    /// Builds a snapshot at the marked point, or of all applied entries if no point is marked.
    async fn build_snapshot(
        &mut self,
    ) -> Result<SnapshotOf<TypeConfig, SnapshotContents>, io::Error> {
        let marked = self.replica.snapshots.lock().mark.take();
        let point = match marked {
            Some(point) => Some(point),
            None => self
                .replica
                .applied_point()
                .await
                .map_err(io::Error::other)?
                .map(Box::new),
        };
        let mut snapshots = self.replica.snapshots.lock();
        if snapshots.current.as_ref().map(|c| c.last) < point.as_ref().map(|p| p.last) {
            snapshots.current = point;
        }
        let nothing = SnapshotOf::<TypeConfig, SnapshotContents> {
            meta: SnapshotMetaOf::<TypeConfig>::default(),
            snapshot: SnapshotContents {
                next_offset: Offset::ZERO,
                log: None,
            },
        };
        // The manifest is not needed here: openraft calls `get_current_snapshot` before it sends a
        // snapshot.
        let current = snapshots.current.clone();
        Ok(current.map_or(nothing, |point| to_raft_snapshot(*point, None)))
    }
}
