//! Tests of copies that take many times longer than the log stays unchanged.

use std::time::Duration;

use quipu_model::{
    NodeId, Offset, TopicConfig,
    batch::{BatchBuilder, Compression},
};
use tokio::time::{Instant, sleep};

use super::{
    super::{NOW, TEST_TIMEOUT},
    Cluster,
    catch_up::wait_until,
};
use crate::Acks;

const BACKLOG: u64 = 2400;
/// The records that arrive in one step, and that retention deletes in it.
const STEP: u64 = 60;
const STEP_TIME: Duration = Duration::from_secs(10);

/// Returns a cluster, and a follower that begins to copy the backlog over a slow link.
async fn slow_copy() -> (Cluster, NodeId) {
    let cluster = Cluster::start_with_segment_copies().await;
    cluster.fill(0, 2).await;
    let [behind, _] = cluster.followers().await;
    cluster.cut_off(behind);
    cluster.fill(2, BACKLOG).await;
    cluster.purge_sealed_entries().await;
    *cluster.network.copy_delay.lock() = Duration::from_millis(1500);
    cluster.heal();
    (cluster, behind)
}

/// Writes and deletes records until a follower is back. Returns the start and the end of the log.
async fn load_until_back(cluster: &Cluster, behind: NodeId) -> (u64, u64) {
    for start in (STEP..BACKLOG).step_by(STEP as usize) {
        let end = start + BACKLOG;
        cluster.fill(end - STEP, end).await;
        let (_, leader) = cluster.leader().await;
        leader.delete_before(Offset::new(start)).await.unwrap();
        cluster.checkpoint();
        sleep(STEP_TIME).await;
        if cluster.state(behind).end_offset.get() == end {
            assert!(start >= 4 * STEP, "the copy should outlast several lists");
            return (start, end);
        }
    }
    panic!("the follower is still behind");
}

#[tokio::test(start_paused = true)]
async fn a_copy_under_load_reads_nothing_again_and_skips_what_retention_deletes() {
    let (cluster, behind) = slow_copy().await;
    let read_before = cluster.disk(behind).read_bytes();
    let (start, end) = load_until_back(&cluster, behind).await;
    let read = cluster.disk(behind).read_bytes() - read_before;
    let (size, copied) = (cluster.state(behind).size_bytes, cluster.copied());
    assert!(
        read <= size / 5 && copied <= size + size / 20,
        "read {read} and copied {copied} bytes for {size}"
    );
    cluster.assert_replicas_equal(&[1, 2, 3], start, end).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_copy_continues_after_the_crash_of_its_source() {
    let (mut cluster, behind) = slow_copy().await;
    cluster.checkpoint();
    sleep(4 * STEP_TIME).await;
    let (source, _) = cluster.leader().await;
    let (size, copied) = (cluster.state(source).size_bytes, cluster.copied());
    assert!(
        (size / 4..size * 3 / 4).contains(&copied),
        "{copied} of {size}"
    );
    let read_before = cluster.disk(behind).read_bytes();
    cluster.crash(source).await;
    let (start, end) = load_until_back(&cluster, behind).await;
    let (read, copied) = (
        cluster.disk(behind).read_bytes() - read_before,
        cluster.copied(),
    );
    assert!(
        read + copied <= size + size / 5,
        "read {read} and copied {copied} bytes for {size}"
    );
    cluster.assert_replicas_equal(&[1, 2, 3], start, end).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_limited_copy_ends_beside_producers_that_exceed_its_rate() {
    let cluster = Cluster::start_with_segment_copies().await;
    let [behind, _] = cluster.followers().await;
    cluster.cut_off(behind);
    let mut end = 400;
    cluster.fill(0, end).await;
    cluster.purge_sealed_entries().await;
    // In each step, the rate allows 4 kB, and the producers add 8 kB.
    *cluster.network.copy_delay.lock() = STEP_TIME / 2;
    cluster.heal();
    while cluster.state(behind).end_offset.get() < end {
        assert!(end < 2400, "the follower is still behind");
        cluster.fill(end, end + 200).await;
        end += 200;
        cluster.checkpoint();
        sleep(STEP_TIME).await;
    }
    assert!(end >= 1000, "the rate should limit the backlog");
    cluster.assert_replicas_equal(&[1, 2, 3], 0, end).await;
    cluster.stop().await;
}

/// Copies one segment of 12 MiB whose batches have seven records of these sizes in turn. Returns
/// the number of round trips from the first 4 MiB to its end.
async fn round_trips_of_copy(sizes: &[usize]) -> u128 {
    const ROUND_TRIP: Duration = Duration::from_millis(100);
    let cluster = Cluster::start_with_segment_copies().await;
    let [behind, _] = cluster.followers().await;
    cluster.cut_off(behind);
    let (_, leader) = cluster.leader().await;
    let mut sizes = sizes.iter().cycle();
    // Raft's log keeps the last two segments, so small ones follow.
    for (segment_bytes, total) in [(12 << 20, 11 << 20), (4096, 15 << 20)] {
        leader.set_config(TopicConfig {
            segment_bytes,
            ..TopicConfig::default()
        });
        while leader.size_bytes() < total {
            let (mut builder, value) = (
                BatchBuilder::new(Compression::None),
                vec![7; *sizes.next().unwrap()],
            );
            for _ in 0..7 {
                builder.append(NOW, None, Some(&value), &[]);
            }
            leader
                .append(builder.build().unwrap(), Acks::All, TEST_TIMEOUT)
                .await
                .unwrap();
        }
    }
    cluster.purge_sealed_entries().await;
    *cluster.network.max_copy_bytes.lock() = Some(u32::MAX);
    *cluster.network.copy_delay.lock() = ROUND_TRIP;
    cluster.heal();
    wait_until(|| cluster.copied() > 4 << 20).await;
    let began = Instant::now();
    wait_until(|| cluster.copied() >= 11 << 20).await;
    let round_trips = began.elapsed().as_millis() / ROUND_TRIP.as_millis();
    cluster
        .assert_replicas_equal(&[1, 2, 3], 0, leader.end_offset().get())
        .await;
    assert!(cluster.copied() <= leader.size_bytes());
    cluster.stop().await;
    round_trips
}

#[tokio::test(start_paused = true)]
async fn a_distant_copy_has_many_requests_in_flight() {
    let round_trips = round_trips_of_copy(&[30_000]).await;
    assert!(round_trips <= 3, "{round_trips}");
}

#[tokio::test(start_paused = true)]
async fn batches_of_uneven_sizes_are_copied_once() {
    round_trips_of_copy(&[[140_000; 4], [10; 4], [10; 4], [10; 4], [10; 4]].concat()).await;
}
