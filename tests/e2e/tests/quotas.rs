//! Tests quotas of gRPC and Kafka clients. A client over its quota is throttled without losing
//! records, other clients are not affected, and quotas survive a restart.

use std::{
    io::{Read, Write},
    net::TcpStream,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use quipu_client::{Client, ClientConfig, ProducerConfig, Record};
use quipu_model::{
    TimestampMs,
    batch::{BatchBuilder, Compression},
};
use quipu_proto::v1::{
    PlainRecord, PlainRecords, ProduceRequest, log_client::LogClient, produce_request::Payload,
};
use quipu_tests::{Broker, Cluster, Launch, scratch};
use serde_json::Value;
use tonic::Request;

/// The quota in bytes per second.
const RATE: &str = "100000";
/// The number of bytes that each client sends. One second's worth may be sent at once, so the rest
/// takes at least `MIN_DURATION`.
const BYTES: usize = 320_000;
const MIN_DURATION: Duration = Duration::from_millis(1900);

/// Sends records of 1 kB with the client library and waits for all acknowledgements. Returns the
/// duration.
async fn produce_over_grpc(broker: &Broker, client_id: &str, topic: &str) -> Result<Duration> {
    let client = Client::connect(ClientConfig {
        client_id: client_id.to_owned(),
        ..ClientConfig::new(broker.grpc())
    });
    let config = ProducerConfig {
        batch_bytes: 16 << 10,
        ..ProducerConfig::default()
    };
    let producer = client.await?.producer(config).await?;
    let began = Instant::now();
    let mut deliveries = Vec::new();
    for number in 0..BYTES / 1000 {
        let value = format!("{number:01000}");
        let record = Record::new(topic).value(value.as_bytes());
        deliveries.push(producer.enqueue(record).await?);
    }
    producer.flush().await?;
    for delivery in deliveries {
        delivery.await?;
    }
    Ok(began.elapsed())
}

/// Appends a string with its length as a prefix.
fn text(bytes: &mut Vec<u8>, text: &str) {
    bytes.extend((text.len() as i16).to_be_bytes());
    bytes.extend(text.as_bytes());
}

/// Returns a Produce request in version 8 with `acks=all` and one batch of 20 kB.
fn kafka_request(client_id: &str, topic: &str, number: i32) -> Result<Vec<u8>> {
    let mut batch = BatchBuilder::new(Compression::None);
    let value = format!("{number:020000}");
    batch.append(TimestampMs::new(1), None, Some(value.as_bytes()), &[]);
    let batch = batch.build()?.into_bytes();
    let mut request = Vec::new();
    request.extend(0i16.to_be_bytes());
    request.extend(8i16.to_be_bytes());
    request.extend(number.to_be_bytes());
    text(&mut request, client_id);
    // No transactional id, `acks=all`, and a timeout of 30 s.
    request.extend((-1i16).to_be_bytes());
    request.extend((-1i16).to_be_bytes());
    request.extend(30_000i32.to_be_bytes());
    request.extend(1i32.to_be_bytes());
    text(&mut request, topic);
    request.extend(1i32.to_be_bytes());
    request.extend(0i32.to_be_bytes());
    request.extend((batch.len() as i32).to_be_bytes());
    request.extend(batch);
    Ok([&(request.len() as i32).to_be_bytes()[..], &request].concat())
}

/// Sends all requests without waiting for responses, then checks that each was successful. Returns
/// the duration.
fn produce_over_kafka(address: &str, client_id: &str, topic: &str) -> Result<Duration> {
    let mut stream = TcpStream::connect(address)?;
    let count = (BYTES / 20_000) as i32;
    let began = Instant::now();
    for number in 0..count {
        stream.write_all(&kafka_request(client_id, topic, number)?)?;
    }
    for number in 0..count {
        let mut length = [0; 4];
        stream.read_exact(&mut length)?;
        let mut answer = vec![0; u32::from_be_bytes(length) as usize];
        stream.read_exact(&mut answer)?;
        ensure!(
            answer[..4] == number.to_be_bytes(),
            "the responses are out of order"
        );
        // The error code follows the name of the topic and the number of the partition.
        let at = 4 + 4 + 2 + topic.len() + 4 + 4;
        let error = answer
            .get(at..at + 2)
            .context("the response is too short")?;
        ensure!(error == [0, 0], "the request failed with {error:?}");
    }
    Ok(began.elapsed())
}

/// Sends the same amount in one request. Returns the throttle time of the response in milliseconds.
async fn produce_at_once(broker: &Broker, client_id: &'static str, topic: &str) -> Result<u32> {
    let mut log = LogClient::connect(format!("http://{}", broker.grpc())).await?;
    let record = PlainRecord {
        value: Some(vec![7; BYTES].into()),
        ..PlainRecord::default()
    };
    let mut request = Request::new(ProduceRequest {
        topic: topic.to_owned(),
        payload: Some(Payload::Records(PlainRecords {
            records: vec![record],
        })),
        ..ProduceRequest::default()
    });
    let name = client_id.parse()?;
    request.metadata_mut().insert("quipu-client-id", name);
    Ok(log.produce(request).await?.into_inner().throttle_time_ms)
}

fn quotas(broker: &Broker) -> Result<Value> {
    let listed = broker.client_ok(&["quota", "list", "--json"], b"")?;
    Ok(serde_json::from_str(&listed)?)
}

fn count(broker: &Broker, topic: &str) -> Result<usize> {
    let read = broker.client_ok(&["consume", topic, "--format", "json"], b"")?;
    Ok(read.lines().count())
}

#[tokio::test(flavor = "multi_thread")]
async fn client_over_quota_is_throttled_without_loss() -> Result<()> {
    let dir = scratch()?;
    let data = dir.path().join("data");
    let broker = Launch::dev(&data).start()?;
    for topic in ["grpc", "kafka", "free"] {
        broker.client_ok(&["topic", "create", topic, "--partitions", "1"], b"")?;
    }
    for client in ["slow-grpc", "slow-kafka"] {
        broker.client_ok(&["quota", "set", client, "--produce", RATE], b"")?;
    }
    broker.client_ok(&["quota", "set", "--default", "--fetch", "1GiB"], b"")?;

    let address = broker.kafka().to_owned();
    let over_kafka = move || produce_over_kafka(&address, "slow-kafka", "kafka");
    let over_kafka = tokio::task::spawn_blocking(over_kafka);
    let over_grpc = produce_over_grpc(&broker, "slow-grpc", "grpc");
    let at_once = async {
        let mut throttle_ms = 0;
        for _ in 0..5 {
            throttle_ms += produce_at_once(&broker, "quick", "free").await?;
        }
        anyhow::Ok(throttle_ms)
    };
    let (over_kafka, over_grpc, throttle_ms) = tokio::join!(over_kafka, over_grpc, at_once);
    for took in [over_kafka??, over_grpc?] {
        assert!(took >= MIN_DURATION, "{took:?}");
    }
    assert_eq!(throttle_ms?, 0, "other clients are not throttled");
    assert!(broker.metric("quipu_throttled_seconds_total")? > 1.0);
    assert_eq!(count(&broker, "grpc")?, BYTES / 1000);
    assert_eq!(count(&broker, "kafka")?, BYTES / 20_000);

    let before = quotas(&broker)?;
    assert_eq!(before[0]["client_id"], Value::Null);
    assert_eq!(before[0]["fetch_bytes_per_second"], 1 << 30);
    assert_eq!(before[1]["client_id"], "slow-grpc");
    assert_eq!(before[1]["produce_bytes_per_second"], 100_000);
    assert!(broker.terminate()?.success());

    let broker = Launch::dev(&data).start()?;
    assert_eq!(quotas(&broker)?, before);
    assert!(produce_at_once(&broker, "slow-kafka", "free").await? > 0);
    broker.client_ok(&["quota", "remove", "slow-kafka"], b"")?;
    assert_eq!(produce_at_once(&broker, "slow-kafka", "free").await?, 0);
    Ok(())
}

#[test]
fn quotas_apply_to_all_nodes() -> Result<()> {
    let dir = scratch()?;
    let mut cluster = Cluster::start(dir.path().to_owned())?;
    for node in 1..=3 {
        let (client, rate) = (format!("client-{node}"), (node * 1000).to_string());
        let set = ["quota", "set", &client, "--produce", &rate];
        cluster.node(node)?.client_ok(&set, b"")?;
    }
    for node in 1..=3 {
        // The node that received the change knows it immediately, the others a moment later.
        let all = loop {
            let known = quotas(cluster.node(node)?)?;
            if known.as_array().is_some_and(|known| known.len() == 3) {
                break known;
            }
            thread::sleep(Duration::from_millis(20));
        };
        for (at, rate) in [(0, 1000), (1, 2000), (2, 3000)] {
            assert_eq!(all[at]["produce_bytes_per_second"], rate, "{all}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn user_quota_overrides_client_ids_and_survives_a_restart() -> Result<()> {
    let dir = scratch()?;
    let run = |broker: &Broker, line: &str| broker.client_ok(&Vec::from_iter(line.split(' ')), b"");
    let broker = Launch::dev(dir.path()).start()?;
    run(&broker, "topic create t")?;
    run(&broker, "quota set quick --produce 1GiB")?;
    run(&broker, "quota set --for-user ANONYMOUS --produce 100000")?;
    assert!(broker.terminate()?.success());

    let broker = Launch::dev(dir.path()).start()?;
    assert_eq!(quotas(&broker)?[1]["user"]["name"], "ANONYMOUS");
    assert!(produce_at_once(&broker, "quick", "t").await? > 0);
    run(&broker, "quota remove --for-user ANONYMOUS")?;
    assert_eq!(produce_at_once(&broker, "quick", "t").await?, 0);
    Ok(())
}

#[test]
fn basic_get_of_amqp_keeps_to_the_fetch_quota() -> Result<()> {
    let dir = scratch()?;
    let fronts = crate::roles::fronts::Fronts::start(dir.path())?;
    fronts.cli("quota set --default --fetch 1kB")?;
    let (mut channel, body) = (fronts.amqp()?, "x".repeat(4000));
    channel.declare("q", &[])?;
    channel.publish("q", &body)?;
    channel.publish("q", &body)?;
    let began = Instant::now();
    for _ in 0..2 {
        while channel.get("q", true)?.is_none() {}
    }
    // The first message is four seconds of the rate, of which one is the burst.
    assert!(began.elapsed() >= Duration::from_millis(2500));
    Ok(())
}
