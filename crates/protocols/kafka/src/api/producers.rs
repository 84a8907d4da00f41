//! DescribeProducers and WriteTxnMarkers. Administrators use them to find and abort transactions
//! that are open in a partition, but unknown to their coordinator.

use std::sync::Arc;

use quipu_broker::{Reason, api::ProducerEntry};
use quipu_model::{ProducerId, acl::Operation};

use super::{check_cluster, check_topic, partition, transactions::identity};
use crate::{
    client::Client,
    error::ErrorCode,
    reply::Outcome,
    wire::messages::{
        describe_producers_request::DescribeProducersRequest,
        describe_producers_response::{
            DescribeProducersResponse, PartitionProducers, ProducerState, TopicProducers,
        },
        write_txn_markers_request::{RequestedMarker, WriteTxnMarkersRequest},
        write_txn_markers_response::{
            MarkerResult, PartitionResult, TopicResult, WriteTxnMarkersResponse,
        },
    },
};

/// The size of the producers in a response after which no further partition is described.
const MAX_RESPONSE_BYTES: usize = 8 << 20;

pub(crate) async fn describe_producers(
    client: &Arc<Client>,
    request: DescribeProducersRequest,
    _version: i16,
) -> Outcome<DescribeProducersResponse> {
    let mut bytes = 0;
    let mut response = DescribeProducersResponse::default();
    for topic in request.topics {
        let partitions = topic.partitions.iter().map(|index| {
            let found = match bytes < MAX_RESPONSE_BYTES {
                true => producers(client, &topic.name, *index),
                // Admin clients repeat the request for the partitions with this error.
                false => Err(ErrorCode::NotLeaderOrFollower),
            };
            bytes += found.as_deref().map_or(0, size_of_val);
            PartitionProducers {
                partition_index: *index,
                error_code: found.as_ref().err().unwrap_or(&ErrorCode::None).code(),
                error_message: None,
                producers: found.unwrap_or_default(),
            }
        });
        response.topics.push(TopicProducers {
            partitions: partitions.collect(),
            name: topic.name,
        });
    }
    Outcome::with_memory(response, &client.memory, bytes).await
}

fn producers(client: &Client, topic: &str, index: i32) -> Result<Vec<ProducerState>, ErrorCode> {
    // An invalid request does not reach the session, which authorizes the others.
    if index < 0 {
        check_topic(&client.session, Operation::Read, topic)?;
    }
    let found = client
        .session
        .transactions()
        .describe_producers(topic, partition(index)?);
    let found = found.map_err(|error| ErrorCode::from(&error))?;
    Ok(found.iter().map(producer_state).collect())
}

fn producer_state((id, entry): &(ProducerId, ProducerEntry)) -> ProducerState {
    ProducerState {
        producer_id: id.get(),
        producer_epoch: entry.epoch.get().into(),
        last_sequence: entry.batches.last().map_or(-1, |batch| batch.last.get()),
        last_timestamp: entry.last_write.get(),
        // Markers carry a transaction number instead.
        coordinator_epoch: 0,
        transaction_start_offset: entry.open_since.map_or(-1, |offset| offset.get() as i64),
    }
}

pub(crate) async fn write_txn_markers(
    client: &Arc<Client>,
    request: WriteTxnMarkersRequest,
    _version: i16,
) -> WriteTxnMarkersResponse {
    let mut markers = Vec::with_capacity(request.markers.len());
    for marker in &request.markers {
        let mut topics = Vec::with_capacity(marker.topics.len());
        for topic in &marker.topics {
            let mut partitions = Vec::with_capacity(topic.partitions.len());
            for index in &topic.partitions {
                let aborted = abort(client, marker, &topic.name, *index).await;
                partitions.push(PartitionResult {
                    partition_index: *index,
                    error_code: aborted.err().unwrap_or(ErrorCode::None).code(),
                });
            }
            topics.push(TopicResult {
                name: topic.name.clone(),
                partitions,
            });
        }
        markers.push(MarkerResult {
            producer_id: marker.producer_id,
            topics,
        });
    }
    WriteTxnMarkersResponse { markers }
}

async fn abort(
    client: &Client,
    marker: &RequestedMarker,
    topic: &str,
    index: i32,
) -> Result<(), ErrorCode> {
    check_cluster(&client.session, Operation::Alter).map_err(|(error, _)| error)?;
    // Only a coordinator can commit, and coordinators do not use this request.
    if marker.committed {
        return Err(ErrorCode::InvalidRequest);
    }
    let producer = identity(marker.producer_id, marker.producer_epoch);
    let aborting =
        client
            .session
            .transactions()
            .abort_hanging_transaction(topic, partition(index)?, producer);
    aborting.await.map_err(|error| match error.reason {
        // The admin client then reports that no transaction has this producer id and epoch.
        Reason::NotInTransaction => ErrorCode::InvalidProducerEpoch,
        _ => ErrorCode::from(&error),
    })
}
