//! The few Kafka requests that the scenarios need. They cost the client almost nothing.

use std::sync::OnceLock;

use anyhow::{Context, Result, bail, ensure};
use aws_lc_rs::{digest, hmac, pbkdf2};
use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::{Buf, BufMut};
use quipu_model::batch::BatchHeader;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    time::Instant,
};

use super::node::{PASSWORD, TOPIC, USER};
use crate::load::{Load, Outcome};

/// The key and the version of a request.
type Api = [i16; 2];
const PRODUCE: Api = [0, 3];
const FETCH: Api = [1, 4];
const METADATA: Api = [3, 1];
const SASL_HANDSHAKE: Api = [17, 1];
const SASL_AUTHENTICATE: Api = [36, 1];

/// The SCRAM `ClientKey` for one broker. It is derived once, because that takes milliseconds.
pub(super) type ClientKey = OnceLock<hmac::Tag>;

pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

pub(super) struct Connection {
    stream: Box<dyn Stream>,
    response: Vec<u8>,
}

impl Connection {
    pub(super) fn new(stream: impl Stream + 'static) -> Self {
        Self {
            stream: Box::new(stream),
            response: Vec::new(),
        }
    }

    async fn send(&mut self, frame: &[u8]) -> Result<()> {
        self.stream.write_all(frame).await?;
        Ok(self.stream.flush().await?)
    }

    /// Returns the body of the next response.
    async fn receive(&mut self) -> Result<&[u8]> {
        let length = self.stream.read_u32().await?;
        self.response.resize(length as usize, 0);
        self.stream.read_exact(&mut self.response).await?;
        self.response.get(4..).context("the response has no header")
    }

    async fn call(&mut self, api: Api, body: &[u8]) -> Result<&[u8]> {
        self.send(&frame(api, body)).await?;
        self.receive().await
    }

    /// Requests the list of brokers, which only authenticated clients receive.
    pub(super) async fn metadata(&mut self) -> Result<()> {
        self.call(METADATA, &[0; 4]).await.map(drop)
    }

    async fn sasl(&mut self, message: &str) -> Result<String> {
        let mut response = after_error_code(
            self.call(SASL_AUTHENTICATE, &sized(message.as_bytes()))
                .await?,
            0,
        )?;
        let error_bytes = response.get_i16().max(0);
        response.advance(error_bytes as usize);
        let length = response.get_u32() as usize;
        Ok(str::from_utf8(&response[..length])?.to_owned())
    }

    pub(super) async fn scram(&mut self, key: &ClientKey) -> Result<()> {
        let sign = |key: &[u8], text: &str| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes())
        };
        after_error_code(
            self.call(SASL_HANDSHAKE, &string("SCRAM-SHA-256")).await?,
            0,
        )?;
        let first = format!("n={USER},r=client");
        let challenge = self.sasl(&format!("n,,{first}")).await?;
        let [nonce, salt, iterations] = challenge.split(',').collect::<Vec<_>>()[..] else {
            bail!("the challenge is malformed: {challenge}");
        };
        let (salt, iterations) = (
            BASE64_STANDARD.decode(&salt[2..])?,
            iterations[2..].parse()?,
        );
        let key = key.get_or_init(|| {
            let mut salted = [0; 32];
            pbkdf2::derive(
                pbkdf2::PBKDF2_HMAC_SHA256,
                iterations,
                &salt,
                PASSWORD.as_bytes(),
                &mut salted,
            );
            sign(&salted, "Client Key")
        });
        let last = format!("c=biws,{nonce}");
        let signature = sign(
            digest::digest(&digest::SHA256, key.as_ref()).as_ref(),
            &format!("{first},{challenge},{last}"),
        );
        let proof: Vec<_> = key
            .as_ref()
            .iter()
            .zip(signature.as_ref())
            .map(|(a, b)| a ^ b)
            .collect();
        self.sasl(&format!("{last},p={}", BASE64_STANDARD.encode(proof)))
            .await
            .map(drop)
    }

    pub(super) async fn produce(mut self, load: Load) -> Result<Outcome> {
        // No transactional id, `acks=all`, and the timeout.
        let head = [-1_i32, 30_000].map(i32::to_be_bytes).concat();
        let request = frame(PRODUCE, &[head, partition(), sized(&load.batch)].concat());
        let (start, mut sent) = (Instant::now(), 0);
        for acknowledged in 0..load.batches {
            while sent < load.batches.min(acknowledged + load.in_flight as u64) {
                self.send(&request).await?;
                sent += 1;
            }
            after_error_code(self.receive().await?, partition().len())?;
        }
        Ok(Outcome {
            bytes: load.batch.len() as u64 * sent,
            records: u64::from(BatchHeader::parse(&load.batch)?.record_count) * sent,
            took: start.elapsed(),
            ..Outcome::default()
        })
    }

    /// Reads from offset 0 up to `end`, with one request for 1 MiB in flight.
    pub(super) async fn replay(mut self, end: u64) -> Result<Outcome> {
        let (start, mut outcome) = (Instant::now(), Outcome::default());
        while outcome.records < end {
            // The replica id, the wait, the minimum and maximum size, and the isolation level.
            let mut body = [-1, 500, 1, 1 << 20].map(i32::to_be_bytes).concat();
            body.put_u8(0);
            body.extend(partition());
            body.put_u64(outcome.records);
            body.put_u32(1 << 20);
            let response = after_error_code(self.call(FETCH, &body).await?, 4 + partition().len())?;
            // Two offsets, no aborted transactions and a length precede the only batch.
            let header = BatchHeader::parse(&response[24..])?;
            ensure!(
                header.base_offset.get() == outcome.records,
                "offset {} is missing",
                outcome.records
            );
            outcome.records += u64::from(header.record_count);
            outcome.bytes += header.total_len() as u64;
        }
        outcome.took = start.elapsed();
        Ok(outcome)
    }
}

fn frame(api: Api, body: &[u8]) -> Vec<u8> {
    sized(
        &[
            api.map(i16::to_be_bytes).as_flattened(),
            &[0; 4],
            &string(USER),
            body,
        ]
        .concat(),
    )
}

fn sized(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_be_bytes(), bytes].concat()
}

fn string(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat()
}

/// Returns the start of a list of topics that contains only partition 0 of [`TOPIC`].
fn partition() -> Vec<u8> {
    let one = 1_u32.to_be_bytes();
    [&one[..], &string(TOPIC), &one, &[0; 4]].concat()
}

fn after_error_code(response: &[u8], position: usize) -> Result<&[u8]> {
    let mut rest = response.get(position..).unwrap_or_default();
    let code = rest.try_get_i16()?;
    ensure!(code == 0, "the broker responded with error code {code}");
    Ok(rest)
}
