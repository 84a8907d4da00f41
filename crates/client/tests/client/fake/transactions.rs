//! The transaction service of the fake broker. The leader is the coordinator.

use quipu_proto::v1::transactions_server::Transactions;

use super::*;

type Reply<T> = Result<Response<T>, Status>;

/// The id of the first producer. Lists and descriptions show only this one.
pub const KNOWN_PRODUCER: i64 = 7;

fn producer(producer_epoch: i32) -> Option<TransactionalProducer> {
    Some(TransactionalProducer {
        transactional_id: "id".to_owned(),
        producer_id: KNOWN_PRODUCER,
        producer_epoch,
    })
}

impl Broker {
    /// Adds a response to `ListOpen`, as producer ids and first offsets. Each partition has a
    /// hundred offsets. The known transaction includes only partition 0.
    pub fn push_open_transactions(&self, open: &[(i64, u64)]) {
        let open = open
            .iter()
            .map(|&(producer_id, first_offset)| OpenTransaction {
                partition: Some(TransactionPartition {
                    partition: (first_offset / 100) as u32,
                    ..TransactionPartition::default()
                }),
                producer_id,
                first_offset,
                ..OpenTransaction::default()
            });
        self.state
            .lock()
            .open_transactions
            .push_back(open.collect());
    }

    async fn coordinate<T>(&self, response: T) -> Reply<T> {
        self.respond_or_fail().await?;
        let (leader, _) = *self.leader.lock();
        if leader == self.address {
            return Ok(Response::new(response));
        }
        let fields = [
            ("retryable", "true"),
            ("outcome", "DEFINITE"),
            ("leader_address", leader),
        ];
        let fields = fields.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let details = ErrorDetails::with_error_info("NOT_COORDINATOR", "quipu.dev", fields);
        Err(Status::with_error_details(
            tonic::Code::Unavailable,
            "moved",
            details,
        ))
    }
}

impl Transactions for Services {
    async fn init(
        &self,
        request: Request<InitTransactionsRequest>,
    ) -> Reply<InitTransactionsResponse> {
        self.0.coordinate(()).await?;
        let id = request.into_inner().transactional_id;
        let producer = Some(self.0.state.lock().init_transactions(id));
        Ok(Response::new(InitTransactionsResponse { producer }))
    }

    async fn end(&self, request: Request<EndTransactionRequest>) -> Reply<EndTransactionResponse> {
        self.0.coordinate(()).await?;
        let request = request.into_inner();
        let mut producer = request.producer.unwrap();
        let ended = self
            .0
            .state
            .lock()
            .end_transaction(&producer, request.commit);
        let delay = self.0.state.lock().decision_delay;
        tokio::time::sleep(delay).await;
        ended.map_err(|reason| status(reason, false))?;
        producer.producer_epoch += 1;
        let producer = Some(producer);
        Ok(Response::new(EndTransactionResponse { producer }))
    }

    async fn describe(
        &self,
        _: Request<DescribeTransactionRequest>,
    ) -> Reply<DescribeTransactionResponse> {
        let transaction = Some(TransactionDescription {
            producer: producer(1),
            partitions: vec![TransactionPartition::default()],
            ..TransactionDescription::default()
        });
        self.0
            .coordinate(DescribeTransactionResponse { transaction })
            .await
    }

    async fn list(&self, _: Request<ListTransactionsRequest>) -> Reply<ListTransactionsResponse> {
        let transactions = vec![TransactionDescription {
            producer: producer(1),
            state: TransactionState::Committing.into(),
            started_at_ms: Some(1),
            ..TransactionDescription::default()
        }];
        self.0
            .coordinate(ListTransactionsResponse { transactions })
            .await
    }

    async fn list_open(&self, _: Request<ListOpenRequest>) -> Reply<ListOpenResponse> {
        let transactions = self.0.state.lock().open_transactions.pop_front().unwrap();
        Ok(Response::new(ListOpenResponse { transactions }))
    }

    async fn abort(&self, _: Request<AbortTransactionRequest>) -> Reply<AbortTransactionResponse> {
        Err(Status::unimplemented("not needed"))
    }

    async fn abort_hanging(&self, _: Request<AbortHangingRequest>) -> Reply<AbortHangingResponse> {
        Err(Status::unimplemented("not needed"))
    }
}
