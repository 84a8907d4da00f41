//! A minimal transactional producer.

use std::{collections::HashMap, time::Duration};

use quipu_model::{ProducerEpoch, ProducerId, Sequence};
use quipu_proto::v1::{
    self, ErrorReason, log_client::LogClient, transactions_client::TransactionsClient,
};
use tokio::time::{Instant, sleep};
use tonic::{Response, Status, transport::Channel};

use crate::{
    queues::client::eventually,
    support::{Node, batch_request, builder, error_of},
};

pub(super) const PATIENCE: Duration = Duration::from_secs(60);

/// Repeats a call while a coordinator is elected and loads its state.
pub(super) async fn retried<T>(
    mut call: impl AsyncFnMut() -> Result<Response<T>, Status>,
) -> Result<T, ErrorReason> {
    use ErrorReason::{ConcurrentTransactions, CoordinatorLoading, NotCoordinator, NotLeader};
    let deadline = Instant::now() + PATIENCE;
    loop {
        match call().await.map_err(|status| error_of(&status).reason()) {
            Err(ConcurrentTransactions | CoordinatorLoading | NotCoordinator | NotLeader)
                if Instant::now() < deadline =>
            {
                sleep(Duration::from_millis(10)).await
            }
            result => return result.map(Response::into_inner),
        }
    }
}

#[derive(Clone)]
pub(super) struct Producer {
    pub(super) channel: Channel,
    pub(super) identity: v1::TransactionalProducer,
    /// The next sequence in partition 0 of each topic.
    sequences: HashMap<String, i32>,
}

impl Producer {
    pub(super) async fn start(node: &Node, id: &str) -> Self {
        Self::init(node, id, 900_000).await.unwrap()
    }

    pub(super) async fn init(node: &Node, id: &str, timeout_ms: u32) -> Result<Self, ErrorReason> {
        let channel = node.channel().await;
        let mut client = TransactionsClient::new(channel.clone());
        let request = v1::InitTransactionsRequest {
            transactional_id: id.to_owned(),
            timeout_ms,
        };
        let response = retried(async || client.init(request.clone()).await).await?;
        Ok(Self {
            channel,
            identity: response.producer.unwrap(),
            sequences: HashMap::new(),
        })
    }

    pub(super) fn client(&self) -> TransactionsClient<Channel> {
        TransactionsClient::new(self.channel.clone())
    }

    /// Returns the next request for a topic.
    pub(super) fn request(&mut self, topic: &str, values: &[&str]) -> v1::ProduceRequest {
        let sequence = self.sequences.entry(topic.to_owned()).or_default();
        let mut builder = builder(values);
        builder.set_producer(
            ProducerId::new(self.identity.producer_id),
            ProducerEpoch::new(self.identity.producer_epoch as i16),
            Sequence::new(*sequence),
        );
        builder.set_transactional();
        *sequence += values.len() as i32;
        v1::ProduceRequest {
            transactional_id: self.identity.transactional_id.clone(),
            ..batch_request(topic, 0, builder.build().unwrap().into_bytes())
        }
    }

    pub(super) async fn send(&mut self, topic: &str, values: &[&str]) -> Result<(), ErrorReason> {
        let request = self.request(topic, values);
        let mut log = LogClient::new(self.channel.clone());
        retried(async || log.produce(request.clone()).await)
            .await
            .map(drop)
    }

    pub(super) async fn commit(&mut self) -> Result<(), ErrorReason> {
        self.end(true).await
    }

    pub(super) async fn abort(&mut self) -> Result<(), ErrorReason> {
        self.end(false).await
    }

    /// Ends the transaction and waits for its markers, even if they take longer than `End` waits.
    pub(super) async fn end(&mut self, commit: bool) -> Result<(), ErrorReason> {
        let request = v1::EndTransactionRequest {
            producer: Some(self.identity.clone()),
            commit,
        };
        let response = retried(async || self.client().end(request.clone()).await).await?;
        self.identity = response.producer.unwrap();
        self.sequences.clear();
        eventually(async || self.describe().await.started_at_ms.is_none()).await;
        Ok(())
    }

    pub(super) async fn describe(&self) -> v1::TransactionDescription {
        let request = v1::DescribeTransactionRequest {
            transactional_id: self.identity.transactional_id.clone(),
        };
        let response = retried(async || self.client().describe(request.clone()).await).await;
        response.unwrap().transaction.unwrap()
    }
}
