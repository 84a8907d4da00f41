//! The unary methods that the client calls.

use prost::Message;
use quipu_proto::v1;

use super::Method;

/// Declares a module for each service, with a static for each method. A static, unlike a constant,
/// keeps the code of its encoder and decoder in this crate.
macro_rules! services {
    ($($module:ident = $service:literal {
        $($name:ident = $method:literal($request:ident) -> $response:ident;)*
    })*) => {
        $(pub(crate) mod $module {
            use super::*;
            $(pub(crate) static $name: Method<v1::$request, v1::$response> = Method {
                path: concat!("/quipu.v1.", $service, "/", $method),
                encode: Message::encode_to_vec,
                decode: Message::decode,
            };)*
        })*

        /// The service, name, request and response of each method.
        #[cfg(test)]
        const DECLARED: &[[&str; 4]] = &[
            $($([$service, $method, stringify!($request), stringify!($response)],)*)*
        ];
    };
}

services! {
    access = "Access" {
        ALTER_USER = "AlterUser"(AlterUserRequest) -> AlterUserResponse;
        DELETE_USER = "DeleteUser"(DeleteUserRequest) -> DeleteUserResponse;
        LIST_USERS = "ListUsers"(ListUsersRequest) -> ListUsersResponse;
        CREATE_ACLS = "CreateAcls"(AclList) -> CreateAclsResponse;
        DELETE_ACLS = "DeleteAcls"(AclList) -> AclList;
        LIST_ACLS = "ListAcls"(ListAclsRequest) -> AclList;
        REVIEW_ACLS = "ReviewAcls"(AclList) -> ReviewAclsResponse;
        CHECK_ACCESS = "CheckAccess"(CheckAccessRequest) -> CheckAccessResponse;
        LIST_HISTORY = "ListHistory"(ListHistoryRequest) -> ListHistoryResponse;
    }
    admin = "Admin" {
        CREATE_TOPIC = "CreateTopic"(CreateTopicRequest) -> CreateTopicResponse;
        LIST_TOPICS = "ListTopics"(ListTopicsRequest) -> ListTopicsResponse;
        DESCRIBE_TOPIC = "DescribeTopic"(DescribeTopicRequest) -> DescribeTopicResponse;
        ALTER_TOPIC_CONFIG = "AlterTopicConfig"(AlterTopicConfigRequest) -> AlterTopicConfigResponse;
        DELETE_TOPIC = "DeleteTopic"(DeleteTopicRequest) -> DeleteTopicResponse;
        DESCRIBE_CLUSTER = "DescribeCluster"(DescribeClusterRequest) -> DescribeClusterResponse;
        CHECK_HEALTH = "CheckHealth"(CheckHealthRequest) -> CheckHealthResponse;
        ADD_PARTITIONS = "AddPartitions"(AddPartitionsRequest) -> AddPartitionsResponse;
        REASSIGN_PARTITION = "ReassignPartition"(ReassignPartitionRequest) -> ReassignPartitionResponse;
        TRANSFER_LEADER = "TransferLeader"(TransferLeaderRequest) -> TransferLeaderResponse;
        DELETE_RECORDS = "DeleteRecords"(DeleteRecordsRequest) -> DeleteRecordsResponse;
        PLAN_REBALANCE = "PlanRebalance"(PlanRebalanceRequest) -> PlanRebalanceResponse;
        DRAIN_NODE = "DrainNode"(DrainNodeRequest) -> DrainNodeResponse;
        REMOVE_NODE = "RemoveNode"(RemoveNodeRequest) -> RemoveNodeResponse;
        ALTER_QUOTA = "AlterQuota"(AlterQuotaRequest) -> AlterQuotaResponse;
        LIST_QUOTAS = "ListQuotas"(ListQuotasRequest) -> ListQuotasResponse;
    }
    amqp = "Amqp" {
        DESCRIBE_AMQP = "DescribeAmqp"(DescribeAmqpRequest) -> DescribeAmqpResponse;
        IMPORT_AMQP = "ImportAmqp"(ImportAmqpRequest) -> ImportAmqpResponse;
    }
    groups = "Groups" {
        FIND_COORDINATOR = "FindCoordinator"(FindCoordinatorRequest) -> FindCoordinatorResponse;
        COMMIT_OFFSETS = "CommitOffsets"(CommitOffsetsRequest) -> CommitOffsetsResponse;
        FETCH_OFFSETS = "FetchOffsets"(FetchOffsetsRequest) -> FetchOffsetsResponse;
        DELETE_OFFSETS = "DeleteOffsets"(DeleteOffsetsRequest) -> DeleteOffsetsResponse;
        LIST_GROUPS = "ListGroups"(ListGroupsRequest) -> ListGroupsResponse;
        DESCRIBE_GROUP = "DescribeGroup"(DescribeGroupRequest) -> DescribeGroupResponse;
        DELETE_GROUP = "DeleteGroup"(DeleteGroupRequest) -> DeleteGroupResponse;
    }
    log = "Log" {
        PRODUCE = "Produce"(ProduceRequest) -> ProduceResponse;
        FETCH = "Fetch"(FetchRequest) -> FetchResponse;
        LIST_OFFSETS = "ListOffsets"(ListOffsetsRequest) -> ListOffsetsResponse;
        INIT_PRODUCER_ID = "InitProducerId"(InitProducerIdRequest) -> InitProducerIdResponse;
    }
    mirrors = "Mirrors" {
        CREATE_MIRROR = "CreateMirror"(CreateMirrorRequest) -> MirrorPlan;
        DESCRIBE_MIRRORS = "DescribeMirrors"(DescribeMirrorsRequest) -> DescribeMirrorsResponse;
        CHANGE_MIRROR = "ChangeMirror"(ChangeMirrorRequest) -> MirrorStatus;
        RECONFIGURE_MIRROR = "ReconfigureMirror"(ReconfigureMirrorRequest) -> MirrorStatus;
        REVIEW_PROMOTION = "ReviewPromotion"(ReviewPromotionRequest) -> PromotionReview;
        FETCH_LATE_RECORDS = "FetchLateRecords"(FetchLateRecordsRequest) -> FetchLateRecordsResponse;
        VERIFY_MIRROR = "VerifyMirror"(VerifyMirrorRequest) -> VerifyMirrorResponse;
    }
    monitor = "Monitor" {
        READ_STATISTICS = "ReadStatistics"(ReadStatisticsRequest) -> NodeStatistics;
        READ_HISTORY = "ReadHistory"(ReadHistoryRequest) -> ReadHistoryResponse;
        READ_GROUP_HISTORY = "ReadGroupHistory"(ReadGroupHistoryRequest) -> ReadHistoryResponse;
        READ_QUEUE_CONSUMERS = "ReadQueueConsumers"(ReadQueueConsumersRequest) -> ReadQueueConsumersResponse;
        READ_EVENTS = "ReadEvents"(ReadEventsRequest) -> ReadEventsResponse;
    }
    operations = "Operations" {
        DESCRIBE_CLUSTER_CONFIG = "DescribeClusterConfig"(DescribeClusterConfigRequest) -> DescribeClusterConfigResponse;
        ALTER_CLUSTER_CONFIG = "AlterClusterConfig"(AlterClusterConfigRequest) -> AlterClusterConfigResponse;
        SET_MAINTENANCE = "SetMaintenance"(SetMaintenanceRequest) -> SetMaintenanceResponse;
        DESCRIBE_RESILIENCE = "DescribeResilience"(DescribeResilienceRequest) -> Resilience;
        RELEASE_PLACEMENT = "ReleasePlacement"(ReleasePlacementRequest) -> ReleasePlacementResponse;
        SET_REPLICATION_FACTOR = "SetReplicationFactor"(SetReplicationFactorRequest) -> SetReplicationFactorResponse;
        CANCEL_DRAIN = "CancelDrain"(CancelDrainRequest) -> CancelDrainResponse;
        ALTER_REQUEST_QUOTA = "AlterRequestQuota"(RequestQuota) -> AlterUsageQuotaResponse;
        ALTER_CONNECTION_QUOTA = "AlterConnectionQuota"(ConnectionQuota) -> AlterUsageQuotaResponse;
        LIST_USAGE_QUOTAS = "ListUsageQuotas"(ListUsageQuotasRequest) -> UsageQuotas;
        DESCRIBE_ACTIVITY = "DescribeActivity"(DescribeActivityRequest) -> DescribeActivityResponse;
        LIST_CATCH_UPS = "ListCatchUps"(ListCatchUpsRequest) -> ListCatchUpsResponse;
        RECOVER_PARTITIONS = "RecoverPartitions"(RecoverPartitionsRequest) -> RecoverPartitionsResponse;
        DESCRIBE_BUCKET = "DescribeBucket"(DescribeBucketRequest) -> BucketStatus;
        CREATE_RESTORE_POINT = "CreateRestorePoint"(CreateRestorePointRequest) -> RestorePointSummary;
        VERIFY_BUCKET = "VerifyBucket"(VerifyBucketRequest) -> VerifyBucketResponse;
        RESTORE = "Restore"(RestoreRequest) -> RestoreResponse;
        FORCE_RESTORE = "ForceRestore"(RestoreRequest) -> RestoreResponse;
        RECLAIM_BUCKET = "ReclaimBucket"(ReclaimBucketRequest) -> ReclaimBucketResponse;
        REVIEW_TOPIC = "ReviewTopic"(ReviewTopicRequest) -> ReviewTopicResponse;
        LIST_TOPIC_OWNERS = "ListTopicOwners"(ListTopicOwnersRequest) -> ListTopicOwnersResponse;
    }
    queue = "Queue" {
        CREATE_QUEUE = "CreateQueue"(CreateQueueRequest) -> CreateQueueResponse;
        LIST_QUEUES = "ListQueues"(ListQueuesRequest) -> ListQueuesResponse;
        DESCRIBE_QUEUE = "DescribeQueue"(QueueName) -> QueueDescription;
        PURGE_QUEUE = "PurgeQueue"(QueueName) -> PurgeQueueResponse;
        DELETE_QUEUE = "DeleteQueue"(QueueName) -> DeleteQueueResponse;
        SETTLE = "Settle"(SettleRequest) -> SettleResponse;
        LIST_PENDING = "ListPending"(ListPendingRequest) -> ListPendingResponse;
        CLAIM = "Claim"(ClaimRequest) -> QueueMessage;
        LIST_FINISHED = "ListFinished"(ListFinishedRequest) -> ListFinishedResponse;
        REMOVE_MESSAGES = "RemoveMessages"(RemoveMessagesRequest) -> RemoveMessagesResponse;
        CREATE_SCHEDULE = "CreateSchedule"(CreateScheduleRequest) -> CreateScheduleResponse;
        LIST_SCHEDULES = "ListSchedules"(ListSchedulesRequest) -> ListSchedulesResponse;
        LIST_ONE_TIME_SCHEDULES = "ListOneTimeSchedules"(ListOneTimeSchedulesRequest) -> ListOneTimeSchedulesResponse;
        DELETE_SCHEDULE = "DeleteSchedule"(DeleteScheduleRequest) -> DeleteScheduleResponse;
        CREATE_SUBSCRIPTION = "CreateSubscription"(CreateSubscriptionRequest) -> CreateSubscriptionResponse;
        LIST_SUBSCRIPTIONS = "ListSubscriptions"(ListSubscriptionsRequest) -> ListSubscriptionsResponse;
        DELETE_SUBSCRIPTION = "DeleteSubscription"(QueueName) -> DeleteQueueResponse;
    }
    dead_letters = "DeadLetters" {
        REDRIVE = "Redrive"(RedriveRequest) -> RedriveResponse;
    }
    plans = "Plans" {
        PREPARE = "Prepare"(Change) -> Plan;
        APPLY = "Apply"(Plan) -> Applied;
    }
    records = "Records" {
        READ_KEY = "ReadKey"(ReadKeyRequest) -> ReadKeyResponse;
        APPEND_TO_KEY = "AppendToKey"(AppendToKeyRequest) -> AppendToKeyResponse;
    }
    repairs = "Repairs" {
        PLAN_SALVAGE = "PlanSalvage"(PlanSalvageRequest) -> SalvagePlan;
        SALVAGE = "Salvage"(SalvagePlan) -> SalvageResponse;
    }
    schemas = "Schemas" {
        LIST_SCHEMAS = "ListSchemas"(ListSchemasRequest) -> ListSchemasResponse;
        GET_SCHEMA = "GetSchema"(GetSchemaRequest) -> GetSchemaResponse;
        REGISTER_SCHEMA = "RegisterSchema"(RegisterSchemaRequest) -> RegisterSchemaResponse;
        CHECK_SCHEMA = "CheckSchema"(CheckSchemaRequest) -> CheckSchemaResponse;
        DELETE_SCHEMAS = "DeleteSchemas"(DeleteSchemasRequest) -> DeleteSchemasResponse;
        CONFIGURE_SCHEMAS = "ConfigureSchemas"(ConfigureSchemasRequest) -> ConfigureSchemasResponse;
    }
    transactions = "Transactions" {
        INIT = "Init"(InitTransactionsRequest) -> InitTransactionsResponse;
        END = "End"(EndTransactionRequest) -> EndTransactionResponse;
        DESCRIBE = "Describe"(DescribeTransactionRequest) -> DescribeTransactionResponse;
        LIST = "List"(ListTransactionsRequest) -> ListTransactionsResponse;
        ABORT = "Abort"(AbortTransactionRequest) -> AbortTransactionResponse;
        LIST_OPEN = "ListOpen"(ListOpenRequest) -> ListOpenResponse;
        ABORT_HANGING = "AbortHanging"(AbortHangingRequest) -> AbortHangingResponse;
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use prost_types::FileDescriptorSet;

    use super::DECLARED;

    #[test]
    fn methods_match_the_proto_files() {
        let files = FileDescriptorSet::decode(quipu_proto::FILE_DESCRIPTOR_SET).unwrap();
        let public = files.file.iter().filter(|it| it.package() == "quipu.v1");
        let mut unary = Vec::new();
        for service in public.flat_map(|file| &file.service) {
            for it in &service.method {
                if !it.client_streaming() && !it.server_streaming() {
                    let names = [service.name(), it.name(), it.input_type(), it.output_type()];
                    unary.push(names.map(|name| name.trim_start_matches(".quipu.v1.")));
                }
            }
        }
        for method in DECLARED {
            assert!(unary.contains(method), "{method:?} is not in proto/");
        }
    }
}
