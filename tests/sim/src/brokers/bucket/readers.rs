//! Clients that read records and look up offsets, in both tiers.

use std::{ops::Range, time::Duration};

use quipu_broker::{
    Reason,
    api::{Fetch, Fetched, ListedOffset, OffsetQuery, Session},
};
use quipu_model::{Isolation, Offset, TimestampMs};

use super::{
    Log, Workload,
    history::{END, Table},
    pending,
};
use crate::{
    brokers::client::{Client, Result},
    invariants::{Check, violated},
    mutants::Mutant,
    trace::note,
};

/// The number of fetches in one step of a scan.
const MAX_FETCHES: usize = 30;

/// Reads a partition, or its restored copy, from its start to its end.
#[derive(Clone, Debug)]
pub(super) struct Scan {
    pub(super) log: Log,
    pub(super) topic: String,
    /// The offsets in the restore point, for a copy.
    pub(super) copied: Option<Range<Offset>>,
    /// From here on, a copy can show a transaction as aborted that has committed after its point.
    pub(super) stable_end: Offset,
    pub(super) next: Offset,
}

pub(super) fn request(topic: &str, log: Log, offset: Offset, isolation: Isolation) -> Fetch<'_> {
    Fetch {
        waits_for_bucket: true,
        rack: "",
        topic,
        partition: log.partition,
        offset,
        isolation,
        max_bytes: Fetch::MAX_BYTES,
        min_bytes: 0,
        max_wait: Duration::ZERO,
    }
}

impl Log {
    pub(super) async fn look_up(
        self,
        client: &mut Client,
        query: OffsetQuery,
        isolation: Isolation,
    ) -> Result<ListedOffset> {
        let leader = client.leader(self.topic, self.partition).await?;
        let look_up = async move |it: Session| {
            it.records()
                .list_offset(self.topic, self.partition, query, isolation)
                .await
        };
        client.on(leader, look_up).await
    }
}

impl Workload {
    pub(super) async fn read_anywhere(self, mut client: Client) {
        loop {
            client.pause(100..700).await;
            let log = *client.rng.pick(&Log::ALL);
            let Some((offset, time)) = self.history().any_record(log, &mut client.rng) else {
                continue;
            };
            let isolation = match client.rng.per_mille(700) {
                true => Isolation::ReadCommitted,
                false => Isolation::ReadUncommitted,
            };
            let result = match client.rng.within(0..8) {
                _ if log == Log::TABLE => self.read(&mut client, log, offset, isolation).await,
                0 | 1 => self.find_time(&mut client, log, time, isolation).await,
                2 => self.find_newest(&mut client, log).await,
                3 => self.find_epoch_end(&mut client, log, offset).await,
                _ => self.read(&mut client, log, offset, isolation).await,
            };
            note!(client.cluster.trace, "READ {log} at {offset}: {result:?}");
        }
    }

    async fn read(
        &self,
        client: &mut Client,
        log: Log,
        mut offset: Offset,
        isolation: Isolation,
    ) -> Result<()> {
        let leader = client.leader(log.topic, log.partition).await?;
        for _ in 0..client.rng.within(1..8) {
            let fetch = Fetch {
                max_bytes: client.rng.within(1..8000) as usize,
                waits_for_bucket: client.rng.per_mille(700),
                ..request(log.topic, log, offset, isolation)
            };
            let fetch = async move |it: Session| it.records().fetch(fetch).await;
            let mut result = client.on(leader, fetch).await;
            if let Err(error) = &mut result {
                if client.cluster.mutant == Some(Mutant::ReportsOutageAsOutOfRange)
                    && error.reason == Reason::StorageFailed
                {
                    error.reason = Reason::OffsetOutOfRange;
                }
                let is_retained = offset >= self.history().retained_from(log, END);
                if error.reason == Reason::OffsetOutOfRange && is_retained {
                    let detail = format!("a read of {log} at {offset} fails: {error}");
                    client.cluster.invariants.note(violated("in-range", detail));
                }
            }
            let mut fetched = result?;
            if client.cluster.mutant == Some(Mutant::LosesEvictedAborts)
                && offset < local_start(client, log).await?
            {
                fetched.aborted.clear();
            }
            let mut history = self.history();
            let check = history.check_fetch((log, offset, isolation), &fetched, &mut Table::new());
            client.cluster.invariants.note(check);
            let known = history.log(log);
            known.stable = known.stable.max(fetched.last_stable_offset);
            if let Ok(first) = quipu_model::batch::BatchHeader::parse(&fetched.batches) {
                known.epochs.insert(offset, first.leader_epoch);
            }
            offset = fetched.next_offset;
        }
        Ok(())
    }

    async fn find_time(
        &self,
        client: &mut Client,
        log: Log,
        time: TimestampMs,
        isolation: Isolation,
    ) -> Result<()> {
        let mut found = log
            .look_up(client, OffsetQuery::At(time), isolation)
            .await?;
        if client.cluster.mutant == Some(Mutant::SearchesOnlyDisks) {
            found.offset = found.offset.max(local_start(client, log).await?);
        }
        let history = self.history();
        let check = history.check_lookup(log, history.retained_from(log, END), time, found);
        client.cluster.invariants.note(check);
        Ok(())
    }

    async fn find_newest(&self, client: &mut Client, log: Log) -> Result<()> {
        let (node, isolation) = (
            client.leader(log.topic, log.partition).await?,
            Isolation::ReadUncommitted,
        );
        // A deposed leader lacks the newest records.
        let find = async move |it: Session| {
            let list = |query| {
                it.records()
                    .list_offset(log.topic, log.partition, query, isolation)
            };
            let end = list(OffsetQuery::Latest).await?.offset;
            Ok((end, list(OffsetQuery::MaxTimestamp).await?))
        };
        let (end, found) = client.on(node, find).await?;
        let history = self.history();
        let start = history.retained_from(log, END);
        if let Some(time) = history.newest_time(log, start..end).max(found.timestamp) {
            let check = history.check_lookup(log, start, time, found);
            client.cluster.invariants.note(check);
        }
        Ok(())
    }

    async fn find_epoch_end(&self, client: &mut Client, log: Log, near: Offset) -> Result<()> {
        let known = self
            .history()
            .log(log)
            .epochs
            .range(near..)
            .next()
            .map(|it| (*it.0, *it.1));
        let Some((offset, epoch)) = known else {
            return Ok(());
        };
        let leader = client.leader(log.topic, log.partition).await?;
        let find = async move |it: Session| {
            it.records()
                .end_offset_for_epoch(log.topic, log.partition, epoch)
                .await
        };
        let Some(found) = client.on(leader, find).await? else {
            return Ok(());
        };
        let mut history = self.history();
        let is_retained = offset >= history.retained_from(log, END);
        let mut epochs = history.log(log).epochs.range(offset..);
        let later = epochs.find(|it| *it.1 > epoch).map_or(END, |it| *it.0);
        if is_retained && (found.epoch != epoch || found.end <= offset || found.end > later) {
            let detail = format!(
                "epoch {epoch} of {log} ends after {offset} and by {later}, not at {found:?}"
            );
            client.cluster.invariants.note(violated("lookup", detail));
        }
        Ok(())
    }

    /// Continues a scan. Returns an error if it has not reached the end.
    pub(super) async fn scan(&self, client: &mut Client, scan: &mut Scan) -> Result<()> {
        loop {
            let (log, topic, next) = (scan.log, scan.topic.clone(), scan.next);
            let leader = client.leader(&topic, log.partition).await?;
            let read = async move |it: Session| read_from(&it, &topic, log, next).await;
            let (start, responses) = client.on(leader, read).await?;
            let Some((from, last)) = responses.last() else {
                continue;
            };
            let is_at_end = last.next_offset == *from;
            if is_at_end && last.last_stable_offset < last.high_watermark {
                return pending(format!("{} has an open transaction", scan.topic));
            }
            let check = self.check_scan(scan, start, &responses, is_at_end);
            client.cluster.invariants.note(check);
            scan.next = last.next_offset;
            if is_at_end {
                return Ok(());
            }
        }
    }

    fn check_scan(
        &self,
        scan: &Scan,
        start: Offset,
        responses: &[(Offset, Fetched)],
        is_at_end: bool,
    ) -> Check {
        let (log, topic, mut history) = (scan.log, &scan.topic, self.history());
        let (mut table, mut end) = (Table::new(), start);
        for (from, fetched) in responses {
            let isolation = match fetched.next_offset <= scan.stable_end {
                true => Isolation::ReadCommitted,
                false => Isolation::ReadUncommitted,
            };
            history.check_fetch((log, *from, isolation), fetched, &mut table)?;
            end = fetched.next_offset;
        }
        let (least, most) = match &scan.copied {
            Some(copied) if log == Log::RECENT => (
                copied.start,
                history.retained_from(log, copied.end).max(copied.start),
            ),
            Some(copied) => (copied.start, copied.start),
            None => (history.log(log).deleted, history.retained_from(log, END)),
        };
        if !(least..=most).contains(&start) {
            let detail = format!("{topic} ({log}) starts at {start}, not from {least} to {most}");
            return violated("retained", detail);
        }
        match &scan.copied {
            _ if !is_at_end => return Ok(()),
            Some(copied) if copied.end != end => {
                let detail = format!("{topic} ({log}) ends at {end}, its point has {copied:?}");
                return violated("restored", detail);
            }
            None if history.newest_time(log, end..END).is_some() => {
                return violated("skipped", format!("{log} lacks the records from {end} on"));
            }
            _ => {}
        }
        match log {
            Log::TABLE => history.check_table(&table, end.min(scan.stable_end)..end),
            _ => Ok(()),
        }
    }
}

async fn local_start(client: &mut Client, log: Log) -> Result<Offset> {
    let (query, isolation) = (OffsetQuery::EarliestLocal, Isolation::ReadUncommitted);
    Ok(log.look_up(client, query, isolation).await?.offset)
}

/// Returns the log start offset, and the responses with their offsets. The compacted topic is read
/// at once, because a slow reader can miss a tombstone.
async fn read_from(
    session: &Session,
    topic: &str,
    log: Log,
    next: Offset,
) -> Result<(Offset, Vec<(Offset, Fetched)>)> {
    let (records, isolation) = (session.records(), Isolation::ReadCommitted);
    let start = records.list_offset(topic, log.partition, OffsetQuery::Earliest, isolation);
    let start = start.await?.offset;
    let (mut offset, most) = match log {
        Log::TABLE => (start, usize::MAX),
        _ => (start.max(next), MAX_FETCHES),
    };
    let mut responses = Vec::new();
    while responses.len() < most {
        let fetched = records
            .fetch(request(topic, log, offset, isolation))
            .await?;
        let from = std::mem::replace(&mut offset, fetched.next_offset);
        responses.push((from, fetched));
        if from == offset {
            break;
        }
    }
    Ok((start, responses))
}
