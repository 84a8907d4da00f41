use std::sync::Arc;

use quipu_model::{LeaderEpoch, ProducerEpoch, ProducerId, ProducerIdentity, TimestampMs};
use tokio::time::Instant;

use super::{LeaderSearch, PartitionPipeline, Phase};
use crate::{
    error::Error,
    leaders::LEADER_SILENCE_TIMEOUT,
    producer::{ProducerConfig, Record, accumulator::Accumulator},
    topics::PartitionLeader,
};

/// Returns a pipeline that waits for a producer id, and has one record to send.
fn pipeline() -> (Accumulator, PartitionPipeline) {
    let accumulator = Accumulator::new(ProducerConfig::default());
    let topic = accumulator.add_topic("t", 1).unwrap();
    let partition = &topic.partitions[0];
    let record = Record::new("t").value(b"v");
    let appended = partition.append(
        &accumulator.config,
        &record,
        TimestampMs::new(1),
        record.size(),
    );
    appended.unwrap();
    partition.flush();
    let mut pipeline = PartitionPipeline::without_identity(Arc::clone(partition));
    pipeline.phase = Phase::GettingIdentity;
    (accumulator, pipeline)
}

fn identity(id: i64) -> ProducerIdentity {
    ProducerIdentity {
        id: ProducerId::new(id),
        epoch: ProducerEpoch::new(0),
    }
}

#[tokio::test(start_paused = true)]
async fn late_producer_id_does_not_change_sent_batches() {
    let (accumulator, mut pipeline) = pipeline();
    let now = Instant::now();
    // The pipeline requested two ids, because it lost its connection after the first request.
    pipeline.on_identity_assigned(Ok(identity(1)), &accumulator);
    pipeline.phase = Phase::Sending;
    let sent = pipeline.next_batch(&accumulator, now, 0).unwrap();
    pipeline.on_identity_assigned(Ok(identity(2)), &accumulator);
    pipeline.on_disconnected(&Error::unreachable("test"), now);
    pipeline.phase = Phase::Sending;
    let resent = pipeline.next_batch(&accumulator, now, 1).unwrap();
    assert_eq!(sent.header().producer_id, ProducerId::new(1));
    assert_eq!(resent.header().producer_id, ProducerId::new(1));
}

#[tokio::test(start_paused = true)]
async fn outdated_result_of_leader_search_allows_the_next_search() {
    let (accumulator, mut pipeline) = pipeline();
    let now = Instant::now();
    pipeline.phase = Phase::Sending;
    pipeline.next_batch(&accumulator, now, 0).unwrap();
    pipeline.leader_search = Some(LeaderSearch(tokio::spawn(async {})));
    // The pipeline has learned of this leader while the search was running.
    pipeline.epoch = LeaderEpoch::new(2);
    let outdated = PartitionLeader {
        address: "b".into(),
        epoch: LeaderEpoch::new(2),
    };
    let later = now + LEADER_SILENCE_TIMEOUT;
    assert!(!pipeline.should_search_leader(later));
    assert!(pipeline.on_leader_replaced(outdated, now, later).is_none());
    assert!(pipeline.should_search_leader(later));
}
