//! Writes and checks large records in the topic `t`. `tests/full-disk` uses this file too.

use anyhow::{Result, ensure};
use quipu_proto::v1::{
    Acks, CreateTopicRequest, FetchRequest, ListOffsetsRequest, PlainRecord, PlainRecords,
    ProduceRequest, admin_client::AdminClient, list_offsets_request::At,
    list_offsets_request::Latest, log_client::LogClient, produce_request::Payload,
};
use quipu_tests::Broker;
use tonic::{Status, transport::Channel};

/// The size of a record that fits into a batch of the default size.
const RECORD_BYTES: usize = 900_000;

pub(super) async fn log(broker: &Broker) -> Result<LogClient<Channel>> {
    Ok(LogClient::connect(format!("http://{}", broker.grpc())).await?)
}

pub(super) async fn create_topic(broker: &Broker) -> Result<()> {
    let mut admin = AdminClient::connect(format!("http://{}", broker.grpc())).await?;
    let request = CreateTopicRequest {
        name: "t".to_owned(),
        partitions: 1,
        ..CreateTopicRequest::default()
    };
    admin.create_topic(request).await?;
    Ok(())
}

/// Writes one large record. All bytes of its value are its number.
pub(super) async fn append(client: &mut LogClient<Channel>, number: u64) -> Result<u64, Status> {
    let record = PlainRecord {
        value: Some(vec![number as u8; RECORD_BYTES].into()),
        ..PlainRecord::default()
    };
    let request = ProduceRequest {
        transactional_id: String::new(),
        ignore_keys: false,
        correlation_id: number,
        topic: "t".to_owned(),
        partition: 0,
        acks: Acks::All.into(),
        timeout_ms: 0,
        payload: Some(Payload::Records(PlainRecords {
            records: vec![record],
        })),
    };
    let response = client.produce(request).await?.into_inner();
    response
        .base_offset
        .ok_or_else(|| Status::internal("an acknowledgement has no offset"))
}

pub(super) async fn end(client: &mut LogClient<Channel>) -> Result<u64> {
    let request = ListOffsetsRequest {
        isolation: quipu_proto::v1::Isolation::ReadCommitted.into(),
        topic: "t".to_owned(),
        partition: 0,
        at: Some(At::Latest(Latest {})),
        ..Default::default()
    };
    Ok(client.list_offsets(request).await?.into_inner().offset)
}

/// Reads the records 0 to `end` and checks the last byte of each value. Only the header count
/// follows it in the batch.
pub(super) async fn check(client: &mut LogClient<Channel>, end: u64) -> Result<()> {
    for offset in 0..end {
        let request = FetchRequest {
            topic: "t".to_owned(),
            partition: 0,
            offset,
            max_bytes: 1,
            ..FetchRequest::default()
        };
        let batches = client.fetch(request).await?.into_inner().batches;
        ensure!(
            batches.get(batches.len() - 2) == Some(&(offset as u8)),
            "offset {offset} has another record"
        );
    }
    Ok(())
}

/// Appends records until one is rejected. Returns the number of acknowledged records and the error.
pub(super) async fn append_until_refused(
    client: &mut LogClient<Channel>,
    max_appends: u64,
) -> Result<(u64, Status)> {
    for number in 0..max_appends {
        match append(client, number).await {
            Ok(offset) => ensure!(offset == number, "offset {offset} instead of {number}"),
            Err(refusal) => return Ok((number, refusal)),
        }
    }
    anyhow::bail!("{max_appends} appends were accepted")
}

pub(super) fn no_panic(broker: &Broker) -> Result<()> {
    let log = broker.log()?;
    ensure!(!log.contains("panicked"), "{log}");
    Ok(())
}
