//! TxnOffsetCommit. The broker treats it as an OffsetCommit that also names a producer.

use std::sync::Arc;

use super::{
    group_offsets::commit_topics,
    transactions::{identity, producer, transaction_version},
};
use crate::{
    client::Client,
    error::ErrorCode,
    wire::messages::{
        offset_commit_request::{
            OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
        },
        txn_offset_commit_request::{TopicOffsets, TxnOffsetCommitRequest},
        txn_offset_commit_response::{PartitionResult, TopicResult, TxnOffsetCommitResponse},
    },
};

/// The first version in which all clients retry after `COORDINATOR_LOAD_IN_PROGRESS`.
const LOADING_MIN_VERSION: i16 = 2;
/// The first version with `TRANSACTION_ABORTABLE`.
const ABORTABLE_MIN_VERSION: i16 = 4;
/// The first version with transaction version 2.
const V2_MIN_VERSION: i16 = 5;
/// The first version with topic ids, and with the error codes of KIP-848 groups.
const TOPIC_ID_MIN_VERSION: i16 = 6;

pub(crate) async fn txn_offset_commit(
    client: &Arc<Client>,
    request: TxnOffsetCommitRequest,
    version: i16,
) -> TxnOffsetCommitResponse {
    let producer = producer(
        client,
        &request.transactional_id,
        identity(request.producer_id, request.producer_epoch),
        transaction_version(version, V2_MIN_VERSION),
    );
    let request = OffsetCommitRequest {
        group_id: request.group_id,
        generation_id_or_member_epoch: request.generation_id_or_member_epoch,
        member_id: request.member_id,
        group_instance_id: request.group_instance_id,
        topics: request.topics.into_iter().map(plain_topic).collect(),
        ..OffsetCommitRequest::default()
    };
    let by_id = version >= TOPIC_ID_MIN_VERSION;
    let results = commit_topics(client, &request, by_id, producer.map(Some)).await;
    let result = |(partition_index, error)| PartitionResult {
        partition_index,
        error_code: for_version(error, version).code(),
    };
    let topics = request.topics.into_iter().zip(results);
    let topics = topics.map(|(topic, results)| TopicResult {
        name: topic.name,
        topic_id: topic.topic_id,
        partitions: results.into_iter().map(result).collect(),
    });
    TxnOffsetCommitResponse {
        topics: topics.collect(),
        ..TxnOffsetCommitResponse::default()
    }
}

fn plain_topic(topic: TopicOffsets) -> OffsetCommitRequestTopic {
    let partitions = topic.partitions.into_iter();
    let partitions = partitions.map(|partition| OffsetCommitRequestPartition {
        partition_index: partition.partition_index,
        committed_offset: partition.committed_offset,
        committed_leader_epoch: partition.committed_leader_epoch,
        committed_metadata: partition.committed_metadata,
    });
    OffsetCommitRequestTopic {
        name: topic.name,
        topic_id: topic.topic_id,
        partitions: partitions.collect(),
    }
}

/// Replaces the errors that clients do not expect in this version. Java treats those as fatal.
fn for_version(error: ErrorCode, version: i16) -> ErrorCode {
    match error {
        ErrorCode::ConcurrentTransactions | ErrorCode::CoordinatorLoadInProgress => match version {
            LOADING_MIN_VERSION.. => ErrorCode::CoordinatorLoadInProgress,
            _ => ErrorCode::CoordinatorNotAvailable,
        },
        ErrorCode::TransactionAbortable if version < ABORTABLE_MIN_VERSION => {
            ErrorCode::InvalidTxnState
        }
        ErrorCode::StaleMemberEpoch | ErrorCode::GroupIdNotFound
            if version < TOPIC_ID_MIN_VERSION =>
        {
            ErrorCode::IllegalGeneration
        }
        error => error,
    }
}
