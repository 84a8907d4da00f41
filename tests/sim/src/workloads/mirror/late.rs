//! A forgotten producer writes to the source after the promotion, while the copied records expire.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join;
use quipu_broker::{BrokerError, Outcome, api::Session};
use quipu_model::{Decision, Offset, RecordBatch};
use quipu_proto::v1::{FetchLateRecordsRequest, MirroredTopicStatus};
use tokio::time::timeout;

use super::{
    checks, on_leader,
    source::{Log, Model},
};
use crate::{
    invariants::{Check, violated},
    rng::Rng,
    trace::note,
    workloads::{Guest, failure},
};

/// The model's records are from 1970, so only an age by timestamps exceeds it.
const RETENTION_MS: &str = "86400000";

pub(super) fn write(source: &Model, rng: &mut Rng) {
    for log in &mut source.state.lock().logs {
        for _ in 0..rng.within(0..40) {
            match rng.within(0..8) {
                0 => log.end_transaction(Decision::Abort, rng),
                1 => log.end_transaction(Decision::Commit, rng),
                kind => log.write(rng, kind < 6),
            }
        }
        log.end_transaction(Decision::Commit, rng);
    }
}

async fn fetch(session: &Session, name: &str, partition: u32) -> Result<bool, BrokerError> {
    let request = FetchLateRecordsRequest {
        name: name.to_owned(),
        topic: name.to_owned(),
        partition,
        replaces_values: false,
    };
    Ok(session.mirrors().fetch_late(request).await?.is_done)
}

/// Fails until the late records have arrived, and the copied ones have expired.
pub(super) async fn fetch_and_check(
    guest: &mut Guest,
    topic: &MirroredTopicStatus,
    source: &Model,
) -> Result<Check, BrokerError> {
    let (name, logs) = (source.name.as_str(), source.state.lock().logs.clone());
    let set = [("retention.ms".to_owned(), RETENTION_MS.to_owned())];
    guest
        .on_any(async |it| it.topics().alter_topic(name, set.into(), Vec::new()).await)
        .await?;
    for (last, log) in topic.partitions.iter().zip(&logs) {
        let (number, end) = (last.partition, Offset::new(last.end_offset));
        // Two operators run the command at once, and give up.
        let patience: Duration = guest.rng.millis(0..400);
        let race = async |it: Session| {
            drop(
                timeout(
                    patience,
                    join(fetch(&it, name, number), fetch(&it, name, number)),
                )
                .await,
            );
            Ok(())
        };
        guest.on_any(race).await?;
        if !guest
            .on_any(async |it| fetch(&it, name, number).await)
            .await?
        {
            return Err(failure(Outcome::Definite, "late records are left"));
        }
        let expected = committed_values(log, end);
        let least = end.plus(expected.len() as u64);
        let stored = on_leader(guest, |it| checks::read(it, name, number, least)).await?;
        let found = values(
            stored
                .batches
                .iter()
                .filter(|it| it.header().base_offset >= end),
        );
        if found != expected || stored.start > end {
            let (start, counts) = (stored.start, (found.len(), expected.len()));
            let text =
                format!("{name} starts at {start}, and has {counts:?} late records after {end}");
            return Ok(violated("late-records", text));
        }
        if stored.start < end {
            return Err(failure(
                Outcome::Definite,
                "the copied records have not expired",
            ));
        }
        note!(
            guest.cluster.trace,
            "{name} has {} late records",
            found.len()
        );
    }
    Ok(Ok(()))
}

fn committed_values(log: &Log, from: Offset) -> Vec<Option<Bytes>> {
    let aborted = log.aborted();
    values(log.batches.iter().filter(|batch| {
        let header = batch.header();
        let is_aborted =
            header.is_transactional() && aborted.iter().any(|it| it.contains(&header.base_offset));
        header.base_offset >= from && !header.is_control() && !is_aborted
    }))
}

fn values<'a>(batches: impl Iterator<Item = &'a RecordBatch>) -> Vec<Option<Bytes>> {
    let records = batches.flat_map(|it| it.records().expect("the batch is valid"));
    records
        .map(|it| it.expect("the record is valid").value)
        .collect()
}
