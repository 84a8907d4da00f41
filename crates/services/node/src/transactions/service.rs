//! Sends registrations and markers to other nodes, and serves theirs.

use std::sync::Arc;

use quipu_coordinator::transaction::TransactionVersion;
use quipu_metadata::{BrokerError, MetadataImage, Reason};
use quipu_model::{
    Decision, PartitionId, PartitionKey, ProducerEpoch, ProducerId, ProducerIdentity, TopicId,
    TransactionNumber, TransactionalId, batch::Marker,
};
use quipu_proto::peer::v1::{
    Participant, RegisterParticipantRequest, RegisterParticipantResponse, WriteMarkerRequest,
    WriteMarkerResponse, transactions_client::TransactionsClient,
    transactions_server::Transactions as TransactionsApi,
};
use tonic::{Request, Response, Status};

use super::{TransactionalProducer, Transactions};
use crate::{
    node::{LeaderCall, PeerReply},
    routing::PeerChannel,
};

/// Adds a partition to the transaction of a producer, at its coordinator.
pub(super) struct Register<'a> {
    pub(super) transactions: &'a Transactions,
    pub(super) producer: &'a TransactionalProducer,
    pub(super) partition: PartitionKey,
}

impl LeaderCall for Register<'_> {
    type Reply = TransactionNumber;

    async fn perform(&self, _: PartitionKey) -> Result<Self::Reply, BrokerError> {
        self.transactions
            .register_locally(self.producer, self.partition)
            .await
    }

    async fn send(&self, _: PartitionKey, channel: PeerChannel) -> PeerReply<Self::Reply> {
        let request = RegisterParticipantRequest {
            transactional_id: self.producer.id.to_string(),
            participant: Some(encode_participant(self.partition, self.producer.identity)),
            verify_only: self.producer.version == TransactionVersion::V1,
        };
        let response = TransactionsClient::new(channel)
            .register(request)
            .await?
            .into_inner();
        let number = TransactionNumber::new(response.transaction_number);
        Ok(response.error.map_or(Ok(number), |it| Err(it.into())))
    }
}

/// Ends a transaction in a partition.
pub(super) struct WriteMarker<'a>(pub(super) &'a Transactions, pub(super) Marker);

impl LeaderCall for WriteMarker<'_> {
    type Reply = ();

    async fn perform(&self, key: PartitionKey) -> Result<(), BrokerError> {
        self.0.write_marker(key, self.1).await
    }

    async fn send(&self, key: PartitionKey, channel: PeerChannel) -> PeerReply<()> {
        let request = WriteMarkerRequest {
            participant: Some(encode_participant(key, self.1.producer)),
            transaction_number: self.1.number.get(),
            commit: self.1.decision == Decision::Commit,
        };
        let response = TransactionsClient::new(channel)
            .write_marker(request)
            .await?
            .into_inner();
        Ok(response.error.map_or(Ok(()), |it| Err(it.into())))
    }
}

#[derive(Debug)]
pub struct TransactionsService {
    pub transactions: Arc<Transactions>,
}

impl TransactionsApi for TransactionsService {
    async fn register(
        &self,
        request: Request<RegisterParticipantRequest>,
    ) -> Result<Response<RegisterParticipantResponse>, Status> {
        let request = request.into_inner();
        let (partition, identity) = decode_participant(request.participant)?;
        let producer = TransactionalProducer {
            id: TransactionalId::new(&request.transactional_id).map_err(BrokerError::from)?,
            identity,
            version: match request.verify_only {
                true => TransactionVersion::V1,
                false => TransactionVersion::V2,
            },
        };
        let registered = self
            .transactions
            .register_locally(&producer, partition)
            .await;
        Ok(Response::new(RegisterParticipantResponse {
            transaction_number: registered.as_ref().map_or(0, |number| number.get()),
            error: registered.err().map(Into::into),
        }))
    }

    async fn write_marker(
        &self,
        request: Request<WriteMarkerRequest>,
    ) -> Result<Response<WriteMarkerResponse>, Status> {
        let request = request.into_inner();
        let (key, producer) = decode_participant(request.participant)?;
        // Such a marker would make its partition unreadable.
        if !producer.id.is_some()
            || producer.epoch.get() < 0
            || self
                .transactions
                .node
                .topic_name(key.topic)
                .is_some_and(|name| {
                    name.is_internal() && name.as_str() != MetadataImage::OFFSETS_TOPIC
                })
        {
            return Err(Status::invalid_argument(
                "the marker has an invalid producer or topic",
            ));
        }
        let marker = Marker {
            producer,
            number: TransactionNumber::new(request.transaction_number),
            decision: match request.commit {
                true => Decision::Commit,
                false => Decision::Abort,
            },
        };
        let error = self
            .transactions
            .write_marker(key, marker)
            .await
            .err()
            .map(Into::into);
        Ok(Response::new(WriteMarkerResponse { error }))
    }
}

fn encode_participant(key: PartitionKey, producer: ProducerIdentity) -> Participant {
    Participant {
        topic_id: key.topic.as_bytes().to_vec().into(),
        partition: key.partition.get(),
        producer_id: producer.id.get(),
        producer_epoch: producer.epoch.get().into(),
    }
}

fn decode_participant(
    participant: Option<Participant>,
) -> Result<(PartitionKey, ProducerIdentity), BrokerError> {
    let participant = participant.unwrap_or_default();
    let (Ok(topic), Ok(epoch)) = (
        participant.topic_id[..].try_into(),
        participant.producer_epoch.try_into(),
    ) else {
        return Err(BrokerError::new(
            Reason::InvalidRequest,
            "the participant has an invalid topic id or producer epoch",
        ));
    };
    let key = PartitionKey {
        topic: TopicId::from_bytes(topic),
        partition: PartitionId::new(participant.partition),
    };
    Ok((
        key,
        ProducerIdentity {
            id: ProducerId::new(participant.producer_id),
            epoch: ProducerEpoch::new(epoch),
        },
    ))
}
