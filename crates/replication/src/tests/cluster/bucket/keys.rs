//! Searches by key in evicted segments.

use bytes::Bytes;
use quipu_model::{Offset, RemoteConfig, TopicConfig};
use quipu_storage::{Direction, KeyQuery, KeySearch};

use super::{evict, start, upload, write_everywhere};
use crate::Partition;

const RECORDS: u64 = 60;
const KEYS: u64 = 7;

fn query(key: u64, direction: Direction) -> KeyQuery {
    KeyQuery {
        key: Bytes::copy_from_slice(&key.to_be_bytes()),
        offsets: Offset::ZERO..Offset::new(RECORDS),
        direction,
        max_bytes: 1500,
    }
}

async fn offsets_of(partition: &Partition, mut query: KeyQuery) -> Vec<u64> {
    let mut offsets = Vec::new();
    while !query.offsets.is_empty() {
        let found = partition.key_batches(query.clone()).await.unwrap();
        assert_ne!(found.rest, query.offsets);
        offsets.extend(
            found
                .batches
                .iter()
                .map(|it| it.batch.header().base_offset.get()),
        );
        query.offsets = found.rest;
    }
    offsets
}

async fn check_searches(partition: &Partition) {
    for key in 0..=KEYS {
        let mut expected: Vec<_> = (0..RECORDS).filter(|it| it % KEYS == key).collect();
        assert_eq!(
            offsets_of(partition, query(key, Direction::Forward)).await,
            expected
        );
        expected.reverse();
        assert_eq!(
            offsets_of(partition, query(key, Direction::Backward)).await,
            expected
        );
    }
}

fn needs_bucket(partition: &Partition, key: u64) -> bool {
    let mut search = KeySearch::new(query(key, Direction::Forward));
    partition.log().search_key(&mut search).unwrap();
    search.evicted_offset().is_some()
}

#[tokio::test(start_paused = true)]
async fn evicted_records_are_found_and_then_downloaded_only_for_their_keys() {
    let (cluster, _) = start().await;
    for n in 0..RECORDS {
        write_everywhere(&cluster, &(n % KEYS).to_be_bytes(), Some(&[1; 500])).await;
    }
    upload(&cluster).await;
    let (_, leader) = cluster.leader().await;
    evict(leader, 40).await;
    check_searches(leader).await;
    assert!(needs_bucket(leader, KEYS));
    leader.set_config(TopicConfig {
        has_key_index: true,
        remote: RemoteConfig {
            is_uploaded: true,
            is_tiered: true,
            ..RemoteConfig::default()
        },
        ..TopicConfig::default()
    });
    // The indexer's thread opens the index at some point, and the next search fills it.
    let mut rounds = 0..10_000;
    while needs_bucket(leader, KEYS) {
        assert!(rounds.next().is_some(), "the downloads are not indexed");
        check_searches(leader).await;
    }
    check_searches(leader).await;
    assert!(needs_bucket(leader, 0));
    cluster.stop().await;
}
