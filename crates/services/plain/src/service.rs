//! The gRPC service `quipu.peer.v1.Records`.

use quipu_metadata::{BrokerError, Reason};
use quipu_model::{PartitionId, PartitionKey, TimestampMs};
use quipu_node::{LeaderCall, Payload};
use quipu_proto::peer::v1::{
    RecordsCall, RecordsReply, records_call::Operation, records_server::Records,
};
use quipu_replication::Opaque;
use tonic::{Request, Response, Status};

use crate::{
    Plain,
    append::append_here,
    keys::{append_for_peer, read_for_peer},
    member::SyncMember,
    peer::{decode_holder, topic_id},
    read::Read,
    until_stop,
};

/// Performs the operations that other nodes send.
#[derive(Debug)]
pub struct RecordsService(pub Opaque<Plain>);

impl RecordsService {
    async fn perform(&self, call: RecordsCall) -> Result<RecordsReply, BrokerError> {
        let issued_at = call.issued_at_ms.map(TimestampMs::new);
        let plain = &*self.0;
        let key = PartitionKey {
            topic: topic_id(&call.topic_id)?,
            partition: PartitionId::new(call.partition),
        };
        let mut reply = RecordsReply::default();
        match call.operation {
            Some(Operation::Append(batch)) => {
                let holder = &decode_holder(&call.holder);
                let stored =
                    append_here(plain, key, batch, issued_at, holder, Payload::Encoded).await?;
                (reply.offset, reply.duplicate) = (stored.base.get(), stored.is_duplicate);
            }
            Some(Operation::Read(read)) => {
                let read = Read::decode(plain, &read).ok_or_else(unknown_operation_error)?;
                let read = until_stop(&plain.node, read.perform(key)).await??;
                reply.offset = read.offsets.start.get();
                reply.next_offset = read.offsets.end.get();
                reply.end_offset = read.end.get();
                reply.batches = read.batches;
            }
            Some(Operation::Sync(sync)) => {
                let sync = SyncMember::decode(plain, sync, decode_holder(&call.holder))?;
                let member = sync.perform(key).await?;
                reply.member = Some((&member).into());
            }
            Some(Operation::ReadKey(read)) => return read_for_peer(plain, key, read).await,
            Some(Operation::AppendToKey(append)) => {
                return append_for_peer(plain, key, append).await;
            }
            None => return Err(unknown_operation_error()),
        }
        Ok(reply)
    }
}

fn unknown_operation_error() -> BrokerError {
    BrokerError::new(
        Reason::UpgradeRequired,
        "the leader does not know the requested operation: upgrade all nodes first",
    )
}

impl Records for RecordsService {
    async fn call(&self, request: Request<RecordsCall>) -> Result<Response<RecordsReply>, Status> {
        let performed = self.perform(request.into_inner()).await;
        Ok(Response::new(performed.unwrap_or_else(|error| {
            RecordsReply {
                error: Some(error.into()),
                ..RecordsReply::default()
            }
        })))
    }
}
