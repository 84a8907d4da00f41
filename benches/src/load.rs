//! Generates load for a gRPC log server, which is a broker or the bare server. Batches are built in
//! advance, so the client spends its time on sending.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::{StreamExt, stream};
use hdrhistogram::Histogram;
use quipu_model::batch::BatchHeader;
use quipu_proto::v1::{
    Acks, FetchStreamRequest, ProduceRequest, ProduceResponse, log_client::LogClient,
    produce_request::Payload,
};
use tokio::{
    sync::{Semaphore, mpsc},
    time::Instant,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Streaming,
    transport::{Channel, Endpoint},
};

/// The gRPC client of one connection.
pub type Client = LogClient<Channel>;

/// The maximum size of an HTTP/2 frame in bytes. The receiver of a stream sets it. Of all settings,
/// it affects the throughput most.
pub const MAX_FRAME: u32 = 1 << 20;
pub const STREAM_WINDOW: u32 = 2 << 20;
pub const CONNECTION_WINDOW: u32 = 4 << 20;

/// The load that one producer generates.
#[derive(Clone, Debug)]
pub struct Load {
    pub topic: String,
    /// The number of partitions. Batches are sent to them in turn.
    pub partitions: u32,
    pub batch: Bytes,
    pub batches: u64,
    /// The maximum number of unacknowledged batches.
    pub in_flight: usize,
}

/// The measurements of one producer or reader.
#[derive(Clone, Copy, Debug, Default)]
pub struct Outcome {
    /// The total size of the batches.
    pub bytes: u64,
    pub records: u64,
    pub took: Duration,
    /// The longest time between two acknowledgements, or between two messages when reading.
    pub longest_gap: Duration,
}

impl Outcome {
    /// Returns the throughput in gigabytes (10⁹ bytes) per second.
    pub fn gb_per_second(&self) -> f64 {
        self.bytes as f64 / 1e9 / self.took.as_secs_f64()
    }

    /// Returns the throughput in records per second.
    pub fn records_per_second(&self) -> f64 {
        self.records as f64 / self.took.as_secs_f64()
    }
}

/// Connects with the frame and window sizes that make streams fast.
///
/// # Errors
/// Returns an error if no server listens at the address.
pub async fn connect(address: &str) -> Result<Client> {
    channel(address).await.map(client)
}

pub(crate) fn client(channel: Channel) -> Client {
    LogClient::new(channel).max_decoding_message_size(64 << 20)
}

/// Opens a connection like [`connect`], for any service.
pub(crate) async fn channel(address: &str) -> Result<Channel> {
    Ok(endpoint(address)?.connect().await?)
}

pub(crate) fn endpoint(address: &str) -> Result<Endpoint> {
    Ok(Endpoint::from_shared(format!("http://{address}"))?
        .max_frame_size(MAX_FRAME)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .tcp_nodelay(true))
}

fn request(load: &Load, number: u64) -> ProduceRequest {
    ProduceRequest {
        correlation_id: number,
        topic: load.topic.clone(),
        partition: (number % u64::from(load.partitions)) as u32,
        acks: Acks::All.into(),
        payload: Some(Payload::Batch(load.batch.clone())),
        ..ProduceRequest::default()
    }
}

fn accepted(response: &ProduceResponse) -> Result<()> {
    match &response.error {
        None => Ok(()),
        Some(error) => anyhow::bail!("refused: {}", error.message),
    }
}

/// Sends a load through one stream and waits for all acknowledgements.
///
/// # Errors
/// Returns an error if a batch is rejected or the stream fails.
pub async fn produce(mut client: Client, load: Load) -> Result<Outcome> {
    let window = Arc::new(Semaphore::new(load.in_flight));
    let records = u64::from(BatchHeader::parse(&load.batch)?.record_count) * load.batches;
    let bytes = load.batch.len() as u64 * load.batches;
    let batches = load.batches;
    let sender_window = Arc::clone(&window);
    let requests = stream::unfold((0, load), move |(number, load)| {
        let window = Arc::clone(&sender_window);
        async move {
            if number == load.batches {
                return None;
            }
            window.acquire_owned().await.ok()?.forget();
            Some((request(&load, number), (number + 1, load)))
        }
    });
    let start = Instant::now();
    let mut responses = client.produce_stream(requests).await?.into_inner();
    let mut last = start;
    let mut longest_gap = Duration::ZERO;
    for _ in 0..batches {
        let response = responses
            .message()
            .await?
            .context("the stream ended early")?;
        accepted(&response)?;
        window.add_permits(1);
        let now = Instant::now();
        longest_gap = longest_gap.max(now - last);
        last = now;
    }
    Ok(Outcome {
        bytes,
        records,
        took: last - start,
        longest_gap,
    })
}

/// Sends a batch `rounds` times, waiting for each acknowledgement before the next one. Returns a
/// histogram of the times in microseconds.
///
/// # Errors
/// Returns the errors of [`produce`].
pub async fn round_trips(
    mut client: Client,
    topic: &str,
    batch: Bytes,
    rounds: u64,
) -> Result<Histogram<u64>> {
    let load = Load {
        topic: topic.to_owned(),
        partitions: 1,
        batch,
        batches: rounds,
        in_flight: 1,
    };
    let (send, receive) = mpsc::channel(1);
    // A broker may send its response headers only with the first response, so send a request first.
    send.send(request(&load, 0)).await?;
    let requests = ReceiverStream::new(receive);
    let mut responses = client.produce_stream(requests).await?.into_inner();
    accepted(&next(&mut responses).await?)?;
    let mut times = Histogram::new(3)?;
    for number in 1..rounds {
        let request = request(&load, number);
        let start = Instant::now();
        send.send(request).await?;
        accepted(&next(&mut responses).await?)?;
        times.record(start.elapsed().as_micros() as u64)?;
    }
    Ok(times)
}

/// Sends one batch to a partition and waits for the acknowledgement.
///
/// # Errors
/// Returns an error if the batch is rejected.
pub async fn produce_batch(
    client: &mut Client,
    (topic, partition): (&str, u32),
    batch: Bytes,
) -> Result<()> {
    let request = ProduceRequest {
        topic: topic.to_owned(),
        partition,
        acks: Acks::All.into(),
        payload: Some(Payload::Batch(batch)),
        ..ProduceRequest::default()
    };
    accepted(&client.produce(request).await?.into_inner())
}

/// The interval between batches and the total duration.
#[derive(Clone, Copy, Debug)]
pub struct SendRate {
    pub interval: Duration,
    pub duration: Duration,
}

/// Sends batches at a fixed rate, even if the broker does not keep up. Returns a histogram of the
/// times from sending a batch to its acknowledgement, in microseconds.
///
/// Returns the errors of [`produce`].
pub async fn produce_at_rate(
    mut client: Client,
    load: Load,
    send_rate: SendRate,
) -> Result<Histogram<u64>> {
    let (send, receive) = mpsc::channel(load.in_flight);
    let (note, noted) = std::sync::mpsc::channel();
    let sending = tokio::spawn(async move {
        let start = Instant::now();
        let mut ticks = tokio::time::interval(send_rate.interval);
        for number in 0.. {
            if ticks.tick().await - start >= send_rate.duration {
                break;
            }
            // The receiver is closed if the response loop has failed.
            let _ = note.send(Instant::now());
            if send.send(request(&load, number)).await.is_err() {
                break;
            }
        }
    });
    let requests = ReceiverStream::new(receive);
    let mut responses = client.produce_stream(requests).await?.into_inner();
    let mut times = Histogram::new(3)?;
    while let Some(response) = responses.message().await? {
        accepted(&response)?;
        let sent = noted.recv().context("a response without a request")?;
        times.record(sent.elapsed().as_micros() as u64)?;
    }
    sending.await?;
    Ok(times)
}

async fn next(responses: &mut Streaming<ProduceResponse>) -> Result<ProduceResponse> {
    responses.message().await?.context("the stream ended early")
}

/// Reads a partition from offset 0 up to `end` and checks that no offset is missing. The bare
/// server interprets `end` as the number of messages.
///
/// # Errors
/// Returns an error if the stream fails or an offset is missing.
pub async fn replay(
    mut client: Client,
    topic: &str,
    partition: u32,
    end: u64,
    check_offsets: bool,
) -> Result<Outcome> {
    let request = FetchStreamRequest {
        topic: topic.to_owned(),
        partition,
        offset: 0,
        max_bytes: 1 << 20,
        end_offset: Some(end),
        ..FetchStreamRequest::default()
    };
    let start = Instant::now();
    let mut outcome = Outcome::default();
    let mut messages = client.fetch_stream(request).await?.into_inner();
    let mut last = start;
    while let Some(message) = messages.next().await {
        let message = message?;
        if let Some(error) = message.error {
            anyhow::bail!("refused: {}", error.message);
        }
        let mut rest = &message.batches[..];
        while !rest.is_empty() {
            let header = BatchHeader::parse(rest)?;
            let gap = check_offsets && header.base_offset.get() != outcome.records;
            ensure!(!gap, "offset {} is missing", outcome.records);
            outcome.records += u64::from(header.record_count);
            rest = &rest[header.total_len()..];
        }
        outcome.bytes += message.batches.len() as u64;
        let now = Instant::now();
        outcome.longest_gap = outcome.longest_gap.max(now - last);
        last = now;
    }
    ensure!(
        !check_offsets || outcome.records == end,
        "the last offset is missing"
    );
    outcome.took = last - start;
    Ok(outcome)
}
