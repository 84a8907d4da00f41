//! Tests of the offsets and terms that a recovered partition skips.

use std::sync::Arc;

use quipu_model::{GapCause, Offset, OffsetGap, OffsetGaps, Term, TopicConfig};
use quipu_storage::{RetentionPolicy, io::FaultyDisk};

use super::{NOW, Node, TEST_TIMEOUT, plain_batch};
use crate::{Acks, AppendError};

const START: Offset = Offset::new(100);
const END: Offset = Offset::new(5 << 32);
const TERM: Term = Term::new(1 << 20);

async fn append(node: &Node) -> Result<Option<Offset>, AppendError> {
    let appending = node
        .partition
        .append(plain_batch(5), Acks::All, TEST_TIMEOUT);
    Ok(appending.await?.base_offset)
}

fn skip(node: &Node) {
    let gap = OffsetGap {
        start: START,
        end: END,
        at: NOW,
        cause: GapCause::Recovery,
    };
    node.partition.skip(&OffsetGaps::from_iter([gap]), TERM);
}

async fn ready(node: &Node) {
    let mut leadership = node.partition.leadership();
    leadership.wait_for(|it| it.ready).await.unwrap();
}

async fn with_100_records(disk: &Arc<FaultyDisk>) -> Node {
    let config = TopicConfig {
        segment_bytes: 1024,
        ..TopicConfig::default()
    };
    let node = Node::start(disk.clone(), config).await;
    for _ in 0..20 {
        append(&node).await.unwrap();
    }
    node
}

#[tokio::test]
async fn a_leader_takes_no_record_before_the_end_of_its_gap() {
    let disk = Arc::new(FaultyDisk::new(42));
    let node = with_100_records(&disk).await;
    skip(&node);
    assert!(matches!(
        append(&node).await,
        Err(AppendError::NotLeader { .. })
    ));
    ready(&node).await;
    assert!(node.partition.leader().1 > TERM.leader_epoch());
    assert_eq!(append(&node).await.unwrap(), Some(END));
    node.stop().await;

    let node = Node::start(disk, TopicConfig::default()).await;
    skip(&node);
    ready(&node).await;
    assert_eq!(append(&node).await.unwrap(), Some(END.plus(5)));
    node.stop().await;
}

#[tokio::test]
async fn retention_does_not_count_a_gap_as_records() {
    let node = with_100_records(&Arc::new(FaultyDisk::new(42))).await;
    skip(&node);
    ready(&node).await;
    for _ in 0..4 {
        append(&node).await.unwrap();
    }
    for (max_records, starts) in [(120, 0..=0), (50, 1..=70)] {
        let policy = RetentionPolicy {
            max_records: Some(max_records),
            ..RetentionPolicy::default()
        };
        let start = node.partition.enforce_retention(policy, NOW).await.unwrap();
        assert!(starts.contains(&start.get()), "{max_records}: {start}");
    }
    node.stop().await;
}
