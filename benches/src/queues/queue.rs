//! A broker with one queue, and the gRPC calls that the scenarios need.

use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result, bail};
use quipu_model::{
    TimestampMs,
    batch::{BatchBuilder, Compression},
    headers,
};
use quipu_proto::v1::{
    CreateQueueRequest, QueueLength, QueueMember, QueueName, Receipt, ReceiveRequest,
    ReceiveResponse, SettleAction, SettleRequest, SettleResponse, Settlement,
    queue_client::QueueClient,
};
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Streaming, transport::Channel};

use super::Settings;
use crate::{broker::Broker, load, process};

/// The time without progress after which a scenario fails.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(30);
const TOPIC: &str = "jobs";
const VALUE: [u8; 100] = [b'x'; 100];
const MAX_BATCH_RECORDS: u64 = 1000;
/// No lock expires during a scenario.
const LOCK_MS: u64 = 3_600_000;

/// The properties of a message that affect its delivery.
#[derive(Default)]
pub(super) struct Message {
    pub(super) key: Option<u64>,
    /// The delivery time in milliseconds since the Unix epoch.
    pub(super) due_ms: Option<u64>,
}

/// Returns the milliseconds since the Unix epoch.
pub(super) fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_millis() as u64
}

/// Maps a number to a pseudorandom one, which is the same in every run.
pub(super) fn scatter(number: u64) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(number)
}

fn name() -> QueueName {
    QueueName {
        topic: TOPIC.to_owned(),
        group: String::new(),
    }
}

/// A queue and its broker. Dropping this value kills the broker.
pub(super) struct Queue {
    broker: Broker,
    log: load::Client,
    client: QueueClient<Channel>,
}

impl Queue {
    pub(super) async fn start(settings: &Settings, config: &[(&str, &str)]) -> Result<Self> {
        let mut broker = Broker::start(&settings.quipu, &settings.data).await?;
        broker.create_topic(TOPIC, 1).await?;
        let mut client = connect(&broker).await?;
        let request = CreateQueueRequest {
            queue: Some(name()),
            settings: config
                .iter()
                .map(|&(name, value)| (name.to_owned(), value.to_owned()))
                .collect(),
            ..CreateQueueRequest::default()
        };
        client.create_queue(request).await?;
        let log = broker.connect().await?;
        Ok(Self {
            broker,
            log,
            client,
        })
    }

    /// Sends messages without keys and headers.
    pub(super) async fn send_plain(&mut self, count: u64) -> Result<()> {
        self.send(count, |_| Message::default()).await
    }

    /// Sends a message for each number below `count`, and waits until all are stored.
    pub(super) async fn send(
        &mut self,
        count: u64,
        message: impl Fn(u64) -> Message,
    ) -> Result<()> {
        for first in (0..count).step_by(MAX_BATCH_RECORDS as usize) {
            let mut batch = BatchBuilder::new(Compression::None);
            let now = TimestampMs::new(now_ms().cast_signed());
            for message in (first..count.min(first + MAX_BATCH_RECORDS)).map(&message) {
                let key = message.key.map(|key| key.to_string());
                let due = message.due_ms.map(|due| due.to_string());
                let header = due
                    .as_ref()
                    .map(|due| (headers::DELIVER_AT, Some(due.as_bytes())));
                batch.append(
                    now,
                    key.as_deref().map(str::as_bytes),
                    Some(&VALUE),
                    header.as_slice(),
                );
            }
            load::produce_batch(&mut self.log, (TOPIC, 0), batch.build()?.into_bytes()).await?;
        }
        Ok(())
    }

    /// Opens a stream without credit on a new connection.
    pub(super) async fn join(&self, id: &str) -> Result<(Member, Deliveries)> {
        Member::join(self.connect().await?, id.to_owned()).await
    }

    pub(super) async fn connect(&self) -> Result<QueueClient<Channel>> {
        connect(&self.broker).await
    }

    /// Returns the numbers of unfinished messages. Each call makes the broker scan more records.
    pub(super) async fn length(&mut self) -> Result<QueueLength> {
        let description = self.client.describe_queue(name()).await?.into_inner();
        description
            .length
            .context("the description of the queue has no length")
    }

    /// Returns the memory of the queue's state in MB, as the broker counts it.
    fn state_mb(&self) -> Result<f64> {
        Ok(self.broker.metric("quipu_queue_memory_bytes")? / 1e6)
    }

    /// Returns the broker's anonymous resident memory in MB, which includes its caches.
    pub(super) fn resident_mb(&self) -> Result<f64> {
        Ok(process::memory(self.broker.pid()?, "RssAnon")? as f64 / 1e6)
    }

    /// Describes the broker's memory. `before` is an earlier result of [`Queue::resident_mb`].
    pub(super) fn memory(&self, before: f64) -> Result<String> {
        let (state, resident) = (self.state_mb()?, self.resident_mb()?);
        Ok(format!(
            "state {state:.2} MB; anonymous RSS {before:.0} → {resident:.0} MB"
        ))
    }
}

async fn connect(broker: &Broker) -> Result<QueueClient<Channel>> {
    let channel = load::channel(broker.address()).await?;
    Ok(QueueClient::new(channel).max_decoding_message_size(64 << 20))
}

/// The requests of a member of the queue.
pub(super) struct Member {
    client: QueueClient<Channel>,
    id: String,
    requests: mpsc::UnboundedSender<ReceiveRequest>,
}

impl Member {
    /// Opens a stream without credit.
    pub(super) async fn join(
        mut client: QueueClient<Channel>,
        id: String,
    ) -> Result<(Self, Deliveries)> {
        let (requests, receiver) = mpsc::unbounded_channel();
        let member = Some(QueueMember {
            queue: Some(name()),
            member_id: id.clone(),
            lock_ms: Some(LOCK_MS),
            ..QueueMember::default()
        });
        requests.send(ReceiveRequest {
            member,
            credit: 0,
            ..Default::default()
        })?;
        let responses = client
            .receive(UnboundedReceiverStream::new(receiver))
            .await?;
        let mut deliveries = Deliveries(responses.into_inner());
        // The first response has no messages.
        deliveries.next().await?;
        Ok((
            Self {
                client,
                id,
                requests,
            },
            deliveries,
        ))
    }

    /// Allows the broker to send this number of further messages.
    pub(super) fn grant(&self, credit: usize) -> Result<()> {
        let credit = credit.try_into()?;
        Ok(self.requests.send(ReceiveRequest {
            member: None,
            credit,
            ..Default::default()
        })?)
    }

    /// Accepts up to 10,000 messages in one call, and waits until the broker has stored that.
    pub(super) async fn accept(&mut self, receipts: &[Receipt]) -> Result<()> {
        let request = SettleRequest {
            queue: Some(name()),
            member_id: self.id.clone(),
            settlements: acceptances(receipts),
        };
        check(&self.client.settle(request).await?.into_inner())
    }

    /// Accepts messages and asks for the next one in the stream. Waits until the broker has stored
    /// the acceptance, and returns the receipts that have come with its answer.
    pub(super) async fn accept_and_continue(
        &self,
        receipts: &[Receipt],
        deliveries: &mut Deliveries,
    ) -> Result<Vec<Receipt>> {
        self.requests.send(ReceiveRequest {
            member: None,
            credit: 1,
            settlements: acceptances(receipts),
        })?;
        let response = deliveries.response().await?;
        check(
            response
                .settled
                .as_ref()
                .context("the acceptance has no answer")?,
        )?;
        Ok(receipts_of(&response))
    }
}

fn acceptances(receipts: &[Receipt]) -> Vec<Settlement> {
    let accept = |&receipt| Settlement {
        receipt: Some(receipt),
        action: SettleAction::Accept.into(),
        ..Settlement::default()
    };
    receipts.iter().map(accept).collect()
}

fn check(response: &SettleResponse) -> Result<()> {
    match response.errors.values().next() {
        Some(error) => bail!("a message was not accepted: {}", error.message),
        None => Ok(()),
    }
}

fn receipts_of(response: &ReceiveResponse) -> Vec<Receipt> {
    response
        .messages
        .iter()
        .filter_map(|it| it.receipt)
        .collect()
}

/// The messages that a member receives.
pub(super) struct Deliveries(Streaming<ReceiveResponse>);

impl Deliveries {
    /// Returns the receipts of the next response.
    pub(super) async fn next(&mut self) -> Result<Vec<Receipt>> {
        Ok(receipts_of(&self.response().await?))
    }

    async fn response(&mut self) -> Result<ReceiveResponse> {
        let response = timeout(STALL_TIMEOUT, self.0.message()).await;
        let response = response.context("the queue has stopped delivering")??;
        response.context("the stream ended early")
    }
}
