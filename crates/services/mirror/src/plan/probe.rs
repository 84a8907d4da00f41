//! Reads the first batch of each topic. Only a fetch shows the right to read, and an old format.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use futures::future::join_all;
use quipu_metadata::BrokerError;
use quipu_model::{Isolation, Offset};
use quipu_proto::{peer::v1::FollowedTopic, v1::MirrorPlan};
use tokio::time::{Instant, timeout_at};

use crate::{
    cursor::whole_batches,
    source::{Fetch, FetchFrom, Fetcher, Source, SourceError, SourceErrorKind, SourceTopic},
};

/// Only the first batch of an answer can exceed its limits, so large batches take a fetch each.
const MAX_BYTES: usize = 1 << 20;
const MAX_PARTITION_BYTES: usize = 64 << 10;
/// The limit for all fetches but the first one from each broker.
const TIMEOUT: Duration = Duration::from_secs(8);

/// The position of a topic in the plan, and its fetch.
type Probe = (usize, FetchFrom);

#[derive(Default)]
struct Findings {
    refusals: Vec<(usize, String)>,
    unread_topics: usize,
}

/// Adds refusals to the plan, whose topics are those of `listed`.
pub(super) async fn read_first_batches(
    source: &dyn Source,
    listed: &[&SourceTopic],
    accepted: &[FollowedTopic],
    plan: &mut MirrorPlan,
) -> Result<(), BrokerError> {
    let accepted: HashMap<_, _> = accepted.iter().map(|it| (&*it.name, it)).collect();
    let mut by_broker = BTreeMap::<_, Vec<Probe>>::new();
    for (index, listed) in listed.iter().enumerate() {
        let Some(topic) = accepted.get(&*listed.name) else {
            continue;
        };
        let all = listed
            .partitions()
            .zip(topic.starts.iter().zip(&topic.ends));
        let led = all.filter_map(|it| Some((listed.leader(it.0.partition)?, it)));
        if let Some((leader, (partition, (start, _)))) = led.min_by_key(|(_, (_, it))| it.0 >= it.1)
        {
            let from = FetchFrom {
                partition,
                offset: Offset::new(*start),
                leader_epoch: leader.epoch,
            };
            by_broker
                .entry(leader.broker)
                .or_default()
                .push((index, from));
        }
    }
    let reads = by_broker
        .into_iter()
        .map(|(id, probes)| read(source.fetcher(id), probes));
    let mut unread = 0;
    for findings in join_all(reads).await {
        let findings = findings?;
        unread += findings.unread_topics;
        for (index, refusal) in findings.refusals {
            plan.topics[index].refusal = refusal;
        }
    }
    plan.notes.extend((unread > 0).then(|| {
        format!("the time was too short to check the format of {unread} topics: the status names a partition that stops")
    }));
    Ok(())
}

async fn read(
    mut fetcher: Box<dyn Fetcher>,
    mut probes: Vec<Probe>,
) -> Result<Findings, SourceError> {
    let (mut findings, deadline) = (Findings::default(), Instant::now() + TIMEOUT);
    let mut has_progress = read_some(&mut *fetcher, &mut probes, &mut findings).await?;
    while has_progress && !probes.is_empty() {
        let reading = read_some(&mut *fetcher, &mut probes, &mut findings);
        let Ok(read) = timeout_at(deadline, reading).await else {
            findings.unread_topics = probes.len();
            break;
        };
        has_progress = read?;
    }
    Ok(findings)
}

/// Removes the probes that have their answers. Returns whether there were any.
async fn read_some(
    fetcher: &mut dyn Fetcher,
    probes: &mut Vec<Probe>,
    findings: &mut Findings,
) -> Result<bool, SourceError> {
    let fetch = Fetch {
        partitions: probes.iter().map(|it| it.1.clone()).collect(),
        max_bytes: MAX_BYTES,
        max_partition_bytes: MAX_PARTITION_BYTES,
        max_wait: Duration::ZERO,
        isolation: Isolation::ReadUncommitted,
    };
    let answer = match fetcher.fetch(&fetch).await {
        // The copy finds the partition that is at fault, and stops only that one.
        Err(error) if error.kind == SourceErrorKind::Malformed => return Ok(false),
        answer => answer?,
    };
    let mut is_open = vec![true; probes.len()];
    for fetched in answer {
        let (index, from) = &probes[fetched.index];
        let refusal = match fetched.result {
            Err(error) => (error.kind == SourceErrorKind::Refused).then_some(error.message),
            Ok(records) => match whole_batches(records.batches).next() {
                None if from.offset < records.high_watermark => continue,
                first => first.and_then(Result::err).map(|problem| {
                    format!("its first records cannot be stored ({problem}): leave it out with --exclude-topics, and copy it with MirrorMaker")
                }),
            },
        };
        findings.refusals.extend(refusal.map(|it| (*index, it)));
        is_open[fetched.index] = false;
    }
    let mut is_open = is_open.into_iter();
    probes.retain(|_| is_open.next() == Some(true));
    Ok(probes.len() < fetch.partitions.len())
}
