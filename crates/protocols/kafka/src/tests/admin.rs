//! Tests of the requests that administration tools send.

use super::{consumer_groups::join_heartbeat, *};
use crate::wire::{
    Text,
    messages::{
        alter_partition_reassignments_request::AlterPartitionReassignmentsRequest,
        alter_partition_reassignments_response::AlterPartitionReassignmentsResponse,
        consumer_group_describe_request::ConsumerGroupDescribeRequest,
        consumer_group_describe_response::ConsumerGroupDescribeResponse,
        create_topics_request::{CreatableTopic, CreateTopicsRequest},
        create_topics_response::{CreatableTopicResult, CreateTopicsResponse},
        delete_records_request::{
            DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic,
        },
        delete_records_response::{DeleteRecordsPartitionResult, DeleteRecordsResponse},
        delete_topics_request::{DeleteTopicState, DeleteTopicsRequest},
        delete_topics_response::DeleteTopicsResponse,
        describe_client_quotas_request::DescribeClientQuotasRequest,
        describe_client_quotas_response::DescribeClientQuotasResponse,
        describe_cluster_request::DescribeClusterRequest,
        describe_cluster_response::DescribeClusterResponse,
        describe_groups_request::DescribeGroupsRequest,
        describe_groups_response::DescribeGroupsResponse,
        describe_topic_partitions_request::Cursor,
        find_coordinator_request::FindCoordinatorRequest,
        find_coordinator_response::FindCoordinatorResponse,
        list_partition_reassignments_request::ListPartitionReassignmentsRequest,
        list_partition_reassignments_response::ListPartitionReassignmentsResponse,
    },
};

const CREATE_VERSION: i16 = 7;
const DELETE_VERSION: i16 = 6;
/// The last version with a single key and the first one with several keys.
const FIND_VERSIONS: [i16; 2] = [3, 4];

impl Client {
    async fn create_all(
        &mut self,
        names: &[&str],
        validate_only: bool,
    ) -> Vec<CreatableTopicResult> {
        let topics = names.iter().map(|name| (*name, 1));
        self.create_topics(topics, validate_only).await
    }

    async fn create_topic(&mut self, name: &str, partitions: i32) -> CreatableTopicResult {
        let created = self.create_topics([(name, partitions)].into_iter(), false);
        created.await.remove(0)
    }

    /// Creates topics with the given numbers of partitions.
    async fn create_topics<'a>(
        &mut self,
        topics: impl Iterator<Item = (&'a str, i32)>,
        validate_only: bool,
    ) -> Vec<CreatableTopicResult> {
        let topics = topics.map(|(name, num_partitions)| CreatableTopic {
            name: name.into(),
            num_partitions,
            replication_factor: 1,
            ..CreatableTopic::default()
        });
        let request = CreateTopicsRequest {
            topics: topics.collect(),
            timeout_ms: 30_000,
            validate_only,
        };
        let key_and_version = (CreateTopicsRequest::KEY, CREATE_VERSION);
        let mut body = self
            .call(key_and_version, |w| request.encode(w, CREATE_VERSION))
            .await;
        let response = CreateTopicsResponse::decode(&mut body, CREATE_VERSION);
        response.unwrap().topics
    }

    /// Deletes topics by name. Returns the error code of each topic in the response.
    async fn delete_all(&mut self, names: &[&str]) -> Vec<(Option<Text>, i16)> {
        let topics = names.iter().map(|name| DeleteTopicState {
            name: Some((*name).into()),
            ..DeleteTopicState::default()
        });
        let request = DeleteTopicsRequest {
            topics: topics.collect(),
            timeout_ms: 30_000,
            ..DeleteTopicsRequest::default()
        };
        let key_and_version = (DeleteTopicsRequest::KEY, DELETE_VERSION);
        let mut body = self
            .call(key_and_version, |w| request.encode(w, DELETE_VERSION))
            .await;
        let response = DeleteTopicsResponse::decode(&mut body, DELETE_VERSION).unwrap();
        let response = response.responses.into_iter();
        response
            .map(|response| (response.name, response.error_code))
            .collect()
    }

    /// Deletes the records of "orders" before an offset.
    pub(super) async fn delete_before(&mut self, offset: i64) -> DeleteRecordsPartitionResult {
        let request = DeleteRecordsRequest {
            topics: vec![DeleteRecordsTopic {
                name: "orders".into(),
                partitions: vec![DeleteRecordsPartition {
                    partition_index: 0,
                    offset,
                }],
            }],
            timeout_ms: 30_000,
        };
        let key_and_version = (DeleteRecordsRequest::KEY, 2);
        let mut body = self.call(key_and_version, |w| request.encode(w, 2)).await;
        let mut response = DeleteRecordsResponse::decode(&mut body, 2).unwrap();
        response.topics[0].partitions.remove(0)
    }

    /// Produces a record to "orders". Returns its offset and the log start offset.
    async fn produce_one(&mut self) -> (i64, i64) {
        self.produce(1, -1, "orders", batch("a")).await;
        let (_, body) = self.receive().await;
        let response = ProduceResponse::decode(&mut Reader::new(body), PRODUCE_VERSION).unwrap();
        let response = &response.responses[0].partition_responses[0];
        (response.base_offset, response.log_start_offset)
    }

    /// Finds the coordinator of group "g". Returns the error code and the error message.
    async fn find_coordinator(&mut self, version: i16) -> (i16, Option<Text>) {
        let request = FindCoordinatorRequest {
            key: "g".into(),
            coordinator_keys: vec!["g".into()],
            ..FindCoordinatorRequest::default()
        };
        let key_and_version = (FindCoordinatorRequest::KEY, version);
        let mut body = self
            .call(key_and_version, |w| request.encode(w, version))
            .await;
        let found = FindCoordinatorResponse::decode(&mut body, version).unwrap();
        match found.coordinators.first() {
            Some(first) => (first.error_code, first.error_message.clone()),
            None => (found.error_code, found.error_message),
        }
    }

    /// Returns the error messages of successful requests for quotas and reassignments.
    async fn error_messages(&mut self) -> [Option<Text>; 3] {
        let request = DescribeClientQuotasRequest::default();
        let key_and_version = (DescribeClientQuotasRequest::KEY, 1);
        let mut body = self.call(key_and_version, |w| request.encode(w, 1)).await;
        let quotas = DescribeClientQuotasResponse::decode(&mut body, 1).unwrap();

        let request = ListPartitionReassignmentsRequest::default();
        let key_and_version = (ListPartitionReassignmentsRequest::KEY, 0);
        let mut body = self.call(key_and_version, |w| request.encode(w, 0)).await;
        let listed = ListPartitionReassignmentsResponse::decode(&mut body, 0).unwrap();

        let request = AlterPartitionReassignmentsRequest::default();
        let key_and_version = (AlterPartitionReassignmentsRequest::KEY, 0);
        let mut body = self.call(key_and_version, |w| request.encode(w, 0)).await;
        let altered = AlterPartitionReassignmentsResponse::decode(&mut body, 0).unwrap();
        [
            quotas.error_message,
            listed.error_message,
            altered.error_message,
        ]
    }
}

#[test]
fn successful_responses_have_null_error_messages() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut client = connect(address).await;
        client.create("orders").await;
        for validate_only in [true, false] {
            let made = client.create_all(&["bills"], validate_only).await;
            assert_eq!((made[0].error_code, &made[0].error_message), (0, &None));
        }
        for version in FIND_VERSIONS {
            let line = loop {
                match client.find_coordinator(version).await {
                    (0, line) => break line,
                    // The first request creates the partitions of `__consumer_offsets`, which still
                    // have to elect their leaders.
                    _ => tokio::time::sleep(Duration::from_millis(20)).await,
                }
            };
            assert_eq!(line, None);
        }
        assert_eq!(client.error_messages().await, [None, None, None]);
    });
}

#[test]
fn duplicate_topics_are_neither_created_nor_deleted() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut client = connect(address).await;
        client.create("orders").await;
        let invalid = ErrorCode::InvalidRequest.code();
        let names = ["bills", "notes", "bills", "bills"];
        let response = client.create_all(&names, false).await;
        let response: Vec<_> = response
            .iter()
            .map(|it| (&*it.name, it.error_code))
            .collect();
        assert_eq!(response, [("notes", 0), ("bills", invalid)]);

        let response = client.delete_all(&["notes", "orders", "notes"]).await;
        let text = |name: &str| Some(Text::from(name));
        assert_eq!(response, [(text("orders"), 0), (text("notes"), invalid)]);
        // The repeated topic was not deleted, and the other one was not created.
        let unknown = ErrorCode::UnknownTopicOrPartition.code();
        let response = client.delete_all(&["notes", "bills"]).await;
        assert_eq!(response, [(text("notes"), 0), (text("bills"), unknown)]);
    });
}

#[test]
fn produce_response_contains_log_start_offset() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut client = connect(address).await;
        client.create("orders").await;
        for offset in 0..5 {
            assert_eq!(client.produce_one().await, (offset, 0));
        }
        assert_eq!(client.delete_before(3).await.low_watermark, 3);
        assert_eq!(client.produce_one().await, (5, 3));
    });
}

/// Returns the bit set for the given operations.
fn operation_bits(operations: &[u32]) -> i32 {
    let bits = operations.iter().map(|operation| 1 << operation);
    bits.sum()
}

/// The value if the client has not requested the operations.
const UNKNOWN_OPERATIONS: i32 = i32::MIN;

impl Client {
    /// Returns the authorized operations on the cluster and on topic "orders" according to the
    /// metadata.
    async fn operations(&mut self, requested: bool) -> (i32, i32) {
        let request = MetadataRequest {
            topics: Some(vec![MetadataRequestTopic {
                name: Some("orders".into()),
                ..MetadataRequestTopic::default()
            }]),
            include_cluster_authorized_operations: requested,
            include_topic_authorized_operations: requested,
            ..MetadataRequest::default()
        };
        let key_and_version = (MetadataRequest::KEY, METADATA_VERSION);
        self.send(key_and_version, 1, |w| request.encode(w, METADATA_VERSION))
            .await;
        let (_, body) = self.receive().await;
        let response = MetadataResponse::decode(&mut Reader::new(body), METADATA_VERSION).unwrap();
        let topic = response.topics[0].topic_authorized_operations;
        (response.cluster_authorized_operations, topic)
    }

    async fn operations_of_cluster(&mut self, requested: bool) -> i32 {
        let request = DescribeClusterRequest {
            include_cluster_authorized_operations: requested,
            ..DescribeClusterRequest::default()
        };
        let key_and_version = (DescribeClusterRequest::KEY, 0);
        let mut body = self.call(key_and_version, |w| request.encode(w, 0)).await;
        let response = DescribeClusterResponse::decode(&mut body, 0).unwrap();
        response.cluster_authorized_operations
    }

    async fn operations_of_topic(&mut self) -> i32 {
        let request = DescribeTopicPartitionsRequest::default();
        let key_and_version = (DescribeTopicPartitionsRequest::KEY, 0);
        let mut body = self.call(key_and_version, |w| request.encode(w, 0)).await;
        let response = DescribeTopicPartitionsResponse::decode(&mut body, 0).unwrap();
        response.topics[0].topic_authorized_operations
    }

    /// Describes the partitions of all topics from a cursor on, at most three at a time. Returns
    /// them as pairs of topic and number, and the next cursor.
    async fn partitions_from(
        &mut self,
        cursor: Option<(Text, i32)>,
    ) -> (Vec<(Text, i32)>, Option<(Text, i32)>) {
        let request = DescribeTopicPartitionsRequest {
            response_partition_limit: 3,
            cursor: cursor.map(|(topic_name, partition_index)| Cursor {
                topic_name,
                partition_index,
            }),
            ..DescribeTopicPartitionsRequest::default()
        };
        let key_and_version = (DescribeTopicPartitionsRequest::KEY, 0);
        let mut body = self.call(key_and_version, |w| request.encode(w, 0)).await;
        let response = DescribeTopicPartitionsResponse::decode(&mut body, 0).unwrap();
        let mut described = Vec::new();
        for topic in response.topics {
            assert_eq!(topic.error_code, 0);
            let name = topic.name.unwrap();
            let partitions = topic.partitions.iter();
            described.extend(partitions.map(|it| (name.clone(), it.partition_index)));
        }
        let next = response.next_cursor;
        (
            described,
            next.map(|next| (next.topic_name, next.partition_index)),
        )
    }

    async fn operations_of_classic_group(&mut self, requested: bool) -> i32 {
        let request = DescribeGroupsRequest {
            groups: vec!["g".into()],
            include_authorized_operations: requested,
        };
        let key_and_version = (DescribeGroupsRequest::KEY, 6);
        let mut body = self.call(key_and_version, |w| request.encode(w, 6)).await;
        let response = DescribeGroupsResponse::decode(&mut body, 6).unwrap();
        response.groups[0].authorized_operations
    }

    async fn operations_of_group(&mut self, requested: bool) -> i32 {
        let request = ConsumerGroupDescribeRequest {
            group_ids: vec!["g".into()],
            include_authorized_operations: requested,
        };
        let key_and_version = (ConsumerGroupDescribeRequest::KEY, 1);
        let mut body = self.call(key_and_version, |w| request.encode(w, 1)).await;
        let response = ConsumerGroupDescribeResponse::decode(&mut body, 1).unwrap();
        response.groups[0].authorized_operations
    }
}

#[test]
fn all_operations_are_reported_as_authorized() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut client = connect(address).await;
        client.create("orders").await;
        let topic = operation_bits(&[3, 4, 5, 6, 7, 8, 10, 11]);
        let cluster = operation_bits(&[5, 7, 8, 9, 10, 11, 12]);
        let group = operation_bits(&[3, 6, 8, 10, 11]);
        let unknown = UNKNOWN_OPERATIONS;

        assert_eq!(client.operations(true).await, (cluster, topic));
        assert_eq!(client.operations(false).await, (unknown, unknown));
        assert_eq!(client.operations_of_cluster(true).await, cluster);
        assert_eq!(client.operations_of_cluster(false).await, unknown);
        assert_eq!(client.operations_of_topic().await, topic);

        while client.commit("", -1, 42).await != 0 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert_eq!(client.operations_of_classic_group(true).await, group);
        assert_eq!(client.operations_of_classic_group(false).await, unknown);
        assert_eq!(client.heartbeat(&join_heartbeat()).await.error_code, 0);
        assert_eq!(client.operations_of_group(true).await, group);
        assert_eq!(client.operations_of_group(false).await, unknown);
        // The group no longer has members of the classic protocol.
        assert_eq!(client.operations_of_classic_group(true).await, unknown);
    });
}

#[test]
fn described_partitions_are_paged_over_topics() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut client = connect(address).await;
        // The pages end within a topic, between two topics, and at the end.
        let topics = [("a", 5), ("b", 1), ("c", 2), ("d", 1)];
        for (name, partitions) in topics {
            let created = client.create_topic(name, partitions).await;
            assert_eq!(created.error_code, 0);
        }
        let numbers = |(name, partitions): (&str, i32)| {
            let name = Text::from(name);
            (0..partitions).map(move |number| (name.clone(), number))
        };
        let all: Vec<_> = topics.into_iter().flat_map(numbers).collect();
        let mut cursor = None;
        for page in all.chunks(3) {
            let (described, next) = client.partitions_from(cursor).await;
            assert_eq!(described, page);
            cursor = next;
        }
        assert_eq!(cursor, None);
    });
}

#[test]
fn fetch_in_an_old_epoch_learns_the_leader_and_its_epoch() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut client = connect(address).await;
        client.create("orders").await;
        client.produce(1, -1, "orders", batch("a")).await;
        client.receive().await;
        let mut request = fetch_at(0, 0);
        request.topics[0].partitions[0].current_leader_epoch = 0;
        // This version has no addresses, and the client may not know that of the leader.
        let response = client.ask_in(&request, 12).await;
        let fenced = &response.responses[0].partitions[0];
        assert_eq!(fenced.error_code, ErrorCode::FencedLeaderEpoch.code());
        assert_eq!(fenced.current_leader.leader_id, -1);

        let every_topic = MetadataRequest {
            topics: None,
            ..MetadataRequest::default()
        };
        let mut topics = client.ask(&every_topic).await.topics.into_iter();
        let orders = topics.find(|it| it.name.as_deref() == Some("orders"));
        request.topics[0].topic_id = orders.unwrap().topic_id;
        let response = client.ask_in(&request, 16).await;
        assert_eq!(response.node_endpoints[0].node_id, 1);
        let fenced = &response.responses[0].partitions[0];
        assert_eq!(fenced.error_code, ErrorCode::FencedLeaderEpoch.code());
        let hint = &fenced.current_leader;
        assert!(hint.leader_id == 1 && hint.leader_epoch > 0, "{hint:?}");
        request.topics[0].partitions[0].current_leader_epoch = hint.leader_epoch;
        let response = client.ask_in(&request, 16).await;
        assert_eq!(response.responses[0].partitions[0].error_code, 0);
    });
}
