//! Kills the leader of the keyspace, or takes a restore point, between the batches of one step.
//!
//! Random faults rarely meet such a step. Each function repeats its attempt until the log or the
//! point ends between two parts. The step must then have no effect.

use std::time::Duration;

use quipu_broker::api::Session;
use quipu_bucket::PointName;
use quipu_model::{NodeId, Offset, PartitionId, PartitionKey, batch::split_batches};
use quipu_replication::Partition;
use tokio::time::{sleep, timeout};

use super::{BucketLoad, Log, disasters::switch_off, pending};
use crate::{
    brokers::client::{Client, REQUEST_TIMEOUT, Result},
    cluster::CrashKind,
    invariants::{Check, Violation, violated},
    trace::note,
    workloads::keyspace::commands::{execute, numbers},
};

const KEYS: Log = Log::new("__redis_keys", 0);
const VALUE_BYTES: usize = 16 << 20;
/// With messages that take up to this time, a step lasts longer than the cut of a point.
const DELAY_MS: u64 = 100;
/// Most points end before or after their step.
const MAX_ATTEMPTS: usize = 100;

/// A transaction that sets one key before a large value, and one after it.
#[derive(Clone, Copy)]
pub(in crate::brokers) struct LargeStep(u64);

impl LargeStep {
    async fn run(self, client: &Client, node: NodeId) -> Result<()> {
        let lines = vec![
            format!("SET first:{} 1", self.0),
            format!("SET large {}", "x".repeat(VALUE_BYTES)),
            format!("SET last:{} 2", self.0),
        ];
        client.on(node, |it| execute(it, lines)).await.map(drop)
    }

    /// Checks that the keyspace has the `expected` values of both keys.
    async fn check(self, client: &mut Client, expected: &[usize]) -> Check {
        let read = async |client: &mut Client| {
            let (node, line) = (
                client.any_node(),
                format!("MGET first:{0} last:{0}", self.0),
            );
            client.on(node, |it| execute(it, vec![line])).await
        };
        let found = numbers(&client.until("progress", read).await?);
        match found == expected {
            true => Ok(()),
            false => violated(
                "atomic",
                format!("a large step has left {found:?}, not {expected:?}"),
            ),
        }
    }

    /// Checks that this step has no effect, and that one after its parts outlasts a failover.
    pub(in crate::brokers) async fn check_undone(self, client: &mut Client) -> Check {
        self.check(client, &[]).await?;
        let next = Self(client.rng.next());
        let run = async |client: &mut Client| {
            let (node, _) = leader(client)?;
            next.run(client, node).await.map(|()| node)
        };
        let node = client.until("progress", run).await?;
        crash(client, node).await;
        next.check(client, &[1, 2]).await?;
        self.check(client, &[]).await
    }
}

fn leader(client: &mut Client) -> Result<(NodeId, Partition)> {
    let node = client.any_node();
    let topic = client
        .session(node)?
        .topics()
        .describe_topic(KEYS.topic)?
        .0
        .id;
    let partition = PartitionId::new(0);
    let found = client.cluster.leader(PartitionKey { topic, partition });
    found.map_or_else(|| pending("the keyspace has no leader".to_owned()), Ok)
}

async fn crash(client: &mut Client, node: NodeId) {
    let kind = *client.rng.pick(&[CrashKind::Kill, CrashKind::PowerLoss]);
    let down = Duration::from_secs(5);
    client.cluster.crash_and_restart(node, kind, down).await;
}

/// Returns the number of the step's part that precedes `end`, unless the step is complete there.
/// The step has begun after `from`. A snapshot with the large value has parts too.
async fn unfinished_part(
    partition: &Partition,
    step: LargeStep,
    (mut from, end): (Offset, Offset),
) -> Option<u8> {
    let (name, mut is_own, mut part) = (format!("first:{}", step.0), false, None);
    while from < end {
        let batch = split_batches(partition.read(from, 1).await.ok()?.bytes)
            .next()?
            .ok()?;
        from = batch.header().next_offset();
        let record = batch.records().ok()?.flatten().last();
        let (key, value) = record.map(|it| (it.key, it.value)).unwrap_or_default();
        let Some(&[0xff, 0, 0, 0, number, is_last]) = key.as_deref() else {
            part = None;
            continue;
        };
        if number == 0 {
            let mut start = value
                .iter()
                .flat_map(|it| it.windows(name.len()))
                .take(1000);
            is_own = start.any(|it| it == name.as_bytes());
        }
        if is_own && is_last == 1 {
            return None;
        }
        part = is_own.then_some(number);
    }
    part
}

/// Returns the number of the last committed part once it is `number` or a later one.
async fn wait_for_part(partition: &Partition, step: LargeStep, number: u8) -> Result<u8> {
    let mut committed = partition.high_watermark();
    let before = *committed.borrow();
    let waiting = async {
        loop {
            committed.changed().await.ok()?;
            let end = *committed.borrow_and_update();
            let part = unfinished_part(partition, step, (before, end)).await;
            if part >= Some(number) {
                return part;
            }
        }
    };
    let found = timeout(REQUEST_TIMEOUT, waiting).await.ok().flatten();
    found.map_or_else(|| pending("no part of a step is committed".to_owned()), Ok)
}

/// Returns a step whose leader has crashed while it had parts left to write.
pub(in crate::brokers) async fn crash_inside(client: &mut Client) -> Result<LargeStep> {
    let (step, (node, partition)) = (LargeStep(client.rng.next()), leader(client)?);
    // The step has nine parts, and at most two are in flight.
    let (sender, number) = (client.fork(), (client.rng.next() % 5) as u8);
    let crashing = async {
        let part = wait_for_part(&partition, step, number).await?;
        if part > 5 {
            return pending(format!("the step is at part {part}"));
        }
        note!(
            client.cluster.trace,
            "LARGE STEP: its leader crashes after part {part}"
        );
        crash(client, node).await;
        Ok(step)
    };
    let (ran, crashed) = tokio::join!(step.run(&sender, node), crashing);
    // The refusal of a step says more than the lack of its parts.
    crashed.or_else(|error| ran.and(Err(error)))
}

impl BucketLoad {
    /// Takes a complete point that ends inside a step, and stops all nodes.
    pub(in crate::brokers) async fn lose_all_inside(
        &mut self,
        client: &mut Client,
    ) -> Result<(PointName, LargeStep), Violation> {
        // These tasks disturb the bucket.
        self.others.shutdown().await;
        self.workload.losses.put_all_back(&client.cluster);
        client.cluster.bucket.end_faults();
        for _ in 0..MAX_ATTEMPTS {
            client.cluster.network.delay(DELAY_MS);
            let saved = self.save_inside(client).await;
            client.cluster.network.heal();
            match saved {
                Ok(saved) => {
                    switch_off(&client.cluster).await;
                    return Ok(saved);
                }
                Err(error) => note!(client.cluster.trace, "LARGE STEP: {error}"),
            }
            sleep(Duration::from_secs(1)).await;
        }
        violated(
            "progress",
            format!("none of {MAX_ATTEMPTS} points ends inside a step"),
        )
    }

    async fn save_inside(&self, client: &mut Client) -> Result<(PointName, LargeStep)> {
        let (step, (node, partition)) = (LargeStep(client.rng.next()), leader(client)?);
        let (before, head_start) = (partition.end_offset(), client.rng.millis(0..3 * DELAY_MS));
        let running = async {
            sleep(head_start).await;
            step.run(client, node).await
        };
        let saving = client.on(node, async |it: Session| it.bucket().create_point().await);
        let (ran, saved) = tokio::join!(running, saving);
        ran.and(saved)?;
        for name in self.complete_points(&client.cluster).into_iter().rev() {
            let end = {
                let contents = client.cluster.bucket.contents();
                let point = contents.valid_points().find(|it| *it.0 == name);
                point.and_then(|it| it.1.offsets_of(KEYS)).map(|it| it.end)
            };
            if let Some(end) = end.filter(|it| *it > before)
                && let Some(part) = unfinished_part(&partition, step, (before, end)).await
            {
                note!(
                    client.cluster.trace,
                    "LARGE STEP: {} ends after part {part}",
                    name.path()
                );
                return Ok((name, step));
            }
        }
        pending("no point ends inside a step".to_owned())
    }
}
