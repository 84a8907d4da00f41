//! Breaks the calls between brokers in the ways in which their code could be wrong.

use std::time::Duration;

use bytes::{BufMut, Bytes};
use prost::Message;
use quipu_broker::api::redis::keyspace::{HoldCall, Request};
use quipu_model::{ProducerEpoch, RecordBatch};
use quipu_proto::internal::v1::schema_entry::Kind;
use quipu_proto::peer::v1::{
    ChangeRequest, ChangeResponse, MirrorCall, MirrorReply, NodeTiers, NodeUsage, QueueCall,
    QueueReply, RefreshResponse, StreamCall, StreamReply, SyncSchemasRequest, SyncSchemasResponse,
    TopologyRequest, WriteMarkerRequest, WriteMarkerResponse, change_request::Change, mirror_call,
    queue_call::Operation, stream_call, stream_group_call::Action, trim_stream::Threshold,
};
use tonic::Status;

use super::calls::Server;
use crate::mutants::Mutant;

const FRAME_BYTES: usize = 5;

/// Passes a call to its server, unless the mutant changes or drops it.
pub(super) async fn serve(
    mutant: Option<Mutant>,
    server: Server,
    request: Bytes,
) -> Result<Bytes, Status> {
    match (mutant, server.method()) {
        (Some(Mutant::DropsMarkers), "Transactions/WriteMarker") => {
            Ok(encode(&WriteMarkerResponse::default()))
        }
        (Some(Mutant::InvertsMarkers), "Transactions/WriteMarker") => {
            let mut marker: WriteMarkerRequest = decode(&request)?;
            marker.commit = !marker.commit;
            server.serve(encode(&marker)).await
        }
        (Some(Mutant::HidesUsage), "Health/ReportUsage") => Err(Status::unavailable("no report")),
        (
            Some(mutant @ (Mutant::ForgetsSurvivors | Mutant::OverstatesEnds)),
            "Health/ReportUsage",
        ) => {
            let mut usage: NodeUsage = decode(&server.serve(request).await?)?;
            for replica in &mut usage.replicas {
                if mutant == Mutant::OverstatesEnds {
                    replica.end_offset += 1000;
                } else {
                    (replica.can_vote, replica.bytes) = (false, 0);
                }
            }
            Ok(encode(&usage))
        }
        (
            Some(mutant @ (Mutant::IgnoresOpenTransactions | Mutant::TrustsSurvivors)),
            "Health/ReportTiers",
        ) => {
            let mut tiers: NodeTiers = decode(&server.serve(request).await?)?;
            for partition in &mut tiers.partitions {
                match mutant {
                    Mutant::TrustsSurvivors => partition.epochs = None,
                    _ => partition.unstable.clear(),
                }
            }
            Ok(encode(&tiers))
        }
        (Some(Mutant::DelaysBindings), "Exchanges/Refresh") => {
            Ok(encode(&RefreshResponse::default()))
        }
        (Some(Mutant::DelaysBindings), "Exchanges/Topology") => {
            if decode::<TopologyRequest>(&request)?.waits {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            server.serve(request).await
        }
        (Some(mutant), "SchemaCatalog/SyncSchemas") => schemas(mutant, &server, request).await,
        (Some(Mutant::PromotesOpenTransaction), "Mirrors/Ask") => {
            let mut reply: MirrorReply = decode(&server.serve(request).await?)?;
            for status in reply.copies.iter_mut().flat_map(|it| &mut it.status) {
                status.open_transactions = 0;
            }
            Ok(encode(&reply))
        }
        (Some(Mutant::CopiesOffsetsBeyondEnd), "Mirrors/Ask") => {
            let mut call: MirrorCall = decode(&request)?;
            if let Some(mirror_call::Call::Store(copied)) = &mut call.call {
                for copied in copied.groups.iter_mut().flat_map(|it| &mut it.offsets) {
                    copied.offset += 1000;
                }
            }
            server.serve(encode(&call)).await
        }
        (Some(mutant), "Streams/Perform") => stream_call(mutant, &server, request).await,
        (Some(mutant), "Queues/Call") => queue_call(mutant, &server, request).await,
        (Some(mutant), "Controller/Change") => change(mutant, &server, request).await,
        _ => server.serve(request).await,
    }
}

async fn schemas(mutant: Mutant, server: &Server, request: Bytes) -> Result<Bytes, Status> {
    let call: SyncSchemasRequest = decode(&request)?;
    let mut reply: SyncSchemasResponse = decode(&server.serve(request).await?)?;
    match mutant {
        Mutant::TrustsSchemaCopy if call.waits => tokio::time::sleep(Duration::from_secs(1)).await,
        Mutant::TrustsSchemaCopy if call.command.is_none() => reply.version = call.known,
        Mutant::RepeatsSchemaIds => {
            for entry in reply.changes.iter_mut().flat_map(|it| &mut it.entry) {
                match &mut entry.kind {
                    Some(Kind::Schema(it)) => it.id = it.id.div_ceil(2),
                    Some(Kind::Version(it)) => it.id = it.id.div_ceil(2),
                    _ => {}
                }
            }
        }
        _ => {}
    }
    Ok(encode(&reply))
}

async fn queue_call(mutant: Mutant, server: &Server, request: Bytes) -> Result<Bytes, Status> {
    let mut call: QueueCall = decode(&request)?;
    match (mutant, &mut call.operation) {
        (Mutant::DropsSettlements, Some(Operation::Settle(_)))
        | (Mutant::DeletesOwedLetters, Some(Operation::Purge(true)))
        | (Mutant::HidesLostDeliveries, Some(Operation::ListPending(_))) => {
            Ok(encode(&QueueReply::default()))
        }
        (Mutant::HidesLostDeliveries, Some(Operation::Take(take))) if take.max_messages == 7 => {
            server.serve(request).await?;
            Err(Status::unavailable("the reply is lost"))
        }
        (
            Mutant::DropsForwardedBatches | Mutant::DropsRoutedLetters,
            Some(Operation::Append(append)),
        ) if append.is_forwarded => Ok(encode(&QueueReply::default())),
        (
            Mutant::RepeatsForwardedBatches | Mutant::RepeatsRoutedLetters,
            Some(Operation::Append(append)),
        ) if append.is_forwarded => {
            server.serve(request).await?;
            let batch = RecordBatch::from_bytes(append.batch.clone());
            let batch = batch.map_err(|error| Status::internal(error.to_string()))?;
            let header = *batch.header();
            let other = quipu_model::ProducerId::new(
                header.producer_id.get() + 1_000_000 + i64::from(header.producer_epoch.get()),
            );
            append.batch = batch
                .with_producer(other, ProducerEpoch::new(0), header.base_sequence)
                .into_bytes();
            server.serve(encode(&call)).await
        }
        _ => server.serve(request).await,
    }
}

async fn stream_call(mutant: Mutant, server: &Server, request: Bytes) -> Result<Bytes, Status> {
    let mut call: StreamCall = decode(&request)?;
    match (mutant, &mut call.operation) {
        (
            Mutant::ForgetsTokens | Mutant::RepeatsCommands,
            Some(stream_call::Operation::Execute(it)),
        ) if HoldCall::unpack(&it.request).is_none() => {
            server.serve(request).await?;
            let mut again = Request::unpack(it.request.clone()).expect("a node has packed it");
            again.origin.session ^= 2;
            it.request = again.pack();
        }
        (Mutant::SkipsMessages, Some(stream_call::Operation::Keyspace(_))) => {
            let mut reply: StreamReply = decode(&server.serve(request).await?)?;
            if let Some(it) = &mut reply.keyspace {
                it.messages
                    .retain(|message| !message.number.is_multiple_of(7));
            }
            return Ok(encode(&reply));
        }
        (Mutant::DropsStreamAcknowledgements, Some(stream_call::Operation::Group(it)))
            if matches!(it.action, Some(Action::Acknowledge(_))) =>
        {
            return Ok(encode(&StreamReply::default()));
        }
        (Mutant::ForgetsRenewals, Some(stream_call::Operation::Expire(it)))
            if it.expiry.is_none() =>
        {
            return Ok(encode(&StreamReply {
                count: 1,
                ..StreamReply::default()
            }));
        }
        (Mutant::TrimsEverything, Some(stream_call::Operation::Trim(trim))) => {
            trim.threshold = Some(Threshold::MaxLength(0));
        }
        _ => {}
    }
    server.serve(encode(&call)).await
}

async fn change(mutant: Mutant, server: &Server, request: Bytes) -> Result<Bytes, Status> {
    match (mutant, decode::<ChangeRequest>(&request)?.change) {
        (Mutant::DropsFinishedMoves, Some(Change::FinishReassignment(_))) => {
            Ok(encode(&ChangeResponse::default()))
        }
        (Mutant::MovesByOldMetadata, Some(Change::ConfirmMetadata(_))) => {
            Ok(encode(&ChangeResponse::default()))
        }
        (Mutant::RepeatsProducerIds, Some(Change::ReserveProducerIds(_))) => {
            let mut response: ChangeResponse = decode(&server.serve(request).await?)?;
            response.first_producer_id = 1;
            Ok(encode(&response))
        }
        _ => server.serve(request).await,
    }
}

fn decode<M: Message + Default>(frame: &Bytes) -> Result<M, Status> {
    M::decode(&frame[FRAME_BYTES..]).map_err(|error| Status::internal(error.to_string()))
}

fn encode(message: &impl Message) -> Bytes {
    let mut frame = vec![0];
    frame.put_u32(message.encoded_len() as u32);
    frame.extend(message.encode_to_vec());
    frame.into()
}
