//! ListOffsets and OffsetForLeaderEpoch.

use std::sync::Arc;

use futures::future::join_all;
use quipu_broker::api::OffsetQuery;
use quipu_model::{Isolation, LeaderEpoch, TimestampMs, acl::Operation};

use super::{check_topic, isolation, partition};
use crate::{
    client::Client,
    error::ErrorCode,
    wire::messages::{
        list_offsets_request::{ListOffsetsPartition, ListOffsetsRequest},
        list_offsets_response::{
            ListOffsetsPartitionResponse, ListOffsetsResponse, ListOffsetsTopicResponse,
        },
        offset_for_leader_epoch_request::{OffsetForLeaderEpochRequest, OffsetForLeaderPartition},
        offset_for_leader_epoch_response::{
            EpochEndOffset, OffsetForLeaderEpochResponse, OffsetForLeaderTopicResult,
        },
    },
};

const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
/// The record with the greatest timestamp.
const MAX_TIMESTAMP: i64 = -3;
/// The first offset on the broker's disk.
const EARLIEST_LOCAL: i64 = -4;
/// The last offset in the bucket.
const LATEST_TIERED: i64 = -5;
/// The first offset that still has to be uploaded.
const EARLIEST_PENDING: i64 = -6;

/// Each lookup can wait for a quorum or for the bucket.
const MAX_CONCURRENT_LOOKUPS: usize = 32;

/// Performs lookups concurrently, and returns their results in order.
async fn look_up_all<T: Copy, F: Future>(
    wanted: Vec<T>,
    look_up: impl Fn(T) -> F,
) -> Vec<F::Output> {
    let mut found = Vec::with_capacity(wanted.len());
    for some in wanted.chunks(MAX_CONCURRENT_LOOKUPS) {
        found.extend(join_all(some.iter().copied().map(&look_up)).await);
    }
    found
}

pub(crate) async fn list_offsets(
    client: &Arc<Client>,
    request: ListOffsetsRequest,
    _version: i16,
) -> ListOffsetsResponse {
    let isolation = isolation(request.isolation_level);
    let mut wanted = Vec::new();
    for topic in &request.topics {
        wanted.extend(topic.partitions.iter().map(|it| (&*topic.name, it)));
    }
    let found = look_up_all(wanted, |(topic, it)| list(client, topic, it, isolation));
    let mut found = found.await.into_iter();
    let mut topics = Vec::with_capacity(request.topics.len());
    for topic in request.topics {
        let partitions = found.by_ref().take(topic.partitions.len()).collect();
        topics.push(ListOffsetsTopicResponse {
            name: topic.name,
            partitions,
        });
    }
    ListOffsetsResponse {
        topics,
        ..ListOffsetsResponse::default()
    }
}

async fn list(
    client: &Arc<Client>,
    topic: &str,
    requested: &ListOffsetsPartition,
    isolation: Isolation,
) -> ListOffsetsPartitionResponse {
    let allowed = check_topic(&client.session, Operation::Describe, topic);
    let found = match (allowed, query(requested.timestamp)) {
        (Err(error), _) => Err(error),
        (_, Some(query)) => find(client, topic, requested.partition_index, query, isolation).await,

        _ => Err(ErrorCode::InvalidRequest),
    };
    let (error, timestamp, offset) = match found {
        Ok((_, end)) if requested.timestamp == LATEST_TIERED && end > 0 => {
            (ErrorCode::None, -1, end - 1)
        }
        Ok((timestamp, offset)) => (ErrorCode::None, timestamp, offset),
        Err(error) => (error, -1, -1),
    };
    ListOffsetsPartitionResponse {
        partition_index: requested.partition_index,
        error_code: error.code(),
        timestamp,
        offset,
        leader_epoch: -1,
    }
}

fn query(timestamp: i64) -> Option<OffsetQuery> {
    match timestamp {
        LATEST => Some(OffsetQuery::Latest),
        EARLIEST => Some(OffsetQuery::Earliest),
        EARLIEST_LOCAL => Some(OffsetQuery::EarliestLocal),
        LATEST_TIERED | EARLIEST_PENDING => Some(OffsetQuery::UploadedEnd),
        MAX_TIMESTAMP => Some(OffsetQuery::MaxTimestamp),
        0.. => Some(OffsetQuery::At(TimestampMs::new(timestamp))),
        _ => None,
    }
}

/// Returns the timestamp and the offset that were found. Missing values are -1.
async fn find(
    client: &Arc<Client>,
    topic: &str,
    index: i32,
    query: OffsetQuery,
    isolation: Isolation,
) -> Result<(i64, i64), ErrorCode> {
    let partition = partition(index)?;
    let found = client
        .session
        .records()
        .list_offset(topic, partition, query, isolation)
        .await;
    let found = found.map_err(|error| ErrorCode::from(&error))?;
    let offset = found.offset.get() as i64;
    Ok(match (query, found.timestamp) {
        (OffsetQuery::At(_) | OffsetQuery::MaxTimestamp, None) => (-1, -1),
        (OffsetQuery::UploadedEnd, _) if offset == 0 => (-1, -1),
        (_, timestamp) => (timestamp.map_or(-1, TimestampMs::get), offset),
    })
}

pub(crate) async fn offset_for_leader_epoch(
    client: &Arc<Client>,
    request: OffsetForLeaderEpochRequest,
    _version: i16,
) -> OffsetForLeaderEpochResponse {
    let mut wanted = Vec::new();
    for topic in &request.topics {
        wanted.extend(topic.partitions.iter().map(|it| (&*topic.topic, it)));
    }
    let ends = look_up_all(wanted, |(topic, it)| {
        end_offset_for_epoch(client, topic, it)
    });
    let mut ends = ends.await.into_iter();
    let mut topics = Vec::with_capacity(request.topics.len());
    for topic in request.topics {
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        for (requested, found) in topic.partitions.iter().zip(&mut ends) {
            let (leader_epoch, end_offset) = found.unwrap_or((-1, -1));
            partitions.push(EpochEndOffset {
                error_code: found.err().unwrap_or(ErrorCode::None).code(),
                partition: requested.partition,
                leader_epoch,
                end_offset,
            });
        }
        topics.push(OffsetForLeaderTopicResult {
            topic: topic.topic,
            partitions,
        });
    }
    OffsetForLeaderEpochResponse {
        topics,
        ..OffsetForLeaderEpochResponse::default()
    }
}

/// Returns the epoch that was found and its end offset. Missing values are -1.
async fn end_offset_for_epoch(
    client: &Arc<Client>,
    topic: &str,
    requested: &OffsetForLeaderPartition,
) -> Result<(i32, i64), ErrorCode> {
    check_topic(&client.session, Operation::Describe, topic)?;
    let partition = partition(requested.partition)?;
    let epoch = LeaderEpoch::new(requested.leader_epoch);
    let found = client
        .session
        .records()
        .end_offset_for_epoch(topic, partition, epoch)
        .await;
    let found = found.map_err(|error| ErrorCode::from(&error))?;
    Ok(found.map_or((-1, -1), |found| {
        (found.epoch.get(), found.end.get() as i64)
    }))
}
