//! Appends dead letters to their partition, in the same steps as the broker.

use anyhow::{Context as _, Result};
use quipu_coordinator::queue::{Forwarding, Outbox, Outgoing, push_range};
use quipu_model::{
    Offset, ProducerEpoch, ProducerId, Sequence,
    batch::{BatchBuilder, Compression, split_batches},
};
use quipu_replication::Acks;
use tokio::time::{sleep, timeout};

use super::{
    DEAD_LETTER_PARTITION,
    coordinator::{Client, REQUEST_TIMEOUT},
    history::{Letter, Queue},
};
use crate::{cluster::Cluster, mutants::Mutant};

/// Runs until the task is aborted.
pub(super) async fn run(mut client: Client, queue: Queue) {
    loop {
        sleep(client.rng.millis(50..1500)).await;
        forward(&mut client, queue).await;
    }
}

/// Forwards one batch. Returns `None` if there is none or a step has failed.
async fn forward(client: &mut Client, queue: Queue) -> Option<()> {
    let mutant = client.cluster.mutant;
    let Outbox { last, records } = client
        .call(queue, |event| Ok(event.queues.outbox(event.group)))
        .await??;
    let batch = match last {
        Some(last) if !last.ranges.is_empty() && mutant != Some(Mutant::RenumbersDeadLetters) => {
            last
        }
        last => begin(client, queue, last, &records).await?,
    };
    let pause = if client.rng.per_mille(100) {
        0..5000
    } else {
        0..20
    };
    sleep(client.rng.millis(pause)).await;
    let appended = append(&client.cluster, queue, &batch, &records).await;
    if mutant != Some(Mutant::FinishesUnstoredDeadLetters) {
        appended?;
    }
    let ending = client.call(queue, move |event| {
        event
            .queues
            .end_forwarding(event.now, event.group, batch, &[], event.effects)
    });
    ending.await
}

async fn begin(
    client: &mut Client,
    queue: Queue,
    last: Option<Forwarding>,
    records: &[Outgoing],
) -> Option<Forwarding> {
    let next = last
        .as_ref()
        .and_then(|last| Some((last.producer, last.epoch.get().checked_add(1)?)));
    let (producer, epoch) =
        next.unwrap_or_else(|| (ProducerId::new((client.rng.next() >> 1) as i64), 0));
    let mut batch = Forwarding {
        producer,
        epoch: ProducerEpoch::new(epoch),
        partition: DEAD_LETTER_PARTITION.partition,
        ranges: Vec::new(),
    };
    for record in records {
        push_range(&mut batch.ranges, record.offset.into());
    }
    let beginning = client.call(queue, move |event| {
        event.queues.begin_forwarding(
            event.now,
            event.group,
            last.as_ref(),
            batch.clone(),
            event.effects,
        )?;
        Ok(batch)
    });
    beginning.await
}

async fn append(
    cluster: &Cluster,
    queue: Queue,
    batch: &Forwarding,
    records: &[Outgoing],
) -> Option<()> {
    let mut builder = BatchBuilder::new(Compression::None);
    for it in records {
        let value = format!(
            "{} {} {} {}",
            queue as usize, it.offset, it.failures, it.cause
        );
        builder.append(cluster.true_time(), None, Some(value.as_bytes()), &[]);
    }
    builder.set_producer(batch.producer, batch.epoch, Sequence::new(0));
    let (_, leader) = cluster.leader(DEAD_LETTER_PARTITION)?;
    let appending = leader.append(builder.build().ok()?, Acks::All, REQUEST_TIMEOUT);
    timeout(REQUEST_TIMEOUT, appending)
        .await
        .ok()?
        .ok()
        .map(drop)
}

/// Reads all dead letters from the replica with the highest high watermark.
pub(super) async fn read_letters(cluster: &Cluster) -> Result<Vec<Letter>> {
    let nodes = cluster.nodes.iter();
    let replicas = nodes.filter_map(|node| cluster.network.partition(*node, DEAD_LETTER_PARTITION));
    let replica = replicas.max_by_key(|it| (*it.high_watermark().borrow(), it.is_leader()));
    let replica = replica.context("the dead-letter partition has no replica")?;
    let end = *replica.high_watermark().borrow();
    let (mut letters, mut next) = (Vec::new(), Offset::ZERO);
    while next < end {
        let read = replica.read(next, 1 << 20).await?;
        for batch in split_batches(read.bytes) {
            for record in batch?.records()? {
                let value = record?.value.unwrap_or_default();
                letters.push(decode(&value).context("a dead letter is malformed")?);
            }
        }
        next = read.next_offset;
    }
    Ok(letters)
}

fn decode(value: &[u8]) -> Option<Letter> {
    let mut fields = str::from_utf8(value).ok()?.splitn(4, ' ');
    Some(Letter {
        queue: *Queue::ALL.get(fields.next()?.parse::<usize>().ok()?)?,
        offset: Offset::new(fields.next()?.parse().ok()?),
        failures: fields.next()?.parse().ok()?,
        cause: fields.next()?.to_owned(),
    })
}
