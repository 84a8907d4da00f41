//! The client of the service `quipu.peer.v1.Records`.

use bytes::Bytes;
use quipu_metadata::{BrokerError, Reason};
use quipu_model::{Holder, PartitionKey, TimestampMs, TopicId};
use quipu_node::{PeerChannel, PeerReply};
use quipu_proto::peer::v1::{
    RecordsCall, RecordsReply, SyncMember, records_call::Operation, records_client::RecordsClient,
};

pub(crate) async fn send(
    key: PartitionKey,
    operation: Operation,
    channel: PeerChannel,
) -> PeerReply<RecordsReply> {
    call(request(key, operation), channel).await
}

pub(crate) async fn send_append(
    key: PartitionKey,
    batch: Bytes,
    issued_at: TimestampMs,
    holder: &Holder,
    channel: PeerChannel,
) -> PeerReply<RecordsReply> {
    let request = RecordsCall {
        issued_at_ms: Some(issued_at.get()),
        holder: encode_holder(holder),
        ..request(key, Operation::Append(batch))
    };
    call(request, channel).await
}

pub(crate) async fn send_sync(
    key: PartitionKey,
    sync: SyncMember,
    holder: &Holder,
    channel: PeerChannel,
) -> PeerReply<RecordsReply> {
    let request = RecordsCall {
        holder: encode_holder(holder),
        ..request(key, Operation::Sync(sync))
    };
    call(request, channel).await
}

fn encode_holder(holder: &Holder) -> String {
    match holder {
        Holder::User(user) => user.as_str().to_owned(),
        Holder::Address(address) => address.to_string(),
        Holder::RecordsClients | Holder::Queues | Holder::Streams | Holder::Mirrors => {
            String::new()
        }
    }
}

pub(crate) fn decode_holder(text: &str) -> Holder {
    let address = || text.parse().map_or(Holder::RecordsClients, Holder::at);
    text.parse().map_or_else(|_| address(), Holder::User)
}

fn request(key: PartitionKey, operation: Operation) -> RecordsCall {
    RecordsCall {
        topic_id: Bytes::copy_from_slice(key.topic.as_bytes()),
        partition: key.partition.get(),
        operation: Some(operation),
        issued_at_ms: None,
        holder: String::new(),
    }
}

async fn call(request: RecordsCall, channel: PeerChannel) -> PeerReply<RecordsReply> {
    let mut client = RecordsClient::new(channel).max_decoding_message_size(usize::MAX);
    let mut reply = client.call(request).await?.into_inner();
    Ok(reply.error.take().map_or(Ok(reply), |it| Err(it.into())))
}

pub(crate) fn topic_id(bytes: &[u8]) -> Result<TopicId, BrokerError> {
    let bytes = bytes.try_into().map_err(|_| {
        let message = format!("a topic id has {} bytes instead of 16", bytes.len());
        BrokerError::new(Reason::InvalidRequest, message)
    })?;
    Ok(TopicId::from_bytes(bytes))
}
