//! Tests of connection limits, quotas and memory limits.

use tokio::{net::TcpSocket, time::Instant};

use super::*;
use crate::wire::messages::{
    alter_client_quotas_request::{AlterClientQuotasRequest, EntityData, EntryData, OpData},
    alter_client_quotas_response::AlterClientQuotasResponse,
    describe_client_quotas_request::DescribeClientQuotasRequest,
    describe_client_quotas_response::DescribeClientQuotasResponse,
    incremental_alter_configs_request::{
        AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
    },
    incremental_alter_configs_response::IncrementalAlterConfigsResponse,
};

/// Another address of this host. Linux accepts connections from all of 127.0.0.0/8.
const OTHER_HOST: &str = "127.0.0.2:0";
/// Less than the time after which the broker closes a connection with an incomplete request.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

async fn connect_from(host: &str, address: SocketAddr) -> Client {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(host.parse().unwrap()).unwrap();
    Client {
        stream: socket.connect(address).await.unwrap(),
    }
}

impl Client {
    /// Sets a rate of a client id or of the default quota. Returns the error code.
    async fn set_rate(&mut self, client_id: Option<&str>, key: &str, rate: f64) -> i16 {
        let request = AlterClientQuotasRequest {
            entries: vec![EntryData {
                entity: vec![EntityData {
                    entity_type: "client-id".into(),
                    entity_name: client_id.map(Into::into),
                }],
                ops: vec![OpData {
                    key: key.into(),
                    value: rate,
                    remove: rate == 0.0,
                }],
            }],
            validate_only: false,
        };
        self.send((AlterClientQuotasRequest::KEY, 0), 1, |w| {
            request.encode(w, 0)
        })
        .await;
        let (_, body) = self.receive().await;
        let answer = AlterClientQuotasResponse::decode(&mut Reader::new(body), 0);
        answer.unwrap().entries[0].error_code
    }

    /// Returns all quotas: the client id, and the rates by name.
    async fn quotas(&mut self) -> Vec<(Option<String>, Vec<(String, f64)>)> {
        let request = DescribeClientQuotasRequest::default();
        self.send_flexible((DescribeClientQuotasRequest::KEY, 1), 1, |w| {
            request.encode(w, 1);
        })
        .await;
        let (_, body) = self.receive().await;
        // Skips the tagged fields of the header.
        let mut reader = Reader::new(body.slice(1..));
        let answer = DescribeClientQuotasResponse::decode(&mut reader, 1).unwrap();
        let entries = answer.entries.unwrap().into_iter();
        let entries = entries.map(|entry| {
            let name = entry.entity[0].entity_name.as_ref();
            let values = entry.values.iter();
            let values = values.map(|value| (value.key.to_string(), value.value));
            (name.map(|name| name.to_string()), values.collect())
        });
        entries.collect()
    }

    /// Produces records. Returns the throttle time and the error code.
    async fn produced(&mut self, records: Bytes) -> (i32, i16) {
        self.produce(1, -1, "orders", records).await;
        let (_, body) = self.receive().await;
        let answer = ProduceResponse::decode(&mut Reader::new(body), PRODUCE_VERSION).unwrap();
        let error = answer.responses[0].partition_responses[0].error_code;
        (answer.throttle_time_ms, error)
    }

    /// Begins as libraries do, and returns the error code.
    async fn greeted(&mut self) -> i16 {
        let request = ApiVersionsRequest::default();
        self.send((ApiVersionsRequest::KEY, 0), 1, |w| request.encode(w, 0))
            .await;
        let (_, body) = self.receive().await;
        ApiVersionsResponse::decode(&mut Reader::new(body), 0)
            .unwrap()
            .error_code
    }

    async fn fetched(&mut self, offset: i64) -> FetchResponse {
        let request = fetch_at(offset, 10_000);
        let key_and_version = (FetchRequest::KEY, FETCH_VERSION);
        self.send(key_and_version, 1, |w| request.encode(w, FETCH_VERSION))
            .await;
        let (_, body) = self.receive().await;
        FetchResponse::decode(&mut Reader::new(body), FETCH_VERSION).unwrap()
    }
}

#[test]
fn connections_over_limit_get_an_error_until_one_ends() {
    let config = KafkaConfig {
        max_connections: 1,
        ..KafkaConfig::default()
    };
    with_node(config, |address| async move {
        let mut first = connect(address).await;
        first.create("orders").await;
        assert!(connect(address).await.is_closed().await);
        let refusal = connect(address).await.greeted().await;
        assert_eq!(refusal, ErrorCode::ThrottlingQuotaExceeded.code());
        drop(first);
        await_slot(address).await;
    });
}

/// A slot is released when the node notices that its connection has ended.
async fn await_slot(address: SocketAddr) {
    let deadline = Instant::now() + TEST_TIMEOUT;
    while connect(address).await.greeted().await != 0 {
        assert!(Instant::now() < deadline, "the slot is still in use");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[test]
fn throttled_connection_loses_its_slot_when_its_client_leaves() {
    let config = KafkaConfig {
        max_connections: 1,
        ..KafkaConfig::default()
    };
    with_node(config, |address| async move {
        let mut client = connect(address).await;
        client.create("orders").await;
        assert_eq!(client.set_rate(None, "producer_byte_rate", 100.0).await, 0);
        assert_eq!(
            client.produced(batch(&"x".repeat(20_000))).await,
            (30_000, 0)
        );
        drop(client);
        await_slot(address).await;
    });
}

#[test]
fn new_connections_wait_for_the_debt_of_earlier_ones() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut admin = connect(address).await;
        admin.create("orders").await;
        for key in ["producer_byte_rate", "consumer_byte_rate"] {
            assert_eq!(admin.set_rate(Some("test"), key, 10_000.0).await, 0);
        }
        // The burst pays for two of them, and the last one is served on credit.
        let (count, least) = (5, Duration::from_secs(1));
        let began = Instant::now();
        for _ in 0..count {
            let records = batch(&"x".repeat(5_000));
            assert_eq!(connect(address).await.produced(records).await.1, 0);
        }
        assert!(began.elapsed() >= least, "{:?}", began.elapsed());
        let began = Instant::now();
        for offset in 0..count {
            connect(address).await.fetched(offset).await;
        }
        assert!(began.elapsed() >= least, "{:?}", began.elapsed());
    });
}

#[test]
fn one_address_cannot_use_all_connections() {
    let config = KafkaConfig {
        max_connections: 2,
        ..KafkaConfig::default()
    };
    with_node(config, |address| async move {
        let mut hoarder = connect_from(OTHER_HOST, address).await;
        hoarder.create("orders").await;
        let mut refused = connect_from(OTHER_HOST, address).await;
        assert!(refused.is_closed().await);
        connect(address).await.create("orders").await;
    });
}

#[test]
fn connection_without_request_is_closed_early() {
    let config = KafkaConfig {
        request_timeout: Duration::from_millis(500),
        ..KafkaConfig::default()
    };
    with_node(config, |address| async move {
        let mut client = connect(address).await;
        client.create("orders").await;
        let closed = tokio::time::timeout(TEST_TIMEOUT, async {
            connect(address).await.is_closed().await
        });
        assert!(closed.await.expect("the connection is still open"));
        // The other connection has been idle for as long.
        client.create("orders").await;
    });
}

#[test]
fn quotas_are_set_described_and_removed() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut client = connect(address).await;
        let rate = |key: &str, rate: f64| (key.to_owned(), rate);
        for (name, key, value) in [
            (Some("a"), "producer_byte_rate", 1000.0),
            (Some("a"), "consumer_byte_rate", 2000.0),
            (None, "consumer_byte_rate", 5000.0),
        ] {
            assert_eq!(client.set_rate(name, key, value).await, 0);
        }
        let both = vec![
            rate("producer_byte_rate", 1000.0),
            rate("consumer_byte_rate", 2000.0),
        ];
        let default = vec![rate("consumer_byte_rate", 5000.0)];
        let all = [(None, default.clone()), (Some("a".to_owned()), both)];
        assert_eq!(client.quotas().await, all);

        assert_eq!(
            client.set_rate(Some("b"), "request_percentage", 12.5).await,
            0
        );
        assert_eq!(
            client.quotas().await[2].1,
            [rate("request_percentage", 12.5)]
        );
        assert_eq!(
            client.set_rate(Some("b"), "request_percentage", 0.0).await,
            0
        );
        let refused = client
            .set_rate(Some("a"), "controller_mutation_rate", 5.0)
            .await;
        assert_eq!(refused, ErrorCode::InvalidRequest.code());
        for key in ["producer_byte_rate", "consumer_byte_rate"] {
            assert_eq!(client.set_rate(Some("a"), key, 0.0).await, 0);
        }
        assert_eq!(client.quotas().await, [(None, default)]);
    });
}

#[test]
fn producer_over_quota_is_throttled() {
    with_node(KafkaConfig::default(), |address| async move {
        let (mut client, mut other) = (connect(address).await, connect(address).await);
        client.create("orders").await;
        assert_eq!(client.produced(batch("a")).await, (0, 0));
        let set = client.set_rate(Some("test"), "producer_byte_rate", 10_000.0);
        assert_eq!(set.await, 0);

        let began = Instant::now();
        let (throttle_ms, error) = client.produced(batch(&"x".repeat(20_000))).await;
        assert_eq!(error, 0);
        assert!((1000..1100).contains(&throttle_ms), "{throttle_ms}");
        client.ask_metadata(7, "orders").await;
        // Other connections are not throttled.
        other.ask_metadata(8, "orders").await;
        assert_eq!(other.receive().await.0, 8);
        assert_eq!(client.receive().await.0, 7);
        assert!(began.elapsed() >= Duration::from_millis(throttle_ms as u64));
        // Removing the quota also ends the throttling.
        let set = client.set_rate(Some("test"), "producer_byte_rate", 0.0);
        assert_eq!(set.await, 0);
        assert_eq!(client.produced(batch(&"x".repeat(20_000))).await, (0, 0));
    });
}

#[test]
fn consumer_over_quota_is_throttled_with_smaller_responses() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut client = connect(address).await;
        client.create("orders").await;
        for _ in 0..3 {
            client.produced(batch(&"x".repeat(6_000))).await;
        }
        let set = client.set_rate(None, "consumer_byte_rate", 5_000.0);
        assert_eq!(set.await, 0);
        let mut throttle_ms = Vec::new();
        for at in 0..3 {
            let answer = client.fetched(at).await;
            let partition = &answer.responses[0].partitions[0];
            let bytes = partition.records.as_ref().unwrap().len();
            assert!((6_000..10_000).contains(&bytes), "one batch, not {bytes}");
            throttle_ms.push(answer.throttle_time_ms);
        }
        // Each request takes more than one second of the rate.
        assert!(
            throttle_ms.iter().all(|wait| *wait >= 200),
            "{throttle_ms:?}"
        );
    });
}

#[test]
fn batch_over_topic_limit_is_rejected() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut client = connect(address).await;
        client.create("orders").await;
        let request = IncrementalAlterConfigsRequest {
            resources: vec![AlterConfigsResource {
                resource_type: 2,
                resource_name: "orders".into(),
                configs: vec![AlterableConfig {
                    name: "max.message.bytes".into(),
                    value: Some("1000".into()),
                    ..AlterableConfig::default()
                }],
            }],
            ..IncrementalAlterConfigsRequest::default()
        };
        let key_and_version = (IncrementalAlterConfigsRequest::KEY, 0);
        client
            .send(key_and_version, 1, |w| request.encode(w, 0))
            .await;
        let (_, body) = client.receive().await;
        let answer = IncrementalAlterConfigsResponse::decode(&mut Reader::new(body), 0);
        assert_eq!(answer.unwrap().responses[0].error_code, 0);
        let large = client.produced(batch(&"x".repeat(1000))).await;
        assert_eq!(large, (0, ErrorCode::MessageTooLarge.code()));
        assert_eq!(client.produced(batch(&"x".repeat(900))).await, (0, 0));
    });
}

#[test]
fn requests_wait_for_memory_and_oversized_ones_disconnect() {
    // Three eighths of the memory are reserved for produce requests.
    let broker = |config: &mut BrokerConfig| config.memory_bytes = 1 << 20;
    with_broker(broker, KafkaConfig::default(), |address| async move {
        let mut first = connect(address).await;
        first.create("orders").await;
        let mut clients = Vec::new();
        for _ in 0..8 {
            let mut client = connect(address).await;
            let records = batch(&"x".repeat(300_000));
            clients.push(tokio::spawn(async move { client.produced(records).await }));
        }
        for client in clients {
            assert_eq!(client.await.unwrap(), (0, 0));
        }
        let mut large = connect(address).await;
        let head = [0, 0x0f, 0xff, 0xff, 0, 0, 0, 8];
        large.stream.write_all(&head).await.unwrap();
        assert!(large.is_closed().await);

        // The requested size exceeds the memory for responses.
        for at in 0..8 {
            let answer = first.fetched(at).await;
            let partition = &answer.responses[0].partitions[0];
            assert_eq!(partition.error_code, 0);
            let bytes = partition.records.as_ref().unwrap().len();
            assert!((300_000..=512 << 10).contains(&bytes), "{bytes}");
        }
    });
}

#[test]
fn declared_lengths_hold_no_memory() {
    let broker = |config: &mut BrokerConfig| config.memory_bytes = 288 << 20;
    with_broker(broker, KafkaConfig::default(), |address| async move {
        let mut client = connect(address).await;
        client.create("orders").await;
        let large = client.produced(batch(&"x".repeat(5_000_000))).await;
        assert_eq!(large, (0, ErrorCode::MessageTooLarge.code()));
        // Produce requests of 100 MiB, of which only the first bytes follow.
        let mut silent = Vec::new();
        for _ in 0..3 {
            let mut client = connect(address).await;
            let head = [0x06, 0x40, 0, 0, 0, 0, 0, 8];
            client.stream.write_all(&head).await.unwrap();
            silent.push(client);
        }
        for _ in 0..20 {
            let producing = client.produced(batch(&"x".repeat(900_000)));
            let produced = tokio::time::timeout(Duration::from_secs(20), producing).await;
            assert_eq!(produced.expect("no memory is left"), (0, 0));
        }
    });
}

#[test]
fn stalled_requests_of_one_address_do_not_block_others() {
    // Requests may use 12 MiB.
    let broker = |config: &mut BrokerConfig| config.memory_bytes = 32 << 20;
    with_broker(broker, KafkaConfig::default(), |address| async move {
        let mut client = connect(address).await;
        client.create("orders").await;
        // Produce requests of 1 MiB, of which only the first bytes follow.
        let mut stalled = Vec::new();
        for _ in 0..40 {
            let mut client = connect_from(OTHER_HOST, address).await;
            let head = [0, 0x10, 0, 0, 0, 0, 0, 8];
            client.stream.write_all(&head).await.unwrap();
            stalled.push(client);
        }
        let served = tokio::time::timeout(TEST_TIMEOUT, async {
            // Small requests are served even from the same address.
            let mut neighbor = connect_from(OTHER_HOST, address).await;
            neighbor.create("orders").await;
            assert_eq!(neighbor.produced(batch("a")).await, (0, 0));
            for _ in 0..20 {
                let records = batch(&"x".repeat(900_000));
                assert_eq!(client.produced(records).await, (0, 0));
            }
        });
        served.await.expect("no memory is left");
    });
}

#[test]
fn stalled_requests_of_many_addresses_do_not_block_others() {
    // Requests may use 12 MiB, so these addresses fill them even with one request each.
    let broker = |config: &mut BrokerConfig| config.memory_bytes = 32 << 20;
    let config = KafkaConfig {
        request_timeout: 10 * TEST_TIMEOUT,
        ..KafkaConfig::default()
    };
    with_broker(broker, config, |address| async move {
        let mut client = connect(address).await;
        client.create("orders").await;
        let mut stalled = Vec::new();
        for host in (2..18).flat_map(|it| [it; 4]) {
            let mut client = connect_from(&format!("127.0.0.{host}:0"), address).await;
            assert_eq!(client.greeted().await, 0);
            let head = [0, 0x10, 0, 0, 0, 0, 0, 8];
            client.stream.write_all(&head).await.unwrap();
            stalled.push(client);
        }
        for _ in 0..5 {
            let producing = client.produced(batch(&"x".repeat(900_000)));
            let produced = tokio::time::timeout(3 * TEST_TIMEOUT, producing).await;
            assert_eq!(produced.expect("no memory is left"), (0, 0));
        }
    });
}

#[test]
fn declared_length_does_not_extend_request_timeout() {
    let broker = |config: &mut BrokerConfig| config.memory_bytes = 288 << 20;
    let config = KafkaConfig {
        request_timeout: Duration::from_millis(500),
        ..KafkaConfig::default()
    };
    with_broker(broker, config, |address| async move {
        let mut client = connect(address).await;
        client.create("orders").await;
        // A Produce request of 100 MiB, of which only the first bytes follow.
        let mut silent = connect(address).await;
        let head = [0x06, 0x40, 0, 0, 0, 0, 0, 8];
        silent.stream.write_all(&head).await.unwrap();
        let closed = tokio::time::timeout(Duration::from_secs(20), silent.is_closed());
        assert!(closed.await.expect("the connection is still open"));
        // Other clients are still served.
        let records = batch(&"x".repeat(900_000));
        assert_eq!(client.produced(records).await, (0, 0));
    });
}
