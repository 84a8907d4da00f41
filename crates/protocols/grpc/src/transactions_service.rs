//! The gRPC service `quipu.v1.Transactions`.

use std::time::Duration;

use quipu_broker::{
    BrokerError,
    api::{TransactionState, TransactionView},
};
use quipu_model::{
    Decision, PartitionId, ProducerIdentity, TimestampMs, TopicName, TransactionalId,
};
use quipu_proto::v1::{
    self, AbortHangingRequest, AbortHangingResponse, AbortTransactionRequest,
    AbortTransactionResponse, DescribeTransactionRequest, DescribeTransactionResponse,
    EndTransactionRequest, EndTransactionResponse, InitTransactionsRequest,
    InitTransactionsResponse, ListOpenRequest, ListOpenResponse, ListTransactionsRequest,
    ListTransactionsResponse, transactions_server::Transactions,
};
use tonic::{Request, Response, Status};

use crate::{
    convert,
    session::{accept, filtered},
};

/// The timeout of a transaction if the producer does not set one.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

/// Serves the transaction API.
#[derive(Clone, Debug)]
pub(crate) struct TransactionsService;

impl Transactions for TransactionsService {
    async fn init(
        &self,
        request: Request<InitTransactionsRequest>,
    ) -> Result<Response<InitTransactionsResponse>, Status> {
        let (session, request) = accept(request)?;
        let id = transactional_id(&request.transactional_id)?;
        let timeout = convert::milliseconds(request.timeout_ms).unwrap_or(DEFAULT_TIMEOUT);
        let identity = session
            .transactions()
            .init_transactions(&id, timeout, None)
            .await?;
        Ok(Response::new(InitTransactionsResponse {
            producer: Some(producer(&id, identity)),
        }))
    }

    async fn end(
        &self,
        request: Request<EndTransactionRequest>,
    ) -> Result<Response<EndTransactionResponse>, Status> {
        let (session, request) = accept(request)?;
        let current = convert::transactional_producer(&request.producer.unwrap_or_default())?;
        let decision = match request.commit {
            true => Decision::Commit,
            false => Decision::Abort,
        };
        let next = session
            .transactions()
            .end_transaction(&current, decision)
            .await?;
        session.transactions().wait_for_markers(&current.id).await;
        Ok(Response::new(EndTransactionResponse {
            producer: Some(producer(&current.id, next)),
        }))
    }

    async fn describe(
        &self,
        request: Request<DescribeTransactionRequest>,
    ) -> Result<Response<DescribeTransactionResponse>, Status> {
        let (session, request) = accept(request)?;
        let id = transactional_id(&request.transactional_id)?;
        let (view, partitions) = session.transactions().describe_transaction(&id).await?;
        let transaction = Some(v1::TransactionDescription {
            partitions: partitions.into_iter().map(partition).collect(),
            ..description(&view)
        });
        filtered(&session, DescribeTransactionResponse { transaction })
    }

    async fn list(
        &self,
        request: Request<ListTransactionsRequest>,
    ) -> Result<Response<ListTransactionsResponse>, Status> {
        let (session, request) = accept(request)?;
        let open_for = request.open_for_ms.map(Duration::from_millis);
        let views = session.transactions().list_transactions(open_for).await?;
        let transactions = views.iter().map(description).collect();
        filtered(&session, ListTransactionsResponse { transactions })
    }

    async fn abort(
        &self,
        request: Request<AbortTransactionRequest>,
    ) -> Result<Response<AbortTransactionResponse>, Status> {
        let (session, request) = accept(request)?;
        let id = transactional_id(&request.transactional_id)?;
        session.transactions().abort_transaction(&id).await?;
        Ok(Response::new(AbortTransactionResponse {}))
    }

    async fn list_open(
        &self,
        request: Request<ListOpenRequest>,
    ) -> Result<Response<ListOpenResponse>, Status> {
        let (session, _) = accept(request)?;
        let open = session.transactions().open_transactions()?.into_iter();
        let open = open.filter_map(|(topic, number, id, entry)| {
            Some(v1::OpenTransaction {
                partition: Some(partition((topic, number))),
                producer_id: id.get(),
                producer_epoch: entry.epoch.get().into(),
                first_offset: entry.open_since?.get(),
                last_write_ms: entry.last_write.get(),
            })
        });
        let transactions = open.collect();
        filtered(&session, ListOpenResponse { transactions })
    }

    async fn abort_hanging(
        &self,
        request: Request<AbortHangingRequest>,
    ) -> Result<Response<AbortHangingResponse>, Status> {
        let (session, request) = accept(request)?;
        let v1::TransactionPartition { topic, partition } = request.partition.unwrap_or_default();
        let identity = convert::producer_identity(request.producer_id, request.producer_epoch)?;
        session
            .transactions()
            .abort_hanging_transaction(&topic, PartitionId::new(partition), identity)
            .await?;
        Ok(Response::new(AbortHangingResponse {}))
    }
}

fn transactional_id(id: &str) -> Result<TransactionalId, BrokerError> {
    Ok(TransactionalId::new(id)?)
}

fn producer(id: &TransactionalId, identity: ProducerIdentity) -> v1::TransactionalProducer {
    v1::TransactionalProducer {
        transactional_id: id.to_string(),
        producer_id: identity.id.get(),
        producer_epoch: identity.epoch.get().into(),
    }
}

fn partition((topic, partition): (TopicName, PartitionId)) -> v1::TransactionPartition {
    v1::TransactionPartition {
        topic: topic.to_string(),
        partition: partition.get(),
    }
}

fn description(view: &TransactionView) -> v1::TransactionDescription {
    let state = match view.state {
        TransactionState::Empty => v1::TransactionState::Empty,
        TransactionState::Ongoing => v1::TransactionState::Ongoing,
        TransactionState::Ending(Decision::Commit) => v1::TransactionState::Committing,
        TransactionState::Ending(Decision::Abort) => v1::TransactionState::Aborting,
        TransactionState::Ended(Decision::Commit) => v1::TransactionState::Committed,
        TransactionState::Ended(Decision::Abort) => v1::TransactionState::Aborted,
    };
    v1::TransactionDescription {
        producer: Some(producer(&view.id, view.producer)),
        state: state.into(),
        timeout_ms: u32::try_from(view.timeout.as_millis()).unwrap_or(u32::MAX),
        started_at_ms: view.started_at.map(TimestampMs::get),
        partitions: Vec::new(),
    }
}
