//! Asks the leaders of partitions for their starts, ends and sizes.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use quipu_model::{NodeId, Offset, TopicId};
use quipu_node::{Extent, PartitionDescription};
use quipu_proto::peer::v1::{Backlog, GroupPosition, MeasureBacklogsRequest};
use tokio::time::{sleep, timeout};

use super::{Sampler, backlog, peers};

/// A new leader answers only after it has committed an entry.
const RETRY_BACKOFF: Duration = Duration::from_millis(50);

/// Replaces the extents of this node's replicas with those of the leaders. A partition whose leader
/// does not answer gets a problem instead.
pub async fn ask_for_extents(
    sampler: &Sampler,
    topic: TopicId,
    partitions: &mut [PartitionDescription],
) {
    let mut by_leader = BTreeMap::<NodeId, Vec<&mut PartitionDescription>>::new();
    for partition in partitions {
        partition.extent = None;
        if let Some(leader) = &partition.leader {
            by_leader.entry(leader.id).or_default().push(partition);
        }
    }
    let mut calls = Vec::new();
    for (leader, led) in &mut by_leader {
        for some in led.chunks_mut(backlog::MAX_POSITIONS) {
            calls.push(ask_leader(sampler, *leader, topic, some));
        }
    }
    let _ = timeout(peers::CALL_TIMEOUT, join_all(calls)).await;
    for (leader, led) in by_leader {
        for partition in led.into_iter().filter(|it| it.extent.is_none()) {
            let problem = || {
                format!("the offsets and the size are unknown: node {leader} has not reported them")
            };
            partition.problem.get_or_insert_with(problem);
        }
    }
}

async fn ask_leader(
    sampler: &Sampler,
    leader: NodeId,
    topic: TopicId,
    led: &mut [&mut PartitionDescription],
) {
    let topic_id = Bytes::copy_from_slice(topic.as_bytes());
    let positions = led.iter().map(|it| GroupPosition {
        topic_id: topic_id.clone(),
        partition: it.partition.get(),
        // The leader reads nothing for a position at the end.
        offset: u64::MAX,
        ..GroupPosition::default()
    });
    let request = MeasureBacklogsRequest {
        positions: positions.collect(),
    };
    while leader == sampler.node.id || sampler.node.node_addresses.is_reachable(leader) {
        let backlogs = backlog::measure_on(sampler, leader, request.clone())
            .await
            .backlogs;
        let mut is_settled = true;
        for (index, partition) in (0..).zip(&mut *led) {
            match backlogs.get(&index) {
                Some(backlog) => partition.extent = extent(backlog),
                None => is_settled &= partition.problem.is_some(),
            }
        }
        if is_settled {
            return;
        }
        sleep(RETRY_BACKOFF).await;
    }
}

fn extent(backlog: &Backlog) -> Option<Extent> {
    Some(Extent {
        log_start: Offset::new(backlog.log_start_offset),
        high_watermark: Offset::new(backlog.high_watermark),
        size_bytes: backlog.size_bytes?,
    })
}
