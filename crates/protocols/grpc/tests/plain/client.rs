//! Calls the service `Records` of one node, and repeats a call as a program would.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quipu_proto::{
    peer::v1::{Token, token::Kind},
    v1::{self, ErrorReason, records_client::RecordsClient},
};
use tokio::time::{Instant, sleep};
use tonic::{Code, Response, Status, transport::Channel};

use crate::support::{Node, error_of};

const PATIENCE: Duration = Duration::from_secs(60);

/// Creates records from texts of the form `key:value` or `value`.
pub(crate) fn plain(texts: &[&str]) -> Vec<v1::PlainRecord> {
    let record = |text: &&str| {
        let (key, value) = text.split_once(':').unzip();
        v1::PlainRecord {
            key: key.map(|it| it.to_owned().into()),
            value: Some(value.unwrap_or(text).to_owned().into()),
            ..Default::default()
        }
    };
    texts.iter().map(record).collect()
}

pub(crate) fn values(records: &[v1::StoredRecord]) -> Vec<String> {
    let text = |it: &v1::StoredRecord| str::from_utf8(it.value()).unwrap().to_owned();
    records.iter().map(text).collect()
}

pub(crate) fn reason<T: std::fmt::Debug>(result: Result<T, v1::Error>) -> ErrorReason {
    result.unwrap_err().reason()
}

pub(crate) fn read_request(topic: &str, partition: u32) -> v1::ReadRequest {
    v1::ReadRequest {
        topic: topic.to_owned(),
        partition,
        ..Default::default()
    }
}

/// Encodes a token as a broker does.
pub(crate) fn encode_token(kind: Kind) -> Bytes {
    let mut bytes = Token { kind: Some(kind) }.encode_to_vec();
    bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
    bytes.into()
}

pub(crate) fn decode_token(token: &[u8]) -> Kind {
    let token = Token::decode(&token[..token.len() - 4]).unwrap();
    token.kind.unwrap()
}

pub(crate) async fn create(node: &Node, name: &str, partitions: u32, config: &[(&str, &str)]) {
    let config = config.iter().map(|it| (it.0.to_owned(), it.1.to_owned()));
    let request = v1::CreateTopicRequest {
        name: name.to_owned(),
        partitions,
        replication_factor: 0,
        config: config.collect(),
    };
    node.admin().await.create_topic(request).await.unwrap();
}

pub(crate) async fn alter(node: &Node, name: &str, setting: (&str, &str)) {
    let request = v1::AlterTopicConfigRequest {
        name: name.to_owned(),
        set: [(setting.0.to_owned(), setting.1.to_owned())].into(),
        reset: Vec::new(),
    };
    let change = v1::Change {
        kind: Some(v1::change::Kind::AlterTopic(request)),
        ..Default::default()
    };
    let mut plans = v1::plans_client::PlansClient::new(node.channel().await);
    let plan = plans.prepare(change).await.unwrap().into_inner();
    plans.apply(plan).await.unwrap();
}

pub(crate) async fn add_partitions(node: &Node, name: &str, partitions: u32) {
    let name = name.to_owned();
    let request = v1::AddPartitionsRequest { name, partitions };
    node.admin().await.add_partitions(request).await.unwrap();
}

/// Deletes the records of partition 0 before an offset.
pub(crate) async fn delete_before(node: &Node, topic: &str, offset: u64) {
    let request = v1::DeleteRecordsRequest {
        topic: topic.to_owned(),
        partition: 0,
        before: Some(v1::delete_records_request::Before::Offset(offset)),
    };
    node.admin().await.delete_records(request).await.unwrap();
}

pub(crate) struct Client(pub(crate) RecordsClient<Channel>);

impl Client {
    pub(crate) async fn of(node: &Node) -> Self {
        Self(RecordsClient::new(node.channel().await))
    }

    async fn call<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        call: impl Fn(RecordsClient<Channel>) -> F,
    ) -> Result<T, v1::Error> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            match call(self.0.clone()).await {
                Ok(response) => return Ok(response.into_inner()),
                Err(status)
                    if [Code::Unavailable, Code::DeadlineExceeded].contains(&status.code()) =>
                {
                    assert!(Instant::now() < deadline, "{status:?}");
                }
                Err(status) => return Err(error_of(&status)),
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    pub(crate) async fn try_producer(&self, topic: &str) -> Result<Bytes, v1::Error> {
        let topic = topic.to_owned();
        let request = &v1::OpenProducerRequest { topic };
        let calling = self.call(|mut it| async move { it.open_producer(request.clone()).await });
        Ok(calling.await?.producer)
    }

    pub(crate) async fn producer(&self, topic: &str) -> Bytes {
        self.try_producer(topic).await.unwrap()
    }

    pub(crate) async fn append_records(
        &self,
        producer: &Bytes,
        records: Vec<v1::PlainRecord>,
    ) -> Result<v1::AppendResponse, v1::Error> {
        let producer = producer.clone();
        let request = &v1::AppendRequest { producer, records };
        self.call(|mut it| async move { it.append(request.clone()).await })
            .await
    }

    pub(crate) async fn append(
        &self,
        producer: &Bytes,
        texts: &[&str],
    ) -> Result<v1::AppendResponse, v1::Error> {
        self.append_records(producer, plain(texts)).await
    }

    /// Appends records with a new producer.
    pub(crate) async fn fill(&self, topic: &str, texts: &[&str]) {
        let producer = self.producer(topic).await;
        self.append(&producer, texts).await.unwrap();
    }

    pub(crate) async fn read(
        &self,
        request: v1::ReadRequest,
    ) -> Result<v1::ReadResponse, v1::Error> {
        let request = &request;
        self.call(|mut it| async move { it.read(request.clone()).await })
            .await
    }

    /// Returns the values in all partitions of a small topic, sorted.
    pub(crate) async fn stored(&self, topic: &str) -> Vec<String> {
        let mut all = Vec::new();
        for partition in 0.. {
            let read = self.read(read_request(topic, partition)).await.unwrap();
            all.extend(values(&read.records));
            if partition + 1 == read.partitions {
                break;
            }
        }
        all.sort();
        all
    }

    /// Opens a consumer in the group "billing".
    pub(crate) async fn consumer(&self, topic: &str, skip_deleted: bool) -> Bytes {
        let options = v1::OpenConsumerRequest {
            skip_deleted,
            ..Default::default()
        };
        self.consumer_with(topic, options).await.unwrap()
    }

    pub(crate) async fn consumer_with(
        &self,
        topic: &str,
        options: v1::OpenConsumerRequest,
    ) -> Result<Bytes, v1::Error> {
        let request = &v1::OpenConsumerRequest {
            group: "billing".to_owned(),
            topic: topic.to_owned(),
            ..options
        };
        let calling = self.call(|mut it| async move { it.open_consumer(request.clone()).await });
        Ok(calling.await?.consumer)
    }

    pub(crate) async fn poll(
        &self,
        consumer: &Bytes,
        max_records: u32,
    ) -> Result<v1::PollResponse, v1::Error> {
        self.poll_with(&v1::PollRequest {
            consumer: consumer.clone(),
            max_records,
            positions: Vec::new(),
        })
        .await
    }

    pub(crate) async fn poll_with(
        &self,
        request: &v1::PollRequest,
    ) -> Result<v1::PollResponse, v1::Error> {
        self.call(|mut it| async move { it.poll(request.clone()).await })
            .await
    }

    /// Polls until a response has records. `consumer` becomes the token that has received it.
    pub(crate) async fn records(
        &self,
        consumer: &mut Bytes,
        max_records: u32,
    ) -> Result<v1::PollResponse, v1::Error> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let polled = self.poll(consumer, max_records).await?;
            if !polled.records.is_empty() {
                return Ok(polled);
            }
            assert!(Instant::now() < deadline, "no records have arrived");
            *consumer = polled.consumer;
        }
    }

    pub(crate) async fn close(&self, consumer: &Bytes) -> Result<(), v1::Error> {
        let consumer = consumer.clone();
        let request = &v1::CloseConsumerRequest { consumer };
        let calling = self.call(|mut it| async move { it.close_consumer(request.clone()).await });
        calling.await.map(drop)
    }
}
