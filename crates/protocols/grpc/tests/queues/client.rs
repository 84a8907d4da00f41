//! A minimal client of one queue.
#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

use std::time::Duration;

use futures::{StreamExt, stream};
use quipu_proto::v1::{self, ErrorReason, SettleAction, queue_client::QueueClient};
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use crate::support::{Node, error_of};

const PATIENCE: Duration = Duration::from_secs(60);

pub(crate) fn record(key: &str, headers: &[(&str, &str)]) -> v1::PlainRecord {
    let headers = headers.iter().map(|(name, value)| v1::Header {
        key: (*name).to_owned(),
        value: Some((*value).to_owned().into()),
    });
    v1::PlainRecord {
        key: Some(key.to_owned().into()),
        value: Some("value".into()),
        headers: headers.collect(),
        timestamp_ms: None,
    }
}

pub(crate) fn header<'a>(message: &'a v1::QueueMessage, name: &str) -> Option<&'a str> {
    let header = message
        .record
        .as_ref()?
        .headers
        .iter()
        .find(|it| it.key == name)?;
    str::from_utf8(header.value.as_ref()?).ok()
}

pub(crate) fn keys(messages: &[v1::QueueMessage]) -> Vec<&str> {
    messages
        .iter()
        .map(|it| str::from_utf8(it.record.as_ref().unwrap().key()).unwrap())
        .collect()
}

pub(crate) async fn eventually(mut condition: impl AsyncFnMut() -> bool) {
    let polling = async {
        while !condition().await {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(PATIENCE, polling).await.unwrap();
}

pub(crate) struct Queue {
    channel: Channel,
    pub(crate) name: v1::QueueName,
}

impl Queue {
    pub(crate) async fn create(node: &Node, topic: &str, settings: &[(&str, &str)]) -> Self {
        Self::with_group(node, topic, "", settings).await
    }

    pub(crate) async fn with_group(
        node: &Node,
        topic: &str,
        group: &str,
        settings: &[(&str, &str)],
    ) -> Self {
        let queue = Self {
            channel: node.channel().await,
            name: v1::QueueName {
                topic: topic.to_owned(),
                group: group.to_owned(),
            },
        };
        let settings = settings
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let request = v1::CreateQueueRequest {
            queue: Some(queue.name.clone()),
            settings: settings.collect(),
            ..Default::default()
        };
        queue.client().create_queue(request).await.unwrap();
        queue
    }

    pub(crate) fn client(&self) -> QueueClient<Channel> {
        QueueClient::new(self.channel.clone())
    }

    pub(crate) async fn send(&self, records: Vec<v1::PlainRecord>) -> Result<(), ErrorReason> {
        let request = v1::ProduceRequest {
            topic: self.name.topic.clone(),
            payload: Some(v1::produce_request::Payload::Records(v1::PlainRecords {
                records,
            })),
            ..Default::default()
        };
        let sent = v1::log_client::LogClient::new(self.channel.clone())
            .produce(request)
            .await;
        sent.map(drop).map_err(|status| error_of(&status).reason())
    }

    pub(crate) fn member(&self, id: &str) -> Option<v1::QueueMember> {
        Some(v1::QueueMember {
            queue: Some(self.name.clone()),
            member_id: id.to_owned(),
            lock_ms: Some(3_600_000),
            batch_keys: false,
        })
    }

    /// Waits for `credit` messages for the member "a".
    pub(crate) async fn receive(&self, credit: u32) -> Vec<v1::QueueMessage> {
        let requests = stream::iter([v1::ReceiveRequest {
            member: self.member("a"),
            credit,
            ..Default::default()
        }])
        .chain(stream::pending());
        let mut responses = self.client().receive(requests).await.unwrap().into_inner();
        let mut messages = Vec::new();
        while messages.len() < credit as usize {
            messages.extend(
                timeout(PATIENCE, responses.message())
                    .await
                    .unwrap()
                    .unwrap()
                    .unwrap()
                    .messages,
            );
        }
        messages
    }

    pub(crate) async fn settle(
        &self,
        message: &v1::QueueMessage,
        action: SettleAction,
        duration_ms: Option<u64>,
    ) -> Result<(), ErrorReason> {
        let settlement = v1::Settlement {
            receipt: message.receipt,
            action: action.into(),
            duration_ms,
            cause: "broken".to_owned(),
        };
        let request = v1::SettleRequest {
            queue: Some(self.name.clone()),
            member_id: "a".to_owned(),
            settlements: vec![settlement],
        };
        let errors = self
            .client()
            .settle(request)
            .await
            .unwrap()
            .into_inner()
            .errors;
        errors.get(&0).map_or(Ok(()), |error| Err(error.reason()))
    }

    /// Returns the numbers of waiting, locked, delayed and dead messages.
    pub(crate) async fn length(&self) -> [u64; 4] {
        let length = self
            .client()
            .describe_queue(self.name.clone())
            .await
            .unwrap()
            .into_inner()
            .length
            .unwrap();
        [length.waiting, length.locked, length.delayed, length.dead]
    }
}
