//! A sample of each request. Some samples are invalid, because authorization precedes validation.

use quipu_model::acl::ResourceType;

use super::{TlsClient, add, build};
use crate::{
    tests::batch,
    wire::{
        Text, Uuid,
        messages::{
            alter_client_quotas_request::AlterClientQuotasRequest,
            alter_configs_request::AlterConfigsRequest,
            alter_partition_reassignments_request::AlterPartitionReassignmentsRequest,
            alter_share_group_offsets_request::AlterShareGroupOffsetsRequest,
            alter_user_scram_credentials_request::AlterUserScramCredentialsRequest,
            consumer_group_describe_request::ConsumerGroupDescribeRequest,
            consumer_group_heartbeat_request::ConsumerGroupHeartbeatRequest,
            create_acls_request::CreateAclsRequest,
            create_partitions_request::CreatePartitionsRequest,
            create_topics_request::CreateTopicsRequest, delete_acls_request::DeleteAclsRequest,
            delete_groups_request::DeleteGroupsRequest,
            delete_records_request::DeleteRecordsRequest,
            delete_share_group_offsets_request::DeleteShareGroupOffsetsRequest,
            delete_topics_request::DeleteTopicsRequest, describe_acls_request::DescribeAclsRequest,
            describe_client_quotas_request::DescribeClientQuotasRequest,
            describe_cluster_request::DescribeClusterRequest,
            describe_configs_request::DescribeConfigsRequest,
            describe_groups_request::DescribeGroupsRequest,
            describe_log_dirs_request::DescribeLogDirsRequest,
            describe_quorum_request::DescribeQuorumRequest,
            describe_share_group_offsets_request::DescribeShareGroupOffsetsRequest,
            describe_topic_partitions_request::DescribeTopicPartitionsRequest,
            describe_user_scram_credentials_request::DescribeUserScramCredentialsRequest,
            elect_leaders_request::ElectLeadersRequest, fetch_request::FetchRequest,
            find_coordinator_request::FindCoordinatorRequest, heartbeat_request::HeartbeatRequest,
            incremental_alter_configs_request::IncrementalAlterConfigsRequest,
            init_producer_id_request::InitProducerIdRequest, join_group_request::JoinGroupRequest,
            leave_group_request::LeaveGroupRequest,
            list_config_resources_request::ListConfigResourcesRequest,
            list_groups_request::ListGroupsRequest, list_offsets_request::ListOffsetsRequest,
            list_partition_reassignments_request::ListPartitionReassignmentsRequest,
            metadata_request::MetadataRequest, offset_commit_request::OffsetCommitRequest,
            offset_delete_request::OffsetDeleteRequest, offset_fetch_request::OffsetFetchRequest,
            offset_for_leader_epoch_request::OffsetForLeaderEpochRequest,
            produce_request::ProduceRequest, share_acknowledge_request::ShareAcknowledgeRequest,
            share_fetch_request::ShareFetchRequest,
            share_group_describe_request::ShareGroupDescribeRequest,
            share_group_heartbeat_request::ShareGroupHeartbeatRequest,
            sync_group_request::SyncGroupRequest,
        },
    },
};

/// The resources that the samples name.
#[derive(Clone)]
pub(super) struct Target {
    pub(super) topic: &'static str,
    pub(super) id: Uuid,
    pub(super) group: &'static str,
    pub(super) share_group: &'static str,
    pub(super) transactional_id: &'static str,
    pub(super) member: String,
    /// The type of resource in requests for settings.
    pub(super) configured: ResourceType,
}

impl Target {
    /// Creates the topic and the groups unless they exist.
    pub(super) async fn create(admin: &mut TlsClient) -> Self {
        let mut target = Self {
            topic: "orders",
            id: Uuid::default(),
            group: "office",
            share_group: "operators",
            transactional_id: "outbox",
            member: "m".to_owned(),
            configured: ResourceType::Topic,
        };
        target.id = admin.ask_until_ok(&metadata(&target)).await.topics[0].topic_id;
        admin.ask_until_ok(&offset_commit(&target)).await;
        admin
            .ask_until_ok(&alter_share_group_offsets(&target))
            .await;
        target
    }

    /// Returns a target with names that no resource has.
    pub(super) fn missing(&self) -> Self {
        Self {
            topic: "other",
            group: "other",
            share_group: "other",
            transactional_id: "other",
            ..self.clone()
        }
    }

    fn config_resource(&self) -> (i8, Text) {
        match self.configured {
            ResourceType::Topic => (2, self.topic.into()),
            ResourceType::Group => (32, self.share_group.into()),
            _ => (4, "1".into()),
        }
    }
}

pub(super) fn produce(t: &Target) -> ProduceRequest {
    build(|r: &mut ProduceRequest| {
        r.acks = -1;
        r.timeout_ms = 30_000;
        let topic = add(&mut r.topic_data);
        topic.name = t.topic.into();
        topic.topic_id = t.id;
        add(&mut topic.partition_data).records = Some(batch("a"));
    })
}

pub(super) fn init_producer_id(_: &Target) -> InitProducerIdRequest {
    build(|r: &mut InitProducerIdRequest| {
        r.transactional_id = None;
    })
}

pub(super) fn fetch(t: &Target) -> FetchRequest {
    build(|r: &mut FetchRequest| {
        let topic = add(&mut r.topics);
        topic.topic = t.topic.into();
        topic.topic_id = t.id;
        add(&mut topic.partitions).partition_max_bytes = 1024;
    })
}

pub(super) fn list_offsets(t: &Target) -> ListOffsetsRequest {
    build(|r: &mut ListOffsetsRequest| {
        let topic = add(&mut r.topics);
        topic.name = t.topic.into();
        add(&mut topic.partitions);
    })
}

pub(super) fn offset_for_leader_epoch(t: &Target) -> OffsetForLeaderEpochRequest {
    build(|r: &mut OffsetForLeaderEpochRequest| {
        let topic = add(&mut r.topics);
        topic.topic = t.topic.into();
        add(&mut topic.partitions);
    })
}

pub(super) fn delete_records(t: &Target) -> DeleteRecordsRequest {
    build(|r: &mut DeleteRecordsRequest| {
        let topic = add(&mut r.topics);
        topic.name = t.topic.into();
        add(&mut topic.partitions);
    })
}

pub(super) fn metadata(t: &Target) -> MetadataRequest {
    build(|r: &mut MetadataRequest| {
        add(r.topics.insert(Vec::new())).name = Some(t.topic.into());
    })
}

pub(super) fn describe_topic_partitions(t: &Target) -> DescribeTopicPartitionsRequest {
    build(|r: &mut DescribeTopicPartitionsRequest| {
        add(&mut r.topics).name = t.topic.into();
    })
}

pub(super) fn create_topics(t: &Target) -> CreateTopicsRequest {
    build(|r: &mut CreateTopicsRequest| {
        let topic = add(&mut r.topics);
        topic.name = t.topic.into();
        (topic.num_partitions, topic.replication_factor) = (1, 1);
    })
}

pub(super) fn create_partitions(t: &Target) -> CreatePartitionsRequest {
    build(|r: &mut CreatePartitionsRequest| {
        add(&mut r.topics).name = t.topic.into();
    })
}

pub(super) fn delete_topics(t: &Target) -> DeleteTopicsRequest {
    build(|r: &mut DeleteTopicsRequest| {
        r.topic_names = vec![t.topic.into()];
        add(&mut r.topics).topic_id = t.id;
    })
}

pub(super) fn find_coordinator(t: &Target) -> FindCoordinatorRequest {
    build(|r: &mut FindCoordinatorRequest| {
        r.key = t.group.into();
        r.coordinator_keys = vec![t.group.into()];
    })
}

pub(super) fn join_group(t: &Target) -> JoinGroupRequest {
    build(|r: &mut JoinGroupRequest| {
        r.group_id = t.group.into();
    })
}

pub(super) fn sync_group(t: &Target) -> SyncGroupRequest {
    build(|r: &mut SyncGroupRequest| {
        r.group_id = t.group.into();
    })
}

pub(super) fn heartbeat(t: &Target) -> HeartbeatRequest {
    build(|r: &mut HeartbeatRequest| {
        r.group_id = t.group.into();
    })
}

pub(super) fn leave_group(t: &Target) -> LeaveGroupRequest {
    build(|r: &mut LeaveGroupRequest| {
        r.group_id = t.group.into();
    })
}

pub(super) fn consumer_group_heartbeat(t: &Target) -> ConsumerGroupHeartbeatRequest {
    build(|r: &mut ConsumerGroupHeartbeatRequest| {
        r.group_id = t.group.into();
        r.member_id = "m".into();
        r.member_epoch = 5;
        r.subscribed_topic_names = Some(vec![t.topic.into()]);
    })
}

pub(super) fn offset_commit(t: &Target) -> OffsetCommitRequest {
    build(|r: &mut OffsetCommitRequest| {
        r.group_id = t.group.into();
        let topic = add(&mut r.topics);
        topic.name = t.topic.into();
        topic.topic_id = t.id;
        add(&mut topic.partitions);
    })
}

pub(super) fn offset_fetch(t: &Target) -> OffsetFetchRequest {
    build(|r: &mut OffsetFetchRequest| {
        r.group_id = t.group.into();
        let topic = add(r.topics.insert(Vec::new()));
        topic.name = t.topic.into();
        topic.partition_indexes = vec![0];
        let group = add(&mut r.groups);
        group.group_id = t.group.into();
        let topic = add(group.topics.insert(Vec::new()));
        topic.name = t.topic.into();
        topic.topic_id = t.id;
        topic.partition_indexes = vec![0];
    })
}

pub(super) fn offset_delete(t: &Target) -> OffsetDeleteRequest {
    build(|r: &mut OffsetDeleteRequest| {
        r.group_id = t.group.into();
        let topic = add(&mut r.topics);
        topic.name = t.topic.into();
        add(&mut topic.partitions);
    })
}

pub(super) fn list_groups(_: &Target) -> ListGroupsRequest {
    ListGroupsRequest::default()
}

pub(super) fn describe_groups(t: &Target) -> DescribeGroupsRequest {
    build(|r: &mut DescribeGroupsRequest| {
        r.groups = vec![t.group.into()];
    })
}

pub(super) fn consumer_group_describe(t: &Target) -> ConsumerGroupDescribeRequest {
    build(|r: &mut ConsumerGroupDescribeRequest| {
        r.group_ids = vec![t.group.into()];
    })
}

pub(super) fn delete_groups(t: &Target) -> DeleteGroupsRequest {
    build(|r: &mut DeleteGroupsRequest| {
        r.groups_names = vec![t.group.into(), t.share_group.into()];
    })
}

pub(super) fn share_group_heartbeat(t: &Target) -> ShareGroupHeartbeatRequest {
    build(|r: &mut ShareGroupHeartbeatRequest| {
        r.group_id = t.share_group.into();
        r.member_id = "m".into();
        r.member_epoch = 5;
        r.subscribed_topic_names = Some(vec![t.topic.into()]);
    })
}

pub(super) fn share_group_describe(t: &Target) -> ShareGroupDescribeRequest {
    build(|r: &mut ShareGroupDescribeRequest| {
        r.group_ids = vec![t.share_group.into()];
    })
}

pub(super) fn share_fetch(t: &Target) -> ShareFetchRequest {
    build(|r: &mut ShareFetchRequest| {
        r.max_records = 1;
        r.group_id = Some(t.share_group.into());
        r.member_id = Some(t.member.as_str().into());
        let topic = add(&mut r.topics);
        topic.topic_id = t.id;
        add(&mut topic.partitions);
    })
}

pub(super) fn share_acknowledge(t: &Target) -> ShareAcknowledgeRequest {
    build(|r: &mut ShareAcknowledgeRequest| {
        r.share_session_epoch = 1;
        r.group_id = Some(t.share_group.into());
        r.member_id = Some(t.member.as_str().into());
        let topic = add(&mut r.topics);
        topic.topic_id = t.id;
        add(&mut add(&mut topic.partitions).acknowledgement_batches).acknowledge_types = vec![1];
    })
}

pub(super) fn describe_share_group_offsets(t: &Target) -> DescribeShareGroupOffsetsRequest {
    build(|r: &mut DescribeShareGroupOffsetsRequest| {
        let group = add(&mut r.groups);
        group.group_id = t.share_group.into();
        let topic = add(group.topics.insert(Vec::new()));
        topic.topic_name = t.topic.into();
        add(&mut topic.partitions);
    })
}

pub(super) fn alter_share_group_offsets(t: &Target) -> AlterShareGroupOffsetsRequest {
    build(|r: &mut AlterShareGroupOffsetsRequest| {
        r.group_id = t.share_group.into();
        let topic = add(&mut r.topics);
        topic.topic_name = t.topic.into();
        add(&mut topic.partitions);
    })
}

pub(super) fn delete_share_group_offsets(t: &Target) -> DeleteShareGroupOffsetsRequest {
    build(|r: &mut DeleteShareGroupOffsetsRequest| {
        r.group_id = t.share_group.into();
        add(&mut r.topics).topic_name = t.topic.into();
    })
}

pub(super) fn describe_cluster(_: &Target) -> DescribeClusterRequest {
    DescribeClusterRequest::default()
}

pub(super) fn describe_log_dirs(_: &Target) -> DescribeLogDirsRequest {
    build(|r: &mut DescribeLogDirsRequest| {
        r.topics = None;
    })
}

pub(super) fn describe_quorum(_: &Target) -> DescribeQuorumRequest {
    build(|r: &mut DescribeQuorumRequest| {
        let topic = add(&mut r.topics);
        topic.topic_name = "__cluster_metadata".into();
        add(&mut topic.partitions);
    })
}

pub(super) fn list_config_resources(_: &Target) -> ListConfigResourcesRequest {
    ListConfigResourcesRequest::default()
}

pub(super) fn elect_leaders(t: &Target) -> ElectLeadersRequest {
    build(|r: &mut ElectLeadersRequest| {
        let topic = add(r.topic_partitions.insert(Vec::new()));
        topic.topic = t.topic.into();
        add(&mut topic.partitions);
    })
}

pub(super) fn alter_partition_reassignments(t: &Target) -> AlterPartitionReassignmentsRequest {
    build(|r: &mut AlterPartitionReassignmentsRequest| {
        let topic = add(&mut r.topics);
        topic.name = t.topic.into();
        add(&mut topic.partitions);
    })
}

pub(super) fn list_partition_reassignments(_: &Target) -> ListPartitionReassignmentsRequest {
    ListPartitionReassignmentsRequest::default()
}

pub(super) fn describe_client_quotas(_: &Target) -> DescribeClientQuotasRequest {
    DescribeClientQuotasRequest::default()
}

pub(super) fn alter_client_quotas(_: &Target) -> AlterClientQuotasRequest {
    build(|r: &mut AlterClientQuotasRequest| {
        add(&mut r.entries);
    })
}

pub(super) fn describe_acls(_: &Target) -> DescribeAclsRequest {
    DescribeAclsRequest::default()
}

pub(super) fn create_acls(_: &Target) -> CreateAclsRequest {
    build(|r: &mut CreateAclsRequest| {
        add(&mut r.creations);
    })
}

pub(super) fn delete_acls(_: &Target) -> DeleteAclsRequest {
    build(|r: &mut DeleteAclsRequest| {
        add(&mut r.filters);
    })
}

pub(super) fn describe_user_scram_credentials(_: &Target) -> DescribeUserScramCredentialsRequest {
    DescribeUserScramCredentialsRequest::default()
}

pub(super) fn alter_user_scram_credentials(_: &Target) -> AlterUserScramCredentialsRequest {
    build(|r: &mut AlterUserScramCredentialsRequest| {
        add(&mut r.deletions);
    })
}

pub(super) fn describe_configs(t: &Target) -> DescribeConfigsRequest {
    build(|r: &mut DescribeConfigsRequest| {
        let resource = add(&mut r.resources);
        (resource.resource_type, resource.resource_name) = t.config_resource();
    })
}

pub(super) fn alter_configs(t: &Target) -> AlterConfigsRequest {
    build(|r: &mut AlterConfigsRequest| {
        let resource = add(&mut r.resources);
        (resource.resource_type, resource.resource_name) = t.config_resource();
    })
}

pub(super) fn incremental_alter_configs(t: &Target) -> IncrementalAlterConfigsRequest {
    build(|r: &mut IncrementalAlterConfigsRequest| {
        let resource = add(&mut r.resources);
        (resource.resource_type, resource.resource_name) = t.config_resource();
    })
}
