//! Producers and a consumer use the calls of the service `Records` while one machine after another
//! fails. They give up an attempt early, and repeat it on a random machine.
//!
//! | Invariant | Promise |
//! |---|---|
//! | `served` | A repeated call succeeds in time |
//! | `complete` | A read on any machine does not end before an acknowledged record |
//! | `once` | The consumer receives exactly the acknowledged records, in their places and in order |

use std::{cell::Cell, collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures::future::try_join_all;
use quipu_broker::{
    BrokerError,
    api::{GroupId, NewTopic, PartitionRead, ReadFrom, Session},
};
use quipu_model::{
    Baseline, Cursor, Isolation, Offset, PartitionId,
    batch::{Record, split_batches},
};
use quipu_storage::io::Clock;
use tokio::time::{sleep, timeout};

use super::{Operator, site::Site, until};
use crate::{
    cluster::Cluster,
    invariants::{Check, Violation, violated},
};

const TOPIC: &str = "plain";
const OUTAGES: usize = 10;
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of empty polls after which the consumer has everything.
const LAST_POLLS: usize = 10;

type Contents = BTreeMap<(PartitionId, Offset), Option<Bytes>>;

pub(crate) async fn run(cluster: &Cluster, seed: u64) -> Check {
    let mut operator = Operator::new(cluster, seed);
    install(&mut operator, TOPIC, 4, &[]).await?;
    let site = &*operator.site.clone();
    let (has_faults, has_producers) = (Cell::new(true), Cell::new(true));
    let failing = fail_machines(&mut operator, &has_faults);
    let producing = async {
        let sent = try_join_all((0..3).map(|_| produce(site, &has_faults))).await?;
        has_producers.set(false);
        Ok(sent.into_iter().flatten().collect::<Contents>())
    };
    let ((), sent, received) =
        futures::try_join!(failing, producing, consume(site, &has_producers))?;
    let differs = |place: &&_| sent.get(*place) != received.get(*place);
    match sent.keys().chain(received.keys()).find(differs) {
        Some(place) => {
            let (sent, received) = (sent.get(place), received.get(place));
            violated("once", format!("{place:?} has {received:?}, not {sent:?}"))
        }
        None => Ok(()),
    }
}

/// Starts three machines, and creates a topic.
pub(super) async fn install(
    operator: &mut Operator,
    topic: &str,
    partitions: u32,
    settings: &[(&str, &str)],
) -> Check {
    operator.fleet.found(3);
    until_ready(operator).await?;
    let new = || NewTopic {
        name: topic.to_owned(),
        partitions: Some(partitions),
        replication_factor: Some(3),
        placement: Vec::new(),
        settings: settings
            .iter()
            .map(|it| (it.0.into(), it.1.into()))
            .collect(),
    };
    let create = async |it: Session| it.topics().create_topic(new()).await;
    until("healthy", async || operator.site.on_any(create).await).await?;
    Ok(())
}

/// Interrupts one machine after another, and then clears the flag.
pub(super) async fn fail_machines(operator: &mut Operator, has_faults: &Cell<bool>) -> Check {
    for _ in 0..OUTAGES {
        sleep(operator.rng.millis(0..8000)).await;
        let (place, outage) = (operator.any_place(), operator.any_outage());
        operator.fleet.interrupt(&[place], outage).await;
        sleep(operator.rng.millis(0..8000)).await;
        operator.fleet.resume_all();
        until_ready(operator).await?;
    }
    has_faults.set(false);
    Ok(())
}

async fn until_ready(operator: &Operator) -> Check {
    let unready = || operator.fleet.unready().pop();
    until("healthy", async || unready().map_or(Ok(()), Err)).await
}

pub(super) async fn repeat<T>(
    site: &Site,
    call: impl AsyncFn(Session) -> Result<T, BrokerError>,
) -> Result<T, Violation> {
    until("served", async || {
        let answer = timeout(ATTEMPT_TIMEOUT, site.on_any(|it| call(it))).await;
        let answer = answer.map_err(|it| it.to_string())??;
        match site.rng.lock().per_mille(50) {
            true => Err("the response was lost".to_owned()),
            false => Ok(answer),
        }
    })
    .await
}

async fn produce(site: &Site, goes_on: &Cell<bool>) -> Result<Contents, Violation> {
    let mut token = repeat(site, async |it| it.plain().open_producer(TOPIC).await).await?;
    let mut sent = Contents::new();
    while goes_on.get() {
        let text = || Bytes::from(site.random().to_string());
        let record = |number| Record {
            offset: Offset::ZERO,
            timestamp: site.clock.now(),
            key: (number > 0).then(text),
            value: Some(text()),
            headers: Vec::new(),
        };
        let records: Vec<_> = (0..=site.random() % 5).map(record).collect();
        let append = async |it: Session| it.plain().append(&token, records.clone()).await;
        let (next, places) = repeat(site, append).await?;
        site.invariants.count_acknowledged(records.len() as _);
        check_end(site, places[0].partition, places[0].offset).await?;
        let places = places.iter().map(|it| (it.partition, it.offset));
        sent.extend(places.zip(records.into_iter().map(|it| it.value)));
        token = next;
        // Some pauses let the groups fall asleep.
        let longest = [300, 300, 300, 8000][(site.random() % 4) as usize];
        sleep(Duration::from_millis(site.random() % longest)).await;
    }
    Ok(sent)
}

async fn check_end(site: &Site, partition: PartitionId, acknowledged: Offset) -> Check {
    let request = PartitionRead {
        from: ReadFrom::Offset(Offset::new(acknowledged.get().saturating_sub(20))),
        baseline: Some(Baseline::default()),
        isolation: Isolation::ReadCommitted,
        max_bytes: 1 << 20,
        max_wait: Duration::ZERO,
    };
    let read = async |it: Session| it.plain().read((TOPIC, None), partition, request).await;
    let (_, read) = repeat(site, read).await?;
    match read.offsets.end < read.end || read.end > acknowledged {
        true => Ok(()),
        false => violated("complete", format!("{partition} ends at {}", read.end)),
    }
}

async fn consume(site: &Site, has_producers: &Cell<bool>) -> Result<Contents, Violation> {
    let open = async |it: Session| {
        let group = GroupId::new(TOPIC)?;
        it.plain()
            .open_consumer(group, TOPIC, Default::default())
            .await
    };
    let mut token = repeat(site, open).await?;
    let (mut received, mut empty_polls) = (Contents::new(), 0);
    while empty_polls < LAST_POLLS {
        let poll = async |it: Session| {
            let (mut next, reads) = it
                .plain()
                .poll(token.clone(), Default::default(), 4096)
                .await?;
            let mut records = Vec::new();
            for (partition, read) in reads {
                for batch in split_batches(read.batches) {
                    for record in batch?.records()? {
                        let record = record?;
                        if read.offsets.contains(&record.offset) {
                            records.push(((partition, record.offset), record.value));
                        }
                    }
                }
                next.advance(
                    partition,
                    Cursor::with_baseline(read.offsets.end, read.baseline),
                );
            }
            Ok((next, records))
        };
        let (next, records) = repeat(site, poll).await?;
        empty_polls += usize::from(records.is_empty() && !has_producers.get());
        for (place, value) in records {
            let newest = received.range(place..).next();
            if newest.is_some_and(|(known, _)| known.0 == place.0) {
                return violated("once", format!("{place:?} comes twice or late"));
            }
            received.insert(place, value);
        }
        token = next;
    }
    Ok(received)
}
