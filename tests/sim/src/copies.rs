//! Copies of segments that take many times longer than the log stays unchanged.
//!
//! A follower misses a backlog, and copies it at a rate that the producers can exceed. Either side
//! can crash meanwhile.
//!
//! | Invariant | Promise |
//! |---|---|
//! | `copied` | The copy ends while the load goes on, and receives its backlog only once |

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use quipu_model::{NodeId, PartitionKey};
use quipu_replication::{AppendError, CopyResponse, Partition, Request, Response, SnapshotRequest};
use quipu_storage::Manifest;
use tokio::time::{Instant, sleep};

use crate::{
    cluster::{Cluster, CrashKind},
    invariants::{Check, Violation, progress::PRODUCE_TIMEOUT, violated},
    load::{Pace, RunningProducer},
    mutants::Mutant,
    rng::Rng,
    run::Plan,
    trace::note,
};

/// About a third of the rate of the producers at their full pace.
const BYTES_PER_SECOND: u64 = 20_000;
const ABSENCE: Duration = Duration::from_secs(20);
/// The time for elections, for repeated snapshots and for the records that arrive meanwhile.
const PATIENCE: Duration = Duration::from_secs(60);
/// The bytes that a crash or a new last segment makes a copy receive again.
const MAX_REPEATED_BYTES: u64 = 100 << 10;
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The rate for catch-ups, which the links of a broker apply.
#[derive(Debug, Default)]
pub(crate) struct CopyRate {
    is_limited: AtomicBool,
    /// The bytes that have counted against it.
    bytes: AtomicU64,
}

/// Handles a request of another replica at that rate.
pub(crate) async fn receive(
    cluster: &Cluster,
    partition: Partition,
    request: Request,
) -> Result<Response, AppendError> {
    let counts = match &request {
        Request::Copy(copy) => !copy.is_new || cluster.mutant == Some(Mutant::ThrottlesNewRecords),
        Request::InstallSnapshot(snapshot) if cluster.mutant == Some(Mutant::RestartsCopies) => {
            if let Some(other) = with_other_segments(snapshot) {
                // The source does not have such a segment, so this copy fails.
                drop(partition.receive(Request::InstallSnapshot(other)).await);
            }
            false
        }
        _ => false,
    };
    let (response, rate) = (partition.receive(request).await?, &cluster.copy_rate);
    if let Response::Copy(CopyResponse::Batches { bytes, .. }) = &response
        && counts
        && rate.is_limited.load(Relaxed)
    {
        rate.bytes.fetch_add(bytes.len() as u64, Relaxed);
        sleep(Duration::from_millis(
            bytes.len() as u64 * 1000 / BYTES_PER_SECOND,
        ))
        .await;
    }
    Ok(response)
}

fn with_other_segments(snapshot: &SnapshotRequest) -> Option<SnapshotRequest> {
    let mut manifest = Manifest::decode(snapshot.manifest.clone()).ok()?;
    manifest.segments.truncate(1);
    let only = manifest.segments.first_mut()?;
    (only.next_offset, only.bytes, only.checksum) = (manifest.end_offset, 1, None);
    Some(SnapshotRequest {
        manifest: manifest.encode(),
        ..snapshot.clone()
    })
}

/// Runs one copy after another for at least the planned time.
pub(crate) async fn run(cluster: &Cluster, plan: &Plan, producers: &[RunningProducer]) -> Check {
    let (mut rng, end) = (
        Rng::stream(plan.seed, 92_000),
        Instant::now() + plan.fault_duration,
    );
    let set_pace = |pace| producers.iter().for_each(|it| it.set_pace(pace));
    let key = cluster.keys[0];
    while Instant::now() < end {
        set_pace(Pace::Full);
        sleep(rng.millis(2000..6000)).await;
        let (leader, _) = find_leader(cluster, key).await?;
        let mut followers = cluster.placement.replicas(key);
        followers.retain(|it| *it != leader);
        let follower = *rng.pick(&followers);
        cluster.crash(follower, CrashKind::Kill);
        sleep(ABSENCE).await;
        set_pace(*rng.pick(&[Pace::Full, Pace::Light]));
        cluster.copy_rate.bytes.store(0, Relaxed);
        cluster.copy_rate.is_limited.store(true, Relaxed);
        check_return(cluster, key, follower, &mut rng).await?;
        cluster.copy_rate.is_limited.store(false, Relaxed);
    }
    Ok(())
}

async fn check_return(
    cluster: &Cluster,
    key: PartitionKey,
    follower: NodeId,
    rng: &mut Rng,
) -> Check {
    let (source, leader) = find_leader(cluster, key).await?;
    let (mut backlog, began) = (leader.size_bytes(), Instant::now());
    let needed = |bytes: u64| Duration::from_secs(bytes / BYTES_PER_SECOND);
    note!(
        cluster.trace,
        "COPY of up to {backlog} bytes to node {follower}"
    );
    cluster.start(follower).await;
    // Each replica compacts by itself, so a new source has other segments.
    let has_equal_source = !cluster.is_compacted(key);
    let victim = [None, Some(follower), has_equal_source.then_some(source)];
    let mut crash = rng
        .pick(&victim)
        .map(|it| (it, began + needed(backlog) / 2));
    loop {
        let (_, leader) = find_leader(cluster, key).await?;
        let (committed, size) = (*leader.high_watermark().borrow(), leader.size_bytes());
        sleep(POLL_INTERVAL).await;
        if let Some((node, _)) = crash.take_if(|it| it.1 <= Instant::now()) {
            let kind = *rng.pick(&[CrashKind::Kill, CrashKind::PowerLoss]);
            cluster
                .crash_and_restart(node, kind, rng.millis(0..5000))
                .await;
            // What the follower has missed in this second absence is backlog too.
            if node == follower {
                backlog += leader.size_bytes().saturating_sub(size);
            }
        }
        let (copied, took) = (cluster.copy_rate.bytes.load(Relaxed), began.elapsed());
        let figures = format!("{copied} bytes of {backlog} in {took:?}");
        if copied > backlog * 6 / 5 + MAX_REPEATED_BYTES
            || took > needed(backlog) * 3 / 2 + PATIENCE
        {
            let state = cluster.describe(key);
            return violated(
                "copied",
                format!("node {follower} is behind after {figures}: {state}"),
            );
        }
        let replica = cluster.network.partition(follower, key);
        if replica.is_some_and(|it| it.end_offset() >= committed) {
            note!(cluster.trace, "COPY ends with {figures}");
            return Ok(());
        }
    }
}

async fn find_leader(
    cluster: &Cluster,
    key: PartitionKey,
) -> Result<(NodeId, Partition), Violation> {
    let deadline = Instant::now() + PRODUCE_TIMEOUT;
    while Instant::now() < deadline {
        if let Some(leader) = cluster.leader(key) {
            return Ok(leader);
        }
        sleep(POLL_INTERVAL).await;
    }
    violated(
        "progress",
        format!("{key} has no leader: {}", cluster.describe(key)),
    )
}
