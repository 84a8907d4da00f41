//! Sends well-formed Kafka requests of a transactional producer in a random order, with both
//! transaction versions and with wrong epochs. Random bytes almost never name a real producer.

use std::{
    io::{Read, Write},
    net::TcpStream,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use bytes::{Buf, Bytes};
use quipu_model::{
    ProducerEpoch, ProducerId, Sequence, TimestampMs,
    batch::{BatchBuilder, Compression},
};
use quipu_tests::{Broker, Launch, scratch};
use tempfile::TempDir;

use crate::{Target, mutate::Random};

const PRODUCE: u8 = 0;
const LIST_OFFSETS: u8 = 2;
const OFFSET_FETCH: u8 = 9;
const INIT_PRODUCER_ID: u8 = 22;
const ADD_PARTITIONS_TO_TXN: u8 = 24;
const ADD_OFFSETS_TO_TXN: u8 = 25;
const END_TXN: u8 = 26;
const WRITE_TXN_MARKERS: u8 = 27;
const TXN_OFFSET_COMMIT: u8 = 28;
const UNSTABLE_OFFSET_COMMIT: i16 = 88;

/// The transactional id and the group. All requests use the flexible encoding.
const NAME: &[u8] = b"\x02t";
/// The start of an array with topic "t", and of its array with partition 0.
const PARTITION: &[u8] = b"\x02\x02t\x02\0\0\0\0";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_BACKOFF: Duration = Duration::from_millis(10);

pub(crate) struct Transactions {
    stream: TcpStream,
    /// The newest producer id and epoch.
    producer: (i64, i16),
    /// The number of batches that the broker has accepted.
    accepted: usize,
    broker: Broker,
    _directory: TempDir,
}

impl Transactions {
    pub(crate) fn new() -> Result<Self> {
        let directory = scratch()?;
        let broker = Launch::dev(&directory.path().join("data")).start()?;
        broker.client_ok(&["topic", "create", "t", "--partitions", "1"], b"")?;
        let stream = TcpStream::connect(broker.kafka())?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        Ok(Self {
            stream,
            producer: (-1, -1),
            accepted: 0,
            broker,
            _directory: directory,
        })
    }

    /// Sends a request. Returns the body of the response.
    fn call(&mut self, key: u8, version: u8, fields: &[&[u8]]) -> Result<Bytes> {
        let header = [0, key, 0, version, 0, 0, 0, 7, 0, 0, 0];
        let frame = [&header[..], &fields.concat(), &[0]].concat();
        let mut length = u32::try_from(frame.len())?.to_be_bytes();
        self.stream.write_all(&[&length[..], &frame].concat())?;
        self.stream.read_exact(&mut length)?;
        let mut response = vec![0; u32::from_be_bytes(length) as usize];
        self.stream.read_exact(&mut response)?;
        Ok(Bytes::from(response).slice(5..))
    }

    /// Takes the identity from a response to InitProducerId or EndTxn 5. Returns its error code.
    fn update_producer(&mut self, mut response: Bytes) -> i16 {
        let (_throttle_time, error) = (response.get_i32(), response.get_i16());
        if error == 0 {
            self.producer = (response.get_i64(), response.get_i16());
        }
        error
    }

    fn start_producer(&mut self, timeout_ms: i32) -> Result<()> {
        let started = Instant::now();
        loop {
            let response = self.call(INIT_PRODUCER_ID, 2, &[NAME, &timeout_ms.to_be_bytes()])?;
            match self.update_producer(response) {
                0 => return Ok(()),
                error => ensure!(
                    started.elapsed() < RESPONSE_TIMEOUT,
                    "InitProducerId fails with {error}"
                ),
            }
            thread::sleep(RETRY_BACKOFF);
        }
    }

    fn send_random_request(&mut self, random: &mut Random) -> Result<()> {
        let (mut id, mut epoch) = self.producer;
        match random.below(12) {
            0 => id = random.pick(&[-1, id + 1, i64::MIN, i64::MAX]),
            1 | 2 => epoch = random.pick(&[-1, epoch - 1, epoch + 1, i16::MIN, i16::MAX]),
            _ => {}
        }
        let producer = &[&id.to_be_bytes()[..], &epoch.to_be_bytes()].concat();
        let committed = &[random.pick(&[0, 1])];
        let (key, version, fields): (_, _, &[&[u8]]) = match random.below(12) {
            0 => (INIT_PRODUCER_ID, 5, &[NAME, &[0, 0, 0xff, 0], producer]),
            1 => (ADD_PARTITIONS_TO_TXN, 3, &[NAME, producer, PARTITION, &[0]]),
            2 => (ADD_OFFSETS_TO_TXN, 4, &[NAME, producer, NAME]),
            3 => (
                WRITE_TXN_MARKERS,
                1,
                &[&[2], producer, committed, PARTITION, &[0; 6]],
            ),
            4 | 5 => (END_TXN, random.pick(&[4, 5]), &[NAME, producer, committed]),
            // Offset 0, without a generation or a member.
            6 => (
                TXN_OFFSET_COMMIT,
                random.pick(&[4, 5]),
                &[
                    NAME,
                    NAME,
                    producer,
                    &[0xff; 4],
                    &[1, 0],
                    PARTITION,
                    &[0; 15],
                ],
            ),
            _ => return self.produce(id, epoch, random),
        };
        let response = self.call(key, version, fields)?;
        if matches!((key, version), (INIT_PRODUCER_ID | END_TXN, 5)) {
            self.update_producer(response);
        }
        Ok(())
    }

    fn produce(&mut self, id: i64, epoch: i16, random: &mut Random) -> Result<()> {
        let mut batch = BatchBuilder::new(Compression::None);
        batch.append(TimestampMs::new(1), None, None, &[]);
        let sequence = Sequence::new(random.pick(&[0, 0, 0, 1, 1, 2, -1, i32::MAX]));
        batch.set_producer(ProducerId::new(id), ProducerEpoch::new(epoch), sequence);
        batch.set_transactional();
        let batch = batch.build()?.into_bytes();
        let (acks_and_timeout, length) = ([0xff, 0xff, 0, 0, 0xff, 0], [batch.len() as u8 + 1]);
        let fields = [NAME, &acks_and_timeout, PARTITION, &length, &batch, &[0, 0]];
        let response = self.call(PRODUCE, random.pick(&[11, 12]), &fields)?;
        self.accepted += usize::from(response.slice(PARTITION.len()..).get_i16() == 0);
        Ok(())
    }

    fn latest_offset(&mut self, isolation_level: u8) -> Result<i64> {
        let fields = [
            &[0xff; 4][..],
            &[isolation_level],
            PARTITION,
            &[0xff; 12],
            &[0, 0],
        ];
        let response = self.call(LIST_OFFSETS, 6, &fields)?;
        // The leader epoch and three empty sets of tags follow the offset.
        Ok(response.slice(response.len() - 15..).get_i64())
    }

    fn has_pending_offsets(&mut self) -> Result<bool> {
        let response = self.call(OFFSET_FETCH, 7, &[NAME, PARTITION, &[0, 1]])?;
        // The error of the group and three empty sets of tags follow the error of the partition.
        Ok(response.slice(response.len() - 7..).get_i16() == UNSTABLE_OFFSET_COMMIT)
    }
}

impl Target for Transactions {
    /// Checks that a new producer ends everything that the requests have left open.
    fn feed(&mut self, random: &mut Random) -> Result<()> {
        self.start_producer(random.pick(&[1, 5, 60_000, 60_000]))?;
        for _ in 0..random.below(24) {
            self.send_random_request(random)?;
        }
        self.start_producer(60_000)?;
        let (end, stable) = (self.latest_offset(0)?, self.latest_offset(1)?);
        ensure!(stable >= end, "a transaction hangs at offset {stable}");
        ensure!(!self.has_pending_offsets()?, "offsets remain pending");
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<()> {
        println!("{} batches were accepted", self.accepted);
        let log = self.broker.log()?;
        ensure!(!log.contains("panicked"), "{log}");
        Ok(())
    }
}
