//! The requests of a producer to its transaction coordinator: InitProducerId, AddPartitionsToTxn,
//! AddOffsetsToTxn and EndTxn.

use std::{sync::Arc, time::Duration};

use quipu_broker::{
    BrokerError, Reason,
    api::{Resource, TransactionVersion, TransactionalProducer},
};
use quipu_model::{
    Decision, PartitionId, ProducerEpoch, ProducerId, ProducerIdentity, TransactionalId,
    acl::Operation,
};

use super::{check_topic, groups::readable_group, partition};
use crate::{
    client::Client,
    error::ErrorCode,
    wire::messages::{
        add_offsets_to_txn_request::AddOffsetsToTxnRequest,
        add_offsets_to_txn_response::AddOffsetsToTxnResponse,
        add_partitions_to_txn_request::AddPartitionsToTxnRequest,
        add_partitions_to_txn_response::{
            AddPartitionsToTxnResponse, PartitionResult, TopicResult,
        },
        end_txn_request::EndTxnRequest,
        end_txn_response::EndTxnResponse,
        init_producer_id_request::InitProducerIdRequest,
        init_producer_id_response::InitProducerIdResponse,
    },
};

/// The first versions with `PRODUCER_FENCED`: of InitProducerId, and of the other requests.
const INIT_FENCED_MIN_VERSION: i16 = 4;
const FENCED_MIN_VERSION: i16 = 2;
/// The first version with `TRANSACTION_ABORTABLE`.
const ABORTABLE_MIN_VERSION: i16 = 4;
/// The first version of EndTxn with transaction version 2.
const END_V2_MIN_VERSION: i16 = 5;

/// Returns the transaction version that the version of a request implies (KIP-890).
pub(super) fn transaction_version(version: i16, v2_min_version: i16) -> TransactionVersion {
    match version < v2_min_version {
        true => TransactionVersion::V1,
        false => TransactionVersion::V2,
    }
}

pub(super) fn identity(id: i64, epoch: i16) -> ProducerIdentity {
    ProducerIdentity {
        id: ProducerId::new(id),
        epoch: ProducerEpoch::new(epoch),
    }
}

/// Parses a transactional id, and authorizes its use before the request is validated.
///
/// # Errors
/// Returns an error if the id is invalid or the client may not write with it.
pub(super) fn writable_id(client: &Client, id: &str) -> Result<TransactionalId, BrokerError> {
    let id = TransactionalId::new(id)?;
    client
        .session
        .check(Operation::Write, Resource::TransactionalId(&id))?;
    Ok(id)
}

/// Returns the producer that has sent a request.
///
/// # Errors
/// Returns an error if the id is invalid or the client may not write with it.
pub(super) fn producer(
    client: &Client,
    id: &str,
    identity: ProducerIdentity,
    version: TransactionVersion,
) -> Result<TransactionalProducer, ErrorCode> {
    let id = writable_id(client, id).map_err(|error| ErrorCode::from_transaction_error(&error))?;
    Ok(TransactionalProducer {
        id,
        identity,
        version,
    })
}

/// Converts an error of the coordinator. The responses have no messages, so it is also logged.
fn refusal(client: &Client, error: &BrokerError) -> ErrorCode {
    tracing::debug!(peer = %client.peer, %error, "a request of a transactional producer failed");
    ErrorCode::from_transaction_error(error)
}

/// Returns the code for a version of AddPartitionsToTxn, AddOffsetsToTxn or EndTxn.
fn error_code<T>(result: Result<T, ErrorCode>, version: i16) -> i16 {
    let error = match result.err().unwrap_or(ErrorCode::None) {
        ErrorCode::InvalidProducerEpoch if version >= FENCED_MIN_VERSION => {
            ErrorCode::ProducerFenced
        }
        ErrorCode::TransactionAbortable if version < ABORTABLE_MIN_VERSION => {
            ErrorCode::InvalidTxnState
        }
        error => error,
    };
    error.code()
}

pub(crate) async fn init_producer_id(
    client: &Arc<Client>,
    request: InitProducerIdRequest,
    version: i16,
) -> InitProducerIdResponse {
    let result = match &request.transactional_id {
        Some(id) => init_transactional(client, id, &request).await,
        None => init_idempotent(client).await,
    };
    let error = match result.err().unwrap_or(ErrorCode::None) {
        ErrorCode::InvalidProducerEpoch if version >= INIT_FENCED_MIN_VERSION => {
            ErrorCode::ProducerFenced
        }
        // All clients retry after this error. sarama gives up after the original one.
        ErrorCode::ConcurrentTransactions => ErrorCode::CoordinatorLoadInProgress,
        error => error,
    };
    InitProducerIdResponse {
        error_code: error.code(),
        producer_id: result.map_or(-1, |producer| producer.id.get()),
        producer_epoch: result.map_or(-1, |producer| producer.epoch.get()),
        ..InitProducerIdResponse::default()
    }
}

async fn init_idempotent(client: &Client) -> Result<ProducerIdentity, ErrorCode> {
    match client.session.records().next_producer_id().await {
        Ok(id) => Ok(identity(id.get(), 0)),
        Err(error) if error.reason == Reason::ClusterForbidden => Err((&error).into()),
        Err(error) => {
            tracing::info!(%error, "no producer id could be assigned");
            Err(ErrorCode::CoordinatorNotAvailable)
        }
    }
}

async fn init_transactional(
    client: &Client,
    id: &str,
    request: &InitProducerIdRequest,
) -> Result<ProducerIdentity, ErrorCode> {
    let id = writable_id(client, id).map_err(|error| refusal(client, &error))?;
    let current = match (request.producer_id, request.producer_epoch) {
        (-1, -1) => None,
        (id @ 0.., epoch @ 0..) => Some(identity(id, epoch)),
        _ => return Err(ErrorCode::InvalidRequest),
    };
    let timeout = u64::try_from(request.transaction_timeout_ms).map(Duration::from_millis);
    let timeout = timeout.map_err(|_| ErrorCode::InvalidTransactionTimeout)?;
    let result = client
        .session
        .transactions()
        .init_transactions(&id, timeout, current)
        .await;
    result.map_err(|error| refusal(client, &error))
}

/// Adds all partitions or none.
pub(crate) async fn add_partitions_to_txn(
    client: &Arc<Client>,
    request: AddPartitionsToTxnRequest,
    version: i16,
) -> AddPartitionsToTxnResponse {
    let identity = identity(request.producer_id, request.producer_epoch);
    let producer = producer(
        client,
        &request.transactional_id,
        identity,
        TransactionVersion::V1,
    );
    let mut checked = Vec::new();
    for topic in &request.topics {
        let name = &*topic.name;
        checked.extend(topic.partitions.iter().map(|index| match &producer {
            Ok(_) => writable_partition(client, name, *index).map(|partition| (name, partition)),
            Err(error) => Err(*error),
        }));
    }
    let partitions: Result<Vec<_>, _> = checked.iter().copied().collect();
    let added = match (producer, partitions) {
        (Ok(producer), Ok(partitions)) => {
            let adding = client
                .session
                .transactions()
                .add_partitions_to_transaction(&producer, &partitions);
            adding.await.map_err(|error| refusal(client, &error))
        }
        _ => Err(ErrorCode::OperationNotAttempted),
    };
    let mut checked = checked.into_iter();
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().zip(&mut checked);
        let partitions = partitions.map(|(index, checked)| PartitionResult {
            partition_index: *index,
            error_code: error_code(checked.and(added), version),
        });
        TopicResult {
            name: topic.name.clone(),
            partitions: partitions.collect(),
        }
    });
    AddPartitionsToTxnResponse {
        topics: topics.collect(),
        ..AddPartitionsToTxnResponse::default()
    }
}

fn writable_partition(client: &Client, topic: &str, index: i32) -> Result<PartitionId, ErrorCode> {
    check_topic(&client.session, Operation::Write, topic)?;
    let key = client
        .session
        .transactions()
        .participant(topic, partition(index)?);
    key.map(|key| key.partition)
        .map_err(|error| ErrorCode::from_transaction_error(&error))
}

pub(crate) async fn add_offsets_to_txn(
    client: &Arc<Client>,
    request: AddOffsetsToTxnRequest,
    version: i16,
) -> AddOffsetsToTxnResponse {
    let adding = async {
        let identity = identity(request.producer_id, request.producer_epoch);
        let producer = producer(
            client,
            &request.transactional_id,
            identity,
            TransactionVersion::V1,
        )?;
        let group = readable_group(client, &request.group_id)?;
        let adding = client
            .session
            .transactions()
            .add_group_to_transaction(&producer, &group);
        adding.await.map_err(|error| refusal(client, &error))
    };
    AddOffsetsToTxnResponse {
        error_code: error_code(adding.await, version),
        ..AddOffsetsToTxnResponse::default()
    }
}

/// Responds when the decision is durable. As in Kafka, the markers can follow later.
pub(crate) async fn end_txn(
    client: &Arc<Client>,
    request: EndTxnRequest,
    version: i16,
) -> EndTxnResponse {
    let decision = match request.committed {
        true => Decision::Commit,
        false => Decision::Abort,
    };
    let ending = async {
        let identity = identity(request.producer_id, request.producer_epoch);
        let version = transaction_version(version, END_V2_MIN_VERSION);
        let producer = producer(client, &request.transactional_id, identity, version)?;
        let ending = client
            .session
            .transactions()
            .end_transaction(&producer, decision);
        ending.await.map_err(|error| refusal(client, &error))
    };
    let next = ending.await;
    EndTxnResponse {
        error_code: error_code(next, version),
        producer_id: next.map_or(-1, |producer| producer.id.get()),
        producer_epoch: next.map_or(-1, |producer| producer.epoch.get()),
        ..EndTxnResponse::default()
    }
}
