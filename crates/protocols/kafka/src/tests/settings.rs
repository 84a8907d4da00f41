//! Tests of topic settings and of their effect on produced records.

use std::collections::BTreeMap;

use quipu_model::{RecordBatch, batch::split_batches};

use super::*;
use crate::wire::{
    Text,
    messages::{
        create_topics_request::{CreatableTopic, CreatableTopicConfig, CreateTopicsRequest},
        create_topics_response::CreateTopicsResponse,
        describe_acls_request::DescribeAclsRequest,
        describe_acls_response::DescribeAclsResponse,
        describe_configs_request::{DescribeConfigsRequest, DescribeConfigsResource},
        describe_configs_response::DescribeConfigsResponse,
    },
};

const TOPIC: i8 = 2;
const BROKER: i8 = 4;
const SET: i8 = 0;
const DELETE: i8 = 1;
/// The source of a setting that was set for the topic.
const TOPIC_CONFIG_SOURCE: i8 = 1;
const BROKER_SOURCE: i8 = 2;
const CLUSTER_SOURCE: i8 = 3;
const STATIC_SOURCE: i8 = 4;
const CREATE_VERSION: i16 = 5;

impl Client {
    /// Creates topic "orders" and returns the error code.
    async fn create_with(&mut self, settings: &[(&str, &str)]) -> i16 {
        let configs = settings.iter().map(|(name, value)| CreatableTopicConfig {
            name: (*name).into(),
            value: Some((*value).into()),
        });
        let request = CreateTopicsRequest {
            topics: vec![CreatableTopic {
                name: "orders".into(),
                num_partitions: 1,
                replication_factor: 1,
                configs: configs.collect(),
                ..CreatableTopic::default()
            }],
            timeout_ms: 30_000,
            ..CreateTopicsRequest::default()
        };
        let key_and_version = (CreateTopicsRequest::KEY, CREATE_VERSION);
        let mut body = self
            .call(key_and_version, |w| request.encode(w, CREATE_VERSION))
            .await;
        let response = CreateTopicsResponse::decode(&mut body, CREATE_VERSION).unwrap();
        response.topics[0].error_code
    }

    /// Changes a setting of "orders" and returns the error code.
    async fn change(&mut self, name: &str, operation: i8, value: Option<&str>) -> i16 {
        self.change_in((TOPIC, "orders"), name, operation, value)
            .await
    }

    async fn change_in(
        &mut self,
        resource: (i8, &str),
        name: &str,
        operation: i8,
        value: Option<&str>,
    ) -> i16 {
        let request = IncrementalAlterConfigsRequest {
            resources: vec![AlterConfigsResource {
                resource_type: resource.0,
                resource_name: resource.1.into(),
                configs: vec![AlterableConfig {
                    name: name.into(),
                    config_operation: operation,
                    value: value.map(Text::from),
                }],
            }],
            validate_only: false,
        };
        let key_and_version = (IncrementalAlterConfigsRequest::KEY, 0);
        self.send(key_and_version, 1, |w| request.encode(w, 0))
            .await;
        let (_, body) = self.receive().await;
        let response = IncrementalAlterConfigsResponse::decode(&mut Reader::new(body), 0);
        response.unwrap().responses[0].error_code
    }

    /// Returns the settings that were set for "orders".
    async fn topic_overrides(&mut self) -> BTreeMap<String, String> {
        self.settings_from((TOPIC, "orders"), TOPIC_CONFIG_SOURCE)
            .await
    }

    async fn settings_from(
        &mut self,
        resource: (i8, &str),
        source: i8,
    ) -> BTreeMap<String, String> {
        let request = DescribeConfigsRequest {
            resources: vec![DescribeConfigsResource {
                resource_type: resource.0,
                resource_name: resource.1.into(),
                configuration_keys: None,
            }],
            ..DescribeConfigsRequest::default()
        };
        let key_and_version = (DescribeConfigsRequest::KEY, 4);
        let mut body = self.call(key_and_version, |w| request.encode(w, 4)).await;
        let response = DescribeConfigsResponse::decode(&mut body, 4).unwrap();
        let configs = response.results[0].configs.iter();
        let own = configs.filter(|config| config.config_source == source);
        own.map(|config| {
            (
                config.name.to_string(),
                config.value.as_deref().unwrap().to_owned(),
            )
        })
        .collect()
    }

    /// Produces a batch to "orders" and returns the error code.
    async fn send_batch(&mut self, batch: &RecordBatch) -> i16 {
        self.produce(1, -1, "orders", batch.bytes().clone()).await;
        error_and_offset(self.receive().await.1).0
    }
}

#[test]
fn topic_configs_are_described_as_given() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut client = connect(address).await;
        let given = [
            ("cleanup.policy", "delete,compact"),
            ("compression.type", "lz4"),
            ("flush.messages", "10000"),
            ("max.message.bytes", "52428800"),
            ("min.insync.replicas", "1"),
            ("remote.log.copy.disable", "false"),
            ("retention.ms", "604800000"),
        ];
        assert_eq!(client.create_with(&given).await, 0);
        let mut expected: BTreeMap<_, _> = given
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect();
        assert_eq!(client.topic_overrides().await, expected);

        assert_eq!(client.change("retention.ms", SET, Some("-1")).await, 0);
        assert_eq!(client.change("compression.type", DELETE, None).await, 0);
        expected.insert("retention.ms".to_owned(), "-1".to_owned());
        expected.remove("compression.type");
        assert_eq!(client.topic_overrides().await, expected);

        // Deleting a setting that is not set succeeds, even if the name is unknown.
        assert_eq!(client.change("a.later.setting", DELETE, None).await, 0);
        let invalid = ErrorCode::InvalidConfig.code();
        assert_eq!(
            client.change("a.later.setting", SET, Some("1")).await,
            invalid
        );
        assert_eq!(
            client.change("compression.type", SET, Some("lz5")).await,
            invalid
        );
        assert_eq!(client.topic_overrides().await, expected);
    });
}

fn batch_with_timestamp(timestamp: TimestampMs) -> RecordBatch {
    let mut builder = BatchBuilder::new(Compression::None);
    builder.append(timestamp, Some(b"k"), Some(b"v"), &[]);
    builder.build().unwrap()
}

#[test]
fn out_of_range_timestamps_are_rejected() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut client = connect(address).await;
        let bounds = [("message.timestamp.before.max.ms", "3600000")];
        assert_eq!(client.create_with(&bounds).await, 0);
        client.create("orders").await;
        let refused = client
            .send_batch(&batch_with_timestamp(TimestampMs::new(1)))
            .await;
        assert_eq!(refused, ErrorCode::InvalidTimestamp.code());
        assert_eq!(
            client
                .send_batch(&batch_with_timestamp(TimestampMs::NONE))
                .await,
            0
        );
    });
}

#[test]
fn producer_cannot_set_log_append_time() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut client = connect(address).await;
        client.create("orders").await;
        let claims =
            batch_with_timestamp(TimestampMs::new(1)).with_append_time(TimestampMs::new(2));
        assert_eq!(client.send_batch(&claims).await, 0);
        let request = fetch_at(0, 10_000);
        let key_and_version = (FetchRequest::KEY, FETCH_VERSION);
        client
            .send(key_and_version, 2, |w| request.encode(w, FETCH_VERSION))
            .await;
        let (_, body) = client.receive().await;
        let response = FetchResponse::decode(&mut Reader::new(body), FETCH_VERSION).unwrap();
        let records = response.responses[0].partitions[0].records.clone().unwrap();
        let stored = split_batches(records).next().unwrap().unwrap();
        assert!(!stored.header().timestamp_is_log_append());
        assert_eq!(stored.header().max_timestamp, TimestampMs::new(1));
    });
}

#[test]
fn colliding_topic_names_are_rejected() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut client = connect(address).await;
        client.create("a.b_c").await;
        for name in ["a_b.c", "a.b.c"] {
            client.ask_metadata(1, name).await;
            let (_, body) = client.receive().await;
            let metadata = MetadataResponse::decode(&mut Reader::new(body), METADATA_VERSION);
            let error = metadata.unwrap().topics[0].error_code;
            assert_eq!(error, ErrorCode::InvalidTopic.code(), "{name}");
        }
    });
}

#[test]
fn describe_acls_returns_security_disabled() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut client = connect(address).await;
        let key_and_version = (DescribeAclsRequest::KEY, 3);
        let request = DescribeAclsRequest::default();
        let mut body = client.call(key_and_version, |w| request.encode(w, 3)).await;
        let response = DescribeAclsResponse::decode(&mut body, 3).unwrap();
        assert_eq!(response.error_code, ErrorCode::SecurityDisabled.code());
    });
}

#[test]
fn throttles_of_a_reassignment_are_set_described_and_deleted() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut client = connect(address).await;
        client.create("orders").await;
        let (broker, topic) = (
            ((BROKER, "1"), BROKER_SOURCE),
            ((TOPIC, "orders"), TOPIC_CONFIG_SOURCE),
        );
        for ((resource, source), name, value) in [
            (broker, "leader.replication.throttled.rate", "1000000"),
            (broker, "follower.replication.throttled.rate", "1000000"),
            (
                broker,
                "replica.alter.log.dirs.io.max.bytes.per.second",
                "1",
            ),
            (topic, "leader.replication.throttled.replicas", "0:1,0:2"),
            (topic, "follower.replication.throttled.replicas", "0:3"),
        ] {
            assert_eq!(client.change_in(resource, name, DELETE, None).await, 0);
            assert_eq!(client.change_in(resource, name, SET, Some(value)).await, 0);
            assert_eq!(client.settings_from(resource, source).await[name], value);
            assert!(client.settings_from((BROKER, ""), source).await.is_empty());
            assert_eq!(client.change_in(resource, name, DELETE, None).await, 0);
            assert!(client.settings_from(resource, source).await.is_empty());
        }
    });
}

#[test]
fn brokers_describe_their_rack_and_accept_the_usual_defaults() {
    let in_rack = |it: &mut BrokerConfig| it.rack = "zone-a".into();
    with_broker(in_rack, KafkaConfig::default(), |address| async move {
        let mut client = connect(address).await;
        client.create("orders").await;
        let (one, all) = ((BROKER, "1"), (BROKER, ""));
        assert_eq!(
            client.settings_from(one, STATIC_SOURCE).await["broker.rack"],
            "zone-a"
        );
        for (name, good, bad) in [
            ("min.insync.replicas", "2", "3"),
            ("unclean.leader.election.enable", "false", "no"),
            ("log.local.retention.ms", "60000", "-3"),
            ("log.cleanup.policy", "delete", "compact"),
        ] {
            assert_eq!(client.change_in(all, name, SET, Some(good)).await, 0);
            let refused = client.change_in(all, name, SET, Some(bad)).await;
            assert_eq!(refused, ErrorCode::InvalidConfig.code());
            let refused = client.change_in(one, name, SET, Some(good)).await;
            assert_eq!(refused, ErrorCode::InvalidRequest.code());
            assert_eq!(client.settings_from(one, CLUSTER_SOURCE).await[name], good);
        }
        let inherited = client
            .settings_from((TOPIC, "orders"), CLUSTER_SOURCE)
            .await;
        assert_eq!(inherited["local.retention.ms"], "60000");
    });
}

#[tokio::test]
async fn acks_one_waits_for_the_majority_unless_the_cluster_allows_less() {
    let node = Node::start(|_| {}, KafkaConfig::default()).await;
    let mut client = connect(node.address).await;
    client.create("orders").await;
    for (setting, all, leader) in [(None, 1, 0), (Some("true"), 1, 1), (Some("false"), 2, 1)] {
        if setting.is_some() {
            let name = "quipu.kafka.leader.acks.enable";
            assert_eq!(client.change_in((BROKER, ""), name, SET, setting).await, 0);
        }
        client.produce(1, 1, "orders", batch("a")).await;
        assert_eq!(error_and_offset(client.receive().await.1).0, 0);
        let mut http = connect(node.broker.addresses().http).await.stream;
        let request = b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
        http.write_all(request).await.unwrap();
        let mut metrics = String::new();
        http.read_to_string(&mut metrics).await.unwrap();
        for (acks, count) in [("all", all), ("leader", leader)] {
            let line = format!("quipu_produce_latency_seconds_count{{acks=\"{acks}\"}} {count}\n");
            assert!(metrics.contains(&line), "{setting:?}: {line}{metrics}");
        }
    }
    node.broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn the_cluster_sets_the_size_of_groups() {
    let node = Node::start(|_| {}, KafkaConfig::default()).await;
    let mut client = connect(node.address).await;
    let changing = client.change_in((BROKER, ""), "group.max.size", SET, Some("1"));
    assert_eq!(changing.await, 0);
    client.create("orders").await;
    // A coordinator that assigns the topic also knows the earlier setting.
    let mut join = super::consumer_groups::join_heartbeat();
    loop {
        let joined = client.heartbeat(&join).await;
        assert_eq!(joined.error_code, 0, "{joined:?}");
        if !joined.assignment.unwrap().topic_partitions.is_empty() {
            break;
        }
    }
    join.member_id = "other".into();
    let refused = client.heartbeat(&join).await;
    assert_eq!(refused.error_code, ErrorCode::GroupMaxSizeReached.code());
    assert!(refused.error_message.unwrap().contains("group.max.size"));
}

fn keyed_batch(timestamps: &[i64]) -> RecordBatch {
    let mut builder = BatchBuilder::new(Compression::None);
    for timestamp in timestamps {
        builder.append(TimestampMs::new(*timestamp), Some(b"k"), Some(b"v"), &[]);
    }
    builder.build().unwrap()
}

#[test]
fn delete_records_spares_a_topic_that_is_only_compacted() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut client = connect(address).await;
        assert_eq!(
            client.create_with(&[("cleanup.policy", "compact")]).await,
            0
        );
        client.create("orders").await;
        assert_eq!(client.send_batch(&keyed_batch(&[1])).await, 0);
        let refused = client.delete_before(1).await;
        assert_eq!(refused.error_code, ErrorCode::PolicyViolation.code());

        let both = Some("compact,delete");
        assert_eq!(client.change("cleanup.policy", SET, both).await, 0);
        assert_eq!(client.delete_before(0).await.low_watermark, 0);
        assert_eq!(client.delete_before(1).await.low_watermark, 1);
    });
}

#[test]
fn timestamps_over_an_hour_ahead_are_refused_by_default() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut client = connect(address).await;
        client.create("orders").await;
        let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as i64;
        let (minute, refused) = (60_000, ErrorCode::InvalidTimestamp.code());
        for (timestamp, expected) in [
            (-1, 0),
            (0, 0),
            (now + 59 * minute, 0),
            (now + 70 * minute, refused),
            (now * 1000, refused),
        ] {
            let batch = keyed_batch(&[now, timestamp, now]);
            assert_eq!(client.send_batch(&batch).await, expected, "{timestamp}");
        }
        let (name, never) = ("message.timestamp.after.max.ms", i64::MAX.to_string());
        assert_eq!(client.change(name, SET, Some(&never)).await, 0);
        assert_eq!(client.send_batch(&keyed_batch(&[now * 1000])).await, 0);
    });
}
