//! Runs the same reads through each protocol.

mod complete;
mod figures;
mod losses;
mod model;
mod protocols;
mod stalls;
mod starts;

use std::{fs, os::unix::fs::FileExt, path::Path, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use quipu_client::{
    Client, ClientConfig, ProducerConfig, Record, TransactionalProducer,
    TransactionalProducerConfig,
};
use quipu_proto::v1::{FetchStreamRequest, log_client::LogClient};
use quipu_tests::scratch;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Endpoint;

use self::protocols::{Protocol, Protocol::*, Request, decode};
use crate::roles::fronts::{Fronts, eventually};

const PATIENCE: Duration = Duration::from_secs(120);
const ALL: [Protocol; 9] = [
    Kafka,
    Fetch,
    FetchRecords,
    FetchStream,
    Records,
    Http,
    Redis,
    Amqp,
    Sqs,
];
/// The protocols whose requests have an offset and a limit of bytes.
const BY_OFFSET: [Protocol; 5] = [Kafka, Fetch, FetchRecords, FetchStream, Records];

/// Creates a topic with small segments that a protocol can read.
fn create(fronts: &Fronts, protocol: Protocol, topic: &str) -> Result<()> {
    match protocol {
        Redis => drop(fronts.redis(&format!("XGROUP CREATE {topic} g 0 MKSTREAM"))?),
        Amqp => fronts.amqp()?.declare(topic, &[])?,
        Sqs => drop(fronts.sqs("CreateQueue", topic, json!({}))?),
        _ => drop(fronts.cli(&format!("topic create {topic} --partitions 1"))?),
    }
    fronts.kafka_alter(false, topic, "segment.bytes", Some("4096"))
}

/// Writes one batch of about 1,080 bytes for each key, and returns the values.
async fn fill(fronts: &Fronts, topic: &str, keys: &str) -> Result<Vec<String>> {
    let client = Client::connect(ClientConfig::new(fronts.broker.grpc())).await?;
    let (producer, mut values) = (
        client.producer(ProducerConfig::default()).await?,
        Vec::new(),
    );
    for (number, key) in keys.char_indices() {
        let value = format!("amount={key}{number:0992}");
        producer
            .send(Record::new(topic).key(key.to_string()).value(value.clone()))
            .await?;
        values.push(value);
    }
    Ok(values)
}

/// Reads until the value `last` has arrived.
async fn read_to(
    fronts: &Fronts,
    protocol: Protocol,
    mut request: Request<'_>,
    last: &String,
) -> Result<Vec<String>> {
    let (mut all, deadline) = (Vec::new(), Instant::now() + PATIENCE);
    while !all.contains(last) {
        ensure!(
            Instant::now() < deadline,
            "{protocol:?} ends after {} records",
            all.len()
        );
        let read = protocol.read(fronts, request).await;
        let (values, next) = read.with_context(|| format!("{protocol:?}"))?;
        all.extend(values);
        request.offset = next;
    }
    Ok(all)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_protocol_passes_segment_ends_and_reads_a_recreated_topic() -> Result<()> {
    let dir = scratch()?;
    let fronts = Fronts::start(dir.path())?;
    for protocol in ALL {
        let (topic, mut old_id) = (&format!("{protocol:?}"), String::new());
        for keys in ["abcdefg", "xy"] {
            create(&fronts, protocol, topic)?;
            let values = fill(&fronts, topic, keys).await?;
            let id = fronts.topic(topic)?["id"].as_str().unwrap().to_owned();
            let with_id = |topic_id| Request {
                topic_id,
                ..Request::of(topic)
            };
            let read = read_to(&fronts, protocol, with_id(&id), values.last().unwrap()).await?;
            assert!(read == values, "{protocol:?}");
            if old_id.is_empty() {
                fronts.cli(&format!("topic delete {topic} --yes"))?;
            } else if [Fetch, FetchRecords, Records, Http].contains(&protocol) {
                let error = protocol.read(&fronts, with_id(&old_id)).await.unwrap_err();
                assert!(error.to_string().contains("was deleted"), "{error}");
            }
            old_id = id;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_keep_their_limits_wait_only_at_the_end_and_count_once() -> Result<()> {
    let dir = scratch()?;
    let fronts = Fronts::start(dir.path())?;
    create(&fronts, Kafka, "t")?;
    let values = fill(&fronts, "t", "abcdefg").await?;
    let counted = || fronts.broker.metric("quipu_fetched_bytes_total");
    for protocol in BY_OFFSET {
        for (case, offset, max_bytes, max_wait_ms, count) in [
            ("a batch above the limit", 0, 1, 300_000, 1),
            ("the limit", 0, 2500, 300_000, 2),
            ("the end of a segment", 1, 1 << 20, 300_000, 2),
            ("the limit at the end of the log", 6, 1, 300_000, 1),
            ("the end of the log", 6, 1 << 20, 50, 1),
        ] {
            let request = Request {
                offset,
                max_bytes,
                max_wait_ms,
                min_bytes: 1 << 20,
                ..Request::of("t")
            };
            let before = counted()?;
            let (read, _) = timeout(PATIENCE, protocol.read(&fronts, request)).await??;
            assert!(
                read == values[offset as usize..][..count],
                "{protocol:?}, {case}: {}",
                read.len()
            );
            // A stream sends more than its first message, also while the next protocol reads.
            if [Kafka, Fetch, FetchRecords].contains(&protocol) {
                assert_eq!(
                    (counted()? - before) as usize / 1000,
                    count,
                    "{protocol:?}, {case}"
                );
            }
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn long_poll_collects_appends_up_to_its_minimum_or_its_limit() -> Result<()> {
    let dir = scratch()?;
    let fronts = Fronts::start(dir.path())?;
    for (topic, max_bytes, count) in [("minimum", 1 << 20, 3), ("limit", 2500, 2)] {
        create(&fronts, Fetch, topic)?;
        let mut values = fill(&fronts, topic, "a").await?;
        let request = Request {
            min_bytes: 3000,
            max_bytes,
            max_wait_ms: 300_000,
            ..Request::of(topic)
        };
        let reading = timeout(PATIENCE, Fetch.read(&fronts, request));
        let (read, appended) = tokio::join!(reading, fill(&fronts, topic, "bc"));
        values.extend(appended?);
        assert!(read??.0 == values[..count], "{topic}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_protocol_gets_the_empty_batches_of_compaction() -> Result<()> {
    let dir = scratch()?;
    let fronts = Fronts::start(dir.path())?;
    create(&fronts, Kafka, "t")?;
    let mut kept = vec![fill(&fronts, "t", "abbbbb").await?.swap_remove(0)];
    kept.extend(fill(&fronts, "t", "bbbcdefg").await?.split_off(2));
    fronts.kafka_alter(false, "t", "min.cleanable.dirty.ratio", Some("0"))?;
    fronts.kafka_alter(false, "t", "cleanup.policy", Some("compact"))?;
    let (last, deadline) = (kept.last().unwrap(), Instant::now() + PATIENCE);
    while read_to(&fronts, Records, Request::of("t"), last).await? != kept {
        ensure!(Instant::now() < deadline, "the topic was not compacted");
        sleep(Duration::from_millis(250)).await;
    }
    // A compacted topic refuses a queue. The empty batches stay.
    fronts.kafka_alter(false, "t", "cleanup.policy", Some("delete"))?;
    fronts.amqp()?.declare("t", &[])?;
    let limited = BY_OFFSET
        .into_iter()
        .flat_map(|it| [(it, 1), (it, 1 << 20)]);
    for (protocol, max_bytes) in limited.chain([(Http, 0), (Amqp, 0)]) {
        let request = Request {
            max_bytes,
            ..Request::of("t")
        };
        assert!(
            read_to(&fronts, protocol, request, last).await? == kept,
            "{protocol:?}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_from_the_disk_keeps_its_limit_and_its_end() -> Result<()> {
    let dir = scratch()?;
    let fronts = Fronts::start(dir.path())?;
    create(&fronts, FetchStream, "t")?;
    let values = fill(&fronts, "t", "abcdefghi").await?;
    fronts.broker.terminate()?;
    let fronts = Fronts::start(dir.path())?;
    eventually("the election", || {
        fronts.topic("t").unwrap()["partition_states"][0]["high_watermark"] == 9
    });
    let endpoint = Endpoint::from_shared(format!("http://{}", fronts.broker.grpc()))?;
    let mut client = LogClient::new(endpoint.connect_lazy());
    for (max_bytes, most) in [(500, 1), (2500, 2)] {
        let request = FetchStreamRequest {
            topic: "t".to_owned(),
            end_offset: Some(7),
            max_bytes,
            ..FetchStreamRequest::default()
        };
        let (mut stream, mut all) = (client.fetch_stream(request).await?.into_inner(), Vec::new());
        while let Some(message) = timeout(PATIENCE, stream.message()).await?? {
            let (read, next) = decode(message.batches, 0);
            assert!(read.len() <= most && message.next_offset == Some(next));
            all.extend(read);
        }
        assert!(all == values[..7], "{max_bytes}");
    }
    Ok(())
}

/// Changes the value with the key `a` in place.
fn flip_bit(partition: &Path) -> Result<()> {
    for entry in fs::read_dir(partition)? {
        let path = entry?.path();
        if let Some(at) = fs::read(&path)?
            .windows(9)
            .position(|it| it == b"amount=a0")
        {
            let file = fs::OpenOptions::new().write(true).open(path)?;
            return Ok(file.write_all_at(b"8", at as u64 + 8)?);
        }
    }
    bail!("{} has no record", partition.display())
}

/// Starts a producer, which aborts the open transaction of its id.
async fn take_over(fronts: &Fronts, id: &str) -> Result<TransactionalProducer> {
    let client = Client::connect(ClientConfig::new(fronts.broker.grpc())).await?;
    let config = TransactionalProducerConfig {
        transaction_timeout: Duration::from_mins(15),
        ..TransactionalProducerConfig::default()
    };
    Ok(client.transactional_producer(id, config).await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn no_protocol_gets_a_bit_that_flips_in_the_active_segment() -> Result<()> {
    let dir = scratch()?;
    let fronts = Fronts::start(dir.path())?;
    let is_queue = |protocol| [Amqp, Sqs].contains(&protocol);
    for protocol in ALL {
        let topic = &format!("{protocol:?}");
        create(&fronts, protocol, topic)?;
        if is_queue(protocol) {
            // A queue caches its records when it starts, unless a transaction holds it back.
            let mut producer = take_over(&fronts, topic).await?;
            let transaction = producer.begin().await?;
            transaction.send(Record::new(topic).value("open")).await?;
            std::mem::forget(transaction);
        }
        fill(&fronts, topic, if is_queue(protocol) { "a" } else { "ab" }).await?;
    }
    // After a restart, the logs have no record in memory.
    fronts.broker.terminate()?;
    let fronts = Fronts::start(dir.path())?;
    for protocol in ALL {
        let topic = &format!("{protocol:?}");
        let state = || fronts.topic(topic).unwrap()["partition_states"][0].take();
        eventually("the election", || state()["high_watermark"] == 2);
        let id = fronts.topic(topic)?["id"].as_str().unwrap().to_owned();
        flip_bit(&dir.path().join(format!("data/topics/{id}/0")))?;
        if is_queue(protocol) {
            take_over(&fronts, topic).await?;
        }
        let deadline = Instant::now() + PATIENCE;
        loop {
            let read = protocol.read(&fronts, Request::of(topic)).await;
            let (values, _) = read.unwrap_or_default();
            assert!(values.is_empty(), "{protocol:?}: {values:?}");
            if state()["damage"].to_string().contains("checksum") {
                break;
            }
            ensure!(Instant::now() < deadline, "{protocol:?}: {}", state());
        }
        let read = protocol.read(&fronts, Request::of(topic)).await;
        assert!(read.is_err(), "{protocol:?} hides the damage: {read:?}");
    }
    Ok(())
}
