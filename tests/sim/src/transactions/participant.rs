//! Serves the batches, offsets and markers of transactions at the leaders of their partitions.

use std::time::Duration;

use futures::future::join_all;
use quipu_coordinator::group::{
    Commit, CommittedOffset, CommittedPosition, Committer, GroupId, VoidTicket,
};
use quipu_model::{
    Decision, Offset, PartitionKey, ProducerId, RecordBatch, TimestampMs, TransactionNumber,
    batch::Marker,
};
use quipu_replication::Partition;
use tokio::time::sleep;

use super::{
    OFFSETS_PARTITION, STATE_PARTITION,
    coordinator::Envelope,
    endpoint::Endpoint,
    history::{Application, SentRecord},
};
use crate::{mutants::Mutant, trace::note};

const APPEND_TIMEOUT: Duration = Duration::from_secs(5);
/// A number that no marker has reached.
const NEVER_ENDED: TransactionNumber = TransactionNumber::new(u64::MAX);

/// An error after which the producer must abort its transaction.
#[derive(Clone, Copy, Debug)]
pub(super) struct Refused;

fn group() -> GroupId {
    GroupId::new("copiers").expect("the name consists of letters")
}

impl Endpoint {
    /// Appends batches that have arrived on one connection.
    pub(super) async fn produce(
        self,
        key: PartitionKey,
        batches: Vec<(SentRecord, RecordBatch)>,
        registration: Envelope,
    ) -> Option<Result<(), Refused>> {
        let replica = self.replica(key)?;
        let appends = batches
            .into_iter()
            .map(|(record, batch)| self.append(&replica, record, batch, registration.clone()));
        join_all(appends).await.into_iter().collect()
    }

    async fn append(
        &self,
        replica: &Partition,
        record: SentRecord,
        batch: RecordBatch,
        registration: Envelope,
    ) -> Option<Result<(), Refused>> {
        let register = self.clone().register(record.transaction, registration);
        let mutant = self.cluster.mutant;
        let register = async move {
            match mutant {
                Some(Mutant::SkipsRegistration) => Ok(NEVER_ENDED),
                Some(Mutant::AcceptsLateRegistration) => register.await.map(|_| NEVER_ENDED),
                _ => register.await,
            }
        };
        let result = replica
            .append_transactional(batch, APPEND_TIMEOUT, register)
            .await;
        let (node, key) = (self.node?, replica.key());
        note!(
            self.cluster.trace,
            "p{} at node {node}: {record:?}: {result:?}",
            key.partition
        );
        match result {
            Ok(Ok(appended)) => {
                self.history()
                    .log(key)
                    .acknowledged
                    .insert(appended.base_offset?, record);
                Some(Ok(()))
            }
            Ok(Err(refused)) => refused.map(Err),
            Err(error) => (!error.is_retryable()).then_some(Err(Refused)),
        }
    }

    /// Registers a partition with the coordinator. The error is `None` if there was no answer.
    async fn register(
        self,
        transaction: usize,
        registration: Envelope,
    ) -> Result<TransactionNumber, Option<Refused>> {
        let reply = self
            .call(STATE_PARTITION, |server| server.coordinate(registration))
            .await;
        let number = reply.ok_or(None)?.map_err(|_| Some(Refused))?.number;
        self.history().transactions[transaction]
            .number
            .get_or_insert(number);
        // A marker can overtake this answer.
        if self.cluster.network.per_mille(100) {
            sleep(self.cluster.network.millis(150)).await;
        }
        Ok(number)
    }

    /// Stores the input offset of a transaction in the local group coordinator.
    pub(super) async fn store_offset(
        self,
        transaction: usize,
        producer: ProducerId,
        offset: Offset,
        registration: Envelope,
    ) -> Option<Result<(), Refused>> {
        let committed = CommittedOffset {
            position: CommittedPosition::At(offset),
            leader_epoch: None,
            metadata: "".into(),
            committed_at: TimestampMs::NONE,
        };
        let commit = Commit {
            committer: Committer::NonMember,
            offsets: vec![(registration.application.input(), committed)],
        };
        let runtime = self.coordinators()?.groups?;
        let ticket = runtime
            .call(move |groups, _, _| groups.issue_ticket(producer))
            .await
            .ok()?;
        let number = match self.clone().register(transaction, registration).await {
            Ok(number) => number,
            Err(refused) => return refused.map(Err),
        };
        let is_visible = self.has(Mutant::ShowsPendingOffsets);
        let storing = runtime.call(move |groups, now, effects| {
            groups
                .redeem(ticket, number)
                .map(|registration| match is_visible {
                    true => groups.commit(now, &group(), commit, effects),
                    false => groups.commit_pending(now, &group(), registration, commit, effects),
                })
        });
        let stored = storing.await.ok()?;
        note!(
            self.cluster.trace,
            "transaction {transaction} stores offset {offset}: {stored:?}"
        );
        match stored {
            Ok(Ok(refused)) if refused.is_empty() => Some(Ok(())),
            Err(VoidTicket::Reloaded) => None,
            _ => Some(Err(Refused)),
        }
    }

    /// Returns the committed input offset once no other offset is pending.
    pub(super) async fn fetch_offset(&self, application: Application) -> Offset {
        self.retry(OFFSETS_PARTITION, move |server| {
            server.read_offset(application)
        })
        .await
    }

    async fn read_offset(self, application: Application) -> Option<Offset> {
        let (runtime, input) = (self.coordinators()?.groups?, [application.input()]);
        let reading = runtime.read(move |groups| {
            let is_stable = groups.unstable(&group(), Some(&input)).is_empty();
            is_stable.then(|| groups.fetch(&group(), Some(&input)))
        });
        let offset = match reading
            .await
            .ok()??
            .pop()
            .map(|(_, offset)| offset.position)
        {
            Some(CommittedPosition::At(offset)) => offset,
            _ => Offset::ZERO,
        };
        note!(
            self.cluster.trace,
            "{application:?} at node {}: offset {offset}",
            self.node?
        );
        Some(offset)
    }

    pub(super) async fn write_marker(self, key: PartitionKey, marker: Marker) -> Option<()> {
        if key == OFFSETS_PARTITION {
            let runtime = self.coordinators()?.groups?;
            runtime
                .call(move |groups, now, effects| groups.end_transaction(now, marker, effects))
                .await
                .ok()?;
        } else {
            let replica = self.replica(key)?;
            if let Some(marker) = self.mutate_marker(&replica, marker) {
                replica
                    .write_marker(marker, self.cluster.record_timestamp(), APPEND_TIMEOUT)
                    .await
                    .ok()?;
            }
        }
        note!(
            self.cluster.trace,
            "p{} at node {}: {marker:?}",
            key.partition,
            self.node?
        );
        Some(())
    }

    /// Returns the marker that the mutant of the run writes, if any.
    fn mutate_marker(&self, replica: &Partition, mut marker: Marker) -> Option<Marker> {
        let open = || {
            replica
                .open_transactions()
                .into_iter()
                .find(|(id, _)| *id == marker.producer.id)
        };
        match self.cluster.mutant {
            Some(Mutant::AnswersNothingOpen) if open().is_none() => return None,
            Some(Mutant::IgnoresMarkerNumber) => {
                if let Some((_, entry)) = open()
                    && marker.number <= entry.last_ended
                {
                    // An administrator's marker ends any transaction.
                    (marker.number, marker.producer.epoch) =
                        (TransactionNumber::default(), entry.epoch);
                }
            }
            Some(Mutant::AbortsCommitted) if marker.number.get().is_multiple_of(4) => {
                marker.decision = Decision::Abort
            }
            _ => {}
        }
        Some(marker)
    }
}
