//! Reads partition 0 of a topic through each protocol.

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use quipu_model::batch::split_batches;
use quipu_proto::v1::{
    FetchRequest, FetchStreamRequest, ReadRequest, log_client::LogClient, read_request::Start,
    records_client::RecordsClient,
};
use serde_json::{Value, json};
use tonic::transport::Endpoint;

use crate::roles::fronts::{Fronts, ONE, text};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Kafka,
    Fetch,
    FetchRecords,
    FetchStream,
    Records,
    Http,
    Redis,
    Amqp,
    Sqs,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Request<'a> {
    pub(super) topic: &'a str,
    pub(super) topic_id: &'a str,
    pub(super) offset: u64,
    pub(super) min_bytes: u32,
    pub(super) max_bytes: u32,
    pub(super) max_wait_ms: u32,
}

impl<'a> Request<'a> {
    pub(super) fn of(topic: &'a str) -> Self {
        Self {
            topic,
            topic_id: "",
            offset: 0,
            min_bytes: 0,
            max_bytes: 1 << 20,
            max_wait_ms: 0,
        }
    }
}

/// The values of a response, and the offset for the next request.
type Page = (Vec<String>, u64);

fn string(value: Option<Bytes>) -> String {
    String::from_utf8_lossy(&value.unwrap_or_default()).into_owned()
}

/// Panics at a corrupt batch, so that it cannot pass for a refusal of the broker.
pub(super) fn decode(batches: Bytes, offset: u64) -> Page {
    let mut page = (Vec::new(), offset);
    let mut batches = split_batches(batches).map(Result::unwrap).peekable();
    while let Some(batch) = batches.next() {
        let is_last = batches.peek().is_none();
        assert!(
            batch.header().record_count > 0 || is_last,
            "a response has an empty batch"
        );
        page.0
            .extend(batch.records().unwrap().map(|it| string(it.unwrap().value)));
        page.1 = batch.header().next_offset().get();
    }
    page
}

fn strings(objects: &Value, field: &str) -> Vec<String> {
    let objects = objects.as_array().into_iter().flatten();
    objects
        .map(|it| it[field].as_str().unwrap().to_owned())
        .collect()
}

impl Protocol {
    /// Sends one request. A queue ignores the offset, and Redis and HTTP return all records.
    pub(super) async fn read(self, fronts: &Fronts, request: Request<'_>) -> Result<Page> {
        let Request {
            topic,
            offset,
            max_bytes,
            max_wait_ms,
            ..
        } = request;
        let channel =
            Endpoint::from_shared(format!("http://{}", fronts.broker.grpc()))?.connect_lazy();
        let fetch = FetchRequest {
            topic: topic.to_owned(),
            topic_id: request.topic_id.to_owned(),
            min_bytes: request.min_bytes,
            offset,
            max_bytes,
            max_wait_ms,
            ..FetchRequest::default()
        };
        Ok(match self {
            Self::Kafka => decode(kafka_fetch(fronts, request)?, offset),
            Self::Fetch => decode(
                LogClient::new(channel)
                    .fetch(fetch)
                    .await?
                    .into_inner()
                    .batches,
                offset,
            ),
            Self::FetchRecords => {
                let read = LogClient::new(channel)
                    .fetch_records(fetch)
                    .await?
                    .into_inner();
                let values = read
                    .records
                    .into_iter()
                    .map(|it| string(it.record.unwrap().value));
                (values.collect(), read.next_offset)
            }
            Self::FetchStream => {
                let request = FetchStreamRequest {
                    topic: fetch.topic,
                    offset,
                    max_bytes,
                    ..FetchStreamRequest::default()
                };
                let mut stream = LogClient::new(channel)
                    .fetch_stream(request)
                    .await?
                    .into_inner();
                let message = stream.message().await?.context("the stream has ended")?;
                if let Some(error) = message.error {
                    bail!(error.message);
                }
                decode(message.batches, offset)
            }
            Self::Records => {
                let request = ReadRequest {
                    topic: fetch.topic,
                    topic_id: fetch.topic_id,
                    start: Some(Start::Offset(offset)),
                    max_bytes,
                    max_wait_ms,
                    ..ReadRequest::default()
                };
                let read = RecordsClient::new(channel)
                    .read(request)
                    .await?
                    .into_inner();
                (
                    read.records
                        .into_iter()
                        .map(|it| string(it.value))
                        .collect(),
                    read.next_offset,
                )
            }
            Self::Http => {
                let query = format!("cursor=0:{offset}&topic_id={}", request.topic_id);
                let line = format!("GET /api/v1/topics/{topic}/records?{query}");
                (
                    strings(&fronts.http(&line, &Value::Null)?["records"], "value"),
                    0,
                )
            }
            Self::Redis => {
                let mut texts = fronts.redis(&format!("XRANGE {topic} - +"))?;
                texts.retain(|it| it.starts_with("amount"));
                (texts, 0)
            }
            Self::Amqp => {
                let mut channel = fronts.amqp()?;
                let message = channel.get(topic, true)?;
                channel.close()?;
                (Vec::from_iter(message), 0)
            }
            Self::Sqs => {
                let received =
                    fronts.sqs("ReceiveMessage", topic, json!({"VisibilityTimeout": 600}))?;
                (strings(&received["Messages"], "Body"), 0)
            }
        })
    }
}

/// Sends a `Fetch` of version 4.
fn kafka_fetch(fronts: &Fronts, request: Request<'_>) -> Result<Bytes> {
    let limits = [u32::MAX, request.max_wait_ms, request.min_bytes, 1 << 20].map(u32::to_be_bytes);
    let (offset, max_bytes) = (
        request.offset.to_be_bytes(),
        request.max_bytes.to_be_bytes(),
    );
    let body = [
        limits.as_flattened(),
        &[0],
        ONE,
        &text(request.topic),
        ONE,
        &[0; 4],
        &offset,
        &max_bytes,
    ];
    let partition = Bytes::from(fronts.kafka(1, 4, &body)?).slice(22 + request.topic.len()..);
    ensure!(partition[..2] == [0, 0], "error {:?}", &partition[..2]);
    Ok(partition.slice(26..))
}
