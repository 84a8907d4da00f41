//! Tests of share groups.

mod added_partitions;
mod dead_letters;

use quipu_broker::{Membership, NodeAddress};

use super::*;
use crate::wire::messages::{
    alter_share_group_offsets_request::{
        AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsRequestPartition,
        AlterShareGroupOffsetsRequestTopic,
    },
    alter_share_group_offsets_response::AlterShareGroupOffsetsResponse,
    delete_groups_request::DeleteGroupsRequest,
    delete_groups_response::DeleteGroupsResponse,
    describe_share_group_offsets_request::{
        DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsRequestGroup,
    },
    describe_share_group_offsets_response::DescribeShareGroupOffsetsResponse,
    list_groups_request::ListGroupsRequest,
    list_groups_response::ListGroupsResponse,
    share_acknowledge_request::{
        AcknowledgePartition, AcknowledgeTopic, AcknowledgementBatch, ShareAcknowledgeRequest,
    },
    share_acknowledge_response::ShareAcknowledgeResponse,
    share_fetch_request::{FetchPartition, FetchTopic, ShareFetchRequest},
    share_fetch_response::ShareFetchResponse,
    share_group_describe_request::ShareGroupDescribeRequest,
    share_group_describe_response::ShareGroupDescribeResponse,
    share_group_heartbeat_request::ShareGroupHeartbeatRequest,
    share_group_heartbeat_response::ShareGroupHeartbeatResponse,
};

const VERSION: i16 = 2;
const GROUP: i8 = 32;
pub(super) const ACCEPT: i8 = 1;
const RELEASE: i8 = 2;
const RENEW: i8 = 4;
/// An offset and the number of its deliveries.
type Delivery = (i64, i16);

/// A member of share group "g" that fetches from "orders".
pub(super) struct Member {
    client: Client,
    id: &'static str,
    topic_id: [u8; 16],
    epoch: i32,
}

impl Member {
    pub(super) async fn join(address: SocketAddr, id: &'static str) -> Self {
        let mut client = connect(address).await;
        let joined = client.share_heartbeat(id, 0).await;
        assert_eq!(joined.error_code, 0, "{joined:?}");
        let assigned = joined.assignment.unwrap().topic_partitions;
        assert_eq!(assigned[0].partitions, [0]);
        Self {
            client,
            id,
            topic_id: assigned[0].topic_id,
            epoch: 0,
        }
    }

    fn fetch_request(&self, max_wait_ms: i32) -> ShareFetchRequest {
        ShareFetchRequest {
            group_id: Some("g".into()),
            member_id: Some(self.id.into()),
            share_session_epoch: self.epoch,
            max_wait_ms,
            max_records: 500,
            topics: match self.epoch {
                0 => vec![FetchTopic {
                    topic_id: self.topic_id,
                    partitions: vec![FetchPartition::default()],
                }],
                _ => Vec::new(),
            },
            ..ShareFetchRequest::default()
        }
    }

    async fn send_fetch(&mut self, request: &ShareFetchRequest) -> ShareFetchResponse {
        let key_and_version = (ShareFetchRequest::KEY, VERSION);
        let encode = |w: &mut Writer| request.encode(w, VERSION);
        let mut body = self.client.call(key_and_version, encode).await;
        ShareFetchResponse::decode(&mut body, VERSION).unwrap()
    }

    /// Fetches once and returns the acquired records.
    async fn fetch_once(&mut self, max_wait_ms: i32) -> Vec<Delivery> {
        let request = self.fetch_request(max_wait_ms);
        let response = self.send_fetch(&request).await;
        assert_eq!(response.error_code, 0, "{response:?}");
        self.epoch += 1;
        let partitions = response.responses.iter().flat_map(|it| &it.partitions);
        let acquired = partitions.flat_map(|it| {
            assert_eq!(it.error_code, 0, "{it:?}");
            assert!(!it.records.is_empty());
            &it.acquired_records
        });
        acquired
            .flat_map(|it| {
                (it.first_offset..=it.last_offset).map(|offset| (offset, it.delivery_count))
            })
            .collect()
    }

    /// Fetches until there are records.
    pub(super) async fn fetch(&mut self) -> Vec<Delivery> {
        loop {
            let acquired = self.fetch_once(500).await;
            if !acquired.is_empty() {
                return acquired;
            }
        }
    }

    /// Acknowledges a record. Returns the error code of the partition.
    pub(super) async fn acknowledge(&mut self, offset: i64, kind: i8) -> i16 {
        let request = ShareAcknowledgeRequest {
            group_id: Some("g".into()),
            member_id: Some(self.id.into()),
            share_session_epoch: self.epoch,
            topics: vec![AcknowledgeTopic {
                topic_id: self.topic_id,
                partitions: vec![AcknowledgePartition {
                    partition_index: 0,
                    acknowledgement_batches: vec![AcknowledgementBatch {
                        first_offset: offset,
                        last_offset: offset,
                        acknowledge_types: vec![kind],
                    }],
                }],
            }],
            ..ShareAcknowledgeRequest::default()
        };
        let key_and_version = (ShareAcknowledgeRequest::KEY, VERSION);
        let encode = |w: &mut Writer| request.encode(w, VERSION);
        let mut body = self.client.call(key_and_version, encode).await;
        let response = ShareAcknowledgeResponse::decode(&mut body, VERSION).unwrap();
        assert_eq!(response.error_code, 0, "{response:?}");
        self.epoch += 1;
        response.responses[0].partitions[0].error_code
    }
}

impl Client {
    async fn share_heartbeat(&mut self, member: &str, epoch: i32) -> ShareGroupHeartbeatResponse {
        let request = ShareGroupHeartbeatRequest {
            group_id: "g".into(),
            member_id: member.into(),
            member_epoch: epoch,
            subscribed_topic_names: (epoch == 0).then(|| vec!["orders".into()]),
            ..ShareGroupHeartbeatRequest::default()
        };
        let key_and_version = (ShareGroupHeartbeatRequest::KEY, 1);
        loop {
            let mut body = self.call(key_and_version, |w| request.encode(w, 1)).await;
            let response = ShareGroupHeartbeatResponse::decode(&mut body, 1).unwrap();
            // The first request creates the partitions of `__consumer_offsets`, which still have to
            // elect their leaders.
            let passing = [
                ErrorCode::NotCoordinator,
                ErrorCode::CoordinatorLoadInProgress,
            ];
            if !passing.map(ErrorCode::code).contains(&response.error_code) {
                return response;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Creates "orders" with some records, and lets group "g" begin with the first one.
    async fn prepare(&mut self, records: usize) {
        self.create("orders").await;
        self.configure_group("share.auto.offset.reset", "earliest")
            .await;
        for _ in 0..records {
            self.produce(1, -1, "orders", batch("a")).await;
            assert_eq!(error_and_offset(self.receive().await.1).0, 0);
        }
    }

    pub(super) async fn configure_group(&mut self, name: &str, value: &str) {
        assert_eq!(self.try_to_configure_group(name, value).await, 0);
    }

    async fn try_to_configure_group(&mut self, name: &str, value: &str) -> i16 {
        let request = IncrementalAlterConfigsRequest {
            resources: vec![AlterConfigsResource {
                resource_type: GROUP,
                resource_name: "g".into(),
                configs: vec![AlterableConfig {
                    name: name.into(),
                    config_operation: 0,
                    value: Some(value.into()),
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

    /// Creates "orders" if it does not exist. Returns its id and its leader once it has a leader
    /// other than `except`.
    async fn leader(&mut self, except: i32) -> ([u8; 16], usize) {
        let request = MetadataRequest {
            topics: Some(vec![MetadataRequestTopic {
                name: Some("orders".into()),
                ..MetadataRequestTopic::default()
            }]),
            allow_auto_topic_creation: true,
            ..MetadataRequest::default()
        };
        loop {
            let key_and_version = (MetadataRequest::KEY, 12);
            let mut body = self.call(key_and_version, |w| request.encode(w, 12)).await;
            let metadata = MetadataResponse::decode(&mut body, 12).unwrap();
            let topic = &metadata.topics[0];
            let leader = topic.partitions.first().map_or(-1, |it| it.leader_id);
            if leader > 0 && leader != except {
                return (topic.topic_id, leader as usize);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Returns the start offset and the lag of group "g" in "orders".
    pub(super) async fn share_offsets(&mut self) -> (i64, i64) {
        let request = DescribeShareGroupOffsetsRequest {
            groups: vec![DescribeShareGroupOffsetsRequestGroup {
                group_id: "g".into(),
                topics: None,
            }],
        };
        let key_and_version = (DescribeShareGroupOffsetsRequest::KEY, 1);
        let mut body = self.call(key_and_version, |w| request.encode(w, 1)).await;
        let response = DescribeShareGroupOffsetsResponse::decode(&mut body, 1).unwrap();
        let partition = &response.groups[0].topics[0].partitions[0];
        (partition.start_offset, partition.lag)
    }

    async fn delete_group(&mut self) -> i16 {
        let request = DeleteGroupsRequest {
            groups_names: vec!["g".into()],
        };
        let key_and_version = (DeleteGroupsRequest::KEY, 2);
        let mut body = self.call(key_and_version, |w| request.encode(w, 2)).await;
        let response = DeleteGroupsResponse::decode(&mut body, 2).unwrap();
        response.results[0].error_code
    }

    /// Returns the names and types of all groups.
    async fn group_types(&mut self) -> Vec<(String, String)> {
        let key_and_version = (ListGroupsRequest::KEY, 5);
        let request = ListGroupsRequest::default();
        let mut body = self.call(key_and_version, |w| request.encode(w, 5)).await;
        let response = ListGroupsResponse::decode(&mut body, 5).unwrap();
        let groups = response.groups.iter();
        groups
            .map(|it| (it.group_id.to_string(), it.group_type.to_string()))
            .collect()
    }
}

#[test]
fn records_are_delivered_until_they_are_accepted() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut admin = connect(address).await;
        admin.prepare(3).await;
        let mut first = Member::join(address, "first").await;
        let mut second = Member::join(address, "second").await;
        assert_eq!(first.fetch().await, [(0, 1), (1, 1), (2, 1)]);
        assert_eq!(second.fetch_once(0).await, []);

        assert_eq!(first.acknowledge(0, ACCEPT).await, 0);
        assert_eq!(first.acknowledge(1, RELEASE).await, 0);
        assert_eq!(second.fetch().await, [(1, 2)]);
        let not_held = ErrorCode::InvalidRecordState.code();
        assert_eq!(first.acknowledge(1, ACCEPT).await, not_held);
        assert_eq!(second.acknowledge(1, ACCEPT).await, 0);
        assert_eq!(admin.share_offsets().await, (2, 1));

        // The connection breaks, so another member receives the record.
        drop(first);
        assert_eq!(second.fetch().await, [(2, 2)]);
    });
}

#[test]
fn group_setting_disables_renewal() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut admin = connect(address).await;
        admin.prepare(1).await;
        let mut member = Member::join(address, "m").await;
        assert_eq!(member.fetch().await, [(0, 1)]);
        assert_eq!(member.acknowledge(0, RENEW).await, 0);
        admin
            .configure_group("share.renew.acknowledge.enable", "false")
            .await;
        let refused = ErrorCode::InvalidRecordState.code();
        assert_eq!(member.acknowledge(0, RENEW).await, refused);
        assert_eq!(member.acknowledge(0, ACCEPT).await, 0);
    });
}

#[test]
fn waiting_fetch_returns_new_records() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut admin = connect(address).await;
        admin.prepare(1).await;
        let mut member = Member::join(address, "m").await;
        assert_eq!(member.fetch().await, [(0, 1)]);
        let (fetched, ()) = tokio::join!(member.fetch_once(30_000), async {
            admin.produce(1, -1, "orders", batch("b")).await;
            admin.receive().await;
        });
        assert_eq!(fetched, [(1, 1)]);
    });
}

#[test]
fn closed_session_returns_records_without_a_failure() {
    with_node(KafkaConfig::default(), |address| async move {
        connect(address).await.prepare(1).await;
        let mut first = Member::join(address, "first").await;
        assert_eq!(first.fetch().await, [(0, 1)]);
        let wrong = ShareFetchRequest {
            share_session_epoch: first.epoch + 1,
            ..first.fetch_request(0)
        };
        let error = first.send_fetch(&wrong).await.error_code;
        assert_eq!(error, ErrorCode::InvalidShareSessionEpoch.code());
        let last = ShareFetchRequest {
            share_session_epoch: -1,
            ..first.fetch_request(0)
        };
        assert_eq!(first.send_fetch(&last).await.error_code, 0);
        let error = first.send_fetch(&last).await.error_code;
        assert_eq!(error, ErrorCode::ShareSessionNotFound.code());
        let mut second = Member::join(address, "second").await;
        assert_eq!(second.fetch().await, [(0, 2)]);
    });
}

#[test]
fn altered_offsets_apply_to_a_new_group() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut admin = connect(address).await;
        admin.prepare(3).await;
        let request = AlterShareGroupOffsetsRequest {
            group_id: "g".into(),
            topics: vec![AlterShareGroupOffsetsRequestTopic {
                topic_name: "orders".into(),
                partitions: vec![AlterShareGroupOffsetsRequestPartition {
                    partition_index: 0,
                    start_offset: 2,
                }],
            }],
        };
        let alter = async |admin: &mut Client| {
            let key_and_version = (AlterShareGroupOffsetsRequest::KEY, 0);
            let mut body = admin.call(key_and_version, |w| request.encode(w, 0)).await;
            AlterShareGroupOffsetsResponse::decode(&mut body, 0).unwrap()
        };
        let altered = loop {
            let response = alter(&mut admin).await;
            // The partitions of `__consumer_offsets` still have to elect their leaders.
            if response.error_code == 0 {
                break response;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        };
        assert_eq!(altered.responses[0].partitions[0].error_code, 0);
        assert_eq!(admin.share_offsets().await, (2, 1));
        let mut member = Member::join(address, "m").await;
        assert_eq!(member.fetch().await, [(2, 1)]);
        let refused = alter(&mut admin).await.error_code;
        assert_eq!(refused, ErrorCode::NonEmptyGroup.code());
    });
}

#[test]
fn share_group_is_listed_described_and_deleted() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut admin = connect(address).await;
        admin.prepare(1).await;
        let mut member = Member::join(address, "m").await;
        assert_eq!(member.fetch().await, [(0, 1)]);
        assert_eq!(member.acknowledge(0, ACCEPT).await, 0);
        let listed = ("g".to_owned(), "share".to_owned());
        assert_eq!(admin.group_types().await, [listed]);

        let request = ShareGroupDescribeRequest {
            group_ids: vec!["g".into()],
            ..ShareGroupDescribeRequest::default()
        };
        let key_and_version = (ShareGroupDescribeRequest::KEY, 1);
        let mut body = admin.call(key_and_version, |w| request.encode(w, 1)).await;
        let response = ShareGroupDescribeResponse::decode(&mut body, 1).unwrap();
        let group = &response.groups[0];
        assert_eq!((group.error_code, &*group.group_state), (0, "Stable"));
        let assigned = &group.members[0].assignment.topic_partitions[0];
        assert_eq!(&*assigned.topic_name, "orders");

        let as_consumer = admin.heartbeat(&consumer_groups::join_heartbeat()).await;
        assert_eq!(as_consumer.error_code, ErrorCode::GroupIdNotFound.code());
        assert_eq!(admin.delete_group().await, ErrorCode::NonEmptyGroup.code());
        let left = member.client.share_heartbeat("m", -1).await;
        assert_eq!((left.error_code, left.member_epoch), (0, -1));
        assert_eq!(admin.delete_group().await, 0);
        assert_eq!(admin.group_types().await, []);

        // A new group with the same name begins with the first record again.
        let mut member = Member::join(address, "m").await;
        assert_eq!(member.fetch().await, [(0, 1)]);
    });
}

#[test]
fn share_group_and_the_sqs_queue_of_another_topic_exclude_each_other() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut admin = connect(address).await;
        admin.prepare(1).await;
        let mut member = Member::join(address, "m").await;
        assert_eq!(member.fetch().await, [(0, 1)]);
        assert_eq!(member.acknowledge(0, ACCEPT).await, 0);

        admin.create("g").await;
        let every_topic = MetadataRequest {
            topics: None,
            ..MetadataRequest::default()
        };
        let mut topics = admin.ask(&every_topic).await.topics.into_iter();
        let own = topics.find(|it| it.name.as_deref() == Some("g")).unwrap();
        let queue = format!(
            "quipu.queue.{}",
            quipu_model::TopicId::from_bytes(own.topic_id)
        );
        admin
            .configure_group("quipu.label.sqs.CreatedTimestamp", "1")
            .await;
        assert_eq!(
            admin.try_to_configure_group(&queue, "g").await,
            ErrorCode::InvalidConfig.code()
        );

        assert_eq!(member.client.share_heartbeat("m", -1).await.error_code, 0);
        assert_eq!(admin.delete_group().await, 0);
        admin.configure_group(&queue, "g").await;
        let refused = admin.share_heartbeat("m", 0).await;
        assert_eq!(refused.error_code, ErrorCode::InvalidRequest.code());
        assert!(refused.error_message.unwrap().contains("SQS queue"));
    });
}

/// Starts a cluster of three nodes, whose ids are 1 to 3.
async fn start_cluster() -> Vec<Node> {
    let addresses = [(); 3].map(|()| quipu_tests::free_address().unwrap());
    let voters = (1..).zip(addresses).map(|(id, address)| NodeAddress {
        id: quipu_model::NodeId::new(id),
        address: address.to_string(),
    });
    let voters: Vec<_> = voters.collect();
    let mut nodes = Vec::new();
    for (voter, address) in voters.iter().zip(addresses) {
        let change = |config: &mut BrokerConfig| {
            config.node_id = voter.id;
            config.grpc_listen = address;
            config.membership = Membership::Voters(voters.clone());
        };
        nodes.push(Node::start(change, KafkaConfig::default()).await);
    }
    for node in &mut nodes {
        let (sender, ready) = tokio::sync::oneshot::channel();
        node.broker.attach(|api| async move {
            while !api.is_ready() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            sender.send(()).unwrap();
        });
        ready.await.unwrap();
    }
    nodes
}

#[test]
fn next_leader_knows_accepted_and_locked_records() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build();
    runtime.unwrap().block_on(async {
        let mut nodes = start_cluster().await;
        let (topic_id, leader) = connect(nodes[0].address).await.leader(-1).await;
        let mut admin = connect(nodes[leader - 1].address).await;
        admin
            .configure_group("share.auto.offset.reset", "earliest")
            .await;
        admin
            .configure_group("share.record.lock.duration.ms", "1000")
            .await;
        for _ in 0..3 {
            admin.produce(1, -1, "orders", batch("a")).await;
            assert_eq!(error_and_offset(admin.receive().await.1).0, 0);
        }
        let member = |client, id| Member {
            client,
            id,
            topic_id,
            epoch: 0,
        };
        let mut first = member(connect(nodes[leader - 1].address).await, "first");
        assert_eq!(first.fetch().await, [(0, 1), (1, 1), (2, 1)]);
        assert_eq!(first.acknowledge(0, ACCEPT).await, 0);

        nodes.remove(leader - 1).broker.shutdown().await.unwrap();
        let (_, next) = connect(nodes[0].address).await.leader(leader as i32).await;
        let next = next - 1 - usize::from(next > leader);
        let mut second = member(connect(nodes[next].address).await, "second");
        // The first member's locks must expire first.
        assert_eq!(second.fetch().await, [(1, 2), (2, 2)]);
        assert_eq!(second.acknowledge(1, ACCEPT).await, 0);
        for node in nodes {
            node.broker.shutdown().await.unwrap();
        }
    });
}
