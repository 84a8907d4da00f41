//! The gRPC service `quipu.v1.Operations`.

use quipu_broker::api::{Phase, Survives};
use quipu_model::{NodeId, PartitionId};
use quipu_proto::v1::{
    AlterClusterConfigRequest, AlterClusterConfigResponse, AlterUsageQuotaResponse, BucketStatus,
    CancelDrainRequest, CancelDrainResponse, CatchUp, ClusterSetting, ConnectionQuota,
    CreateRestorePointRequest, DescribeActivityRequest, DescribeActivityResponse,
    DescribeBucketRequest, DescribeClusterConfigRequest, DescribeClusterConfigResponse,
    DescribeResilienceRequest, GroupOwner, ListCatchUpsRequest, ListCatchUpsResponse,
    ListTopicOwnersRequest, ListTopicOwnersResponse, ListUsageQuotasRequest, LostPartition,
    MoveProgress, NodeVerdict, ReclaimBucketRequest, ReclaimBucketResponse,
    RecoverPartitionsRequest, RecoverPartitionsResponse, ReleasePlacementRequest,
    ReleasePlacementResponse, RequestQuota, Resilience, RestorePointSummary, RestoreRequest,
    RestoreResponse, ReviewTopicRequest, ReviewTopicResponse, SetMaintenanceRequest,
    SetMaintenanceResponse, SetReplicationFactorRequest, SetReplicationFactorResponse, TopicOwner,
    UsageQuotas, VerifyBucketRequest, VerifyBucketResponse, change::Kind,
    operations_server::Operations,
};
use tonic::{Request, Response, Status};

use crate::session::accept;

#[derive(Clone, Debug)]
pub(crate) struct OperationsService;

fn numbers(nodes: &[NodeId]) -> Vec<u64> {
    nodes.iter().map(|node| node.get()).collect()
}

impl Operations for OperationsService {
    async fn describe_cluster_config(
        &self,
        request: Request<DescribeClusterConfigRequest>,
    ) -> Result<Response<DescribeClusterConfigResponse>, Status> {
        let (session, _) = accept(request)?;
        let settings = session.operations().settings()?.into_iter();
        let settings = settings.map(|it| ClusterSetting {
            name: it.key(),
            value: it.value,
            is_set: it.is_set,
        });
        Ok(Response::new(DescribeClusterConfigResponse {
            settings: settings.collect(),
        }))
    }

    async fn alter_cluster_config(
        &self,
        request: Request<AlterClusterConfigRequest>,
    ) -> Result<Response<AlterClusterConfigResponse>, Status> {
        let (session, mut request) = accept(request)?;
        if !(request.confirm_deletion || request.validate_only) {
            let change = Kind::AlterCluster(request.clone());
            session.plans().require_harmless(change).await?;
            request.confirm_deletion = true;
        }
        let shortened = session.operations().alter_config(request).await?;
        Ok(Response::new(AlterClusterConfigResponse {
            shortened_topics: shortened.iter().map(ToString::to_string).collect(),
        }))
    }

    async fn set_maintenance(
        &self,
        request: Request<SetMaintenanceRequest>,
    ) -> Result<Response<SetMaintenanceResponse>, Status> {
        let (session, request) = accept(request)?;
        let node = NodeId::new(request.node_id);
        if request.maintenance {
            let change = Kind::StartMaintenance(request.node_id);
            session.plans().require_harmless(change).await?;
        }
        session
            .operations()
            .set_maintenance(node, request.maintenance)
            .await?;
        Ok(Response::new(SetMaintenanceResponse {}))
    }

    async fn cancel_drain(
        &self,
        request: Request<CancelDrainRequest>,
    ) -> Result<Response<CancelDrainResponse>, Status> {
        let (session, request) = accept(request)?;
        session
            .cluster()
            .cancel_drain(NodeId::new(request.node_id))
            .await?;
        Ok(Response::new(CancelDrainResponse {}))
    }

    async fn release_placement(
        &self,
        request: Request<ReleasePlacementRequest>,
    ) -> Result<Response<ReleasePlacementResponse>, Status> {
        let (session, request) = accept(request)?;
        let partition = request.partition.map(PartitionId::new);
        session
            .operations()
            .release_placement(&request.topic, partition)
            .await?;
        Ok(Response::new(ReleasePlacementResponse {}))
    }

    async fn set_replication_factor(
        &self,
        request: Request<SetReplicationFactorRequest>,
    ) -> Result<Response<SetReplicationFactorResponse>, Status> {
        let (session, request) = accept(request)?;
        let setting = session
            .operations()
            .set_replication_factor(request.topic, request.replication_factor);
        let remaining_partitions = setting.await? as u64;
        Ok(Response::new(SetReplicationFactorResponse {
            remaining_partitions,
        }))
    }

    async fn describe_resilience(
        &self,
        request: Request<DescribeResilienceRequest>,
    ) -> Result<Response<Resilience>, Status> {
        let (session, _) = accept(request)?;
        let resilience = session.operations().resilience().await?;
        let nodes = resilience.nodes.into_iter().map(|(node, it)| NodeVerdict {
            node_id: node.get(),
            state: it.state.to_string(),
            must_run: it.must_run,
            lacks: it.lacks,
        });
        Ok(Response::new(Resilience {
            survives_any_node: resilience.survives >= Survives::AnyNode,
            survives_any_zone: resilience.survives >= Survives::AnyZone,
            reasons: resilience.reasons,
            leaderless_partitions: resilience.leaderless as u32,
            nodes: nodes.collect(),
        }))
    }

    async fn describe_activity(
        &self,
        request: Request<DescribeActivityRequest>,
    ) -> Result<Response<DescribeActivityResponse>, Status> {
        let (session, _) = accept(request)?;
        let activity = session.operations().activity().await?;
        let moves = activity.moves.iter().map(|it| MoveProgress {
            topic: it.topic.to_string(),
            partition: it.partition.get(),
            leaving: numbers(&it.leaving),
            joining: numbers(&it.joining),
            copied_bytes: it.copied_bytes,
            total_bytes: it.total_bytes,
        });
        Ok(Response::new(DescribeActivityResponse {
            moves: moves.collect(),
            notes: activity.notes,
            maintenance: numbers(&activity.maintenance),
        }))
    }

    async fn list_catch_ups(
        &self,
        request: Request<ListCatchUpsRequest>,
    ) -> Result<Response<ListCatchUpsResponse>, Status> {
        let (session, _) = accept(request)?;
        let all = session.operations().catch_ups().await?;
        let catch_ups = all.iter().map(|it| CatchUp {
            node_id: it.node.get(),
            kind: it.kind.name().to_owned(),
            remaining_bytes: it.remaining_bytes,
            bytes_per_second: it.bytes_per_second,
            limit: it.limit.map(|it| it.name().to_owned()),
            description: it.to_string(),
        });
        Ok(Response::new(ListCatchUpsResponse {
            catch_ups: catch_ups.collect(),
        }))
    }

    async fn recover_partitions(
        &self,
        request: Request<RecoverPartitionsRequest>,
    ) -> Result<Response<RecoverPartitionsResponse>, Status> {
        let (session, request) = accept(request)?;
        let lost = request.lost_nodes.into_iter().map(NodeId::new).collect();
        let partitions = session.operations().recover(lost, request.dry_run).await?;
        let partitions = partitions.iter().map(|it| LostPartition {
            topic: it.topic.to_string(),
            partition: it.partition.get(),
            survivors: numbers(&it.survivors),
            end_offset: it.end_offset.get(),
        });
        Ok(Response::new(RecoverPartitionsResponse {
            partitions: partitions.collect(),
        }))
    }

    async fn alter_request_quota(
        &self,
        request: Request<RequestQuota>,
    ) -> Result<Response<AlterUsageQuotaResponse>, Status> {
        let (session, quota) = accept(request)?;
        session.cluster().alter_request_quota(quota, false).await?;
        Ok(Response::new(AlterUsageQuotaResponse {}))
    }

    async fn alter_connection_quota(
        &self,
        request: Request<ConnectionQuota>,
    ) -> Result<Response<AlterUsageQuotaResponse>, Status> {
        let (session, quota) = accept(request)?;
        session
            .cluster()
            .alter_connection_quota(quota, false)
            .await?;
        Ok(Response::new(AlterUsageQuotaResponse {}))
    }

    async fn describe_bucket(
        &self,
        request: Request<DescribeBucketRequest>,
    ) -> Result<Response<BucketStatus>, Status> {
        let (session, _) = accept(request)?;
        Ok(Response::new(session.bucket().status().await?))
    }

    async fn create_restore_point(
        &self,
        request: Request<CreateRestorePointRequest>,
    ) -> Result<Response<RestorePointSummary>, Status> {
        let (session, _) = accept(request)?;
        Ok(Response::new(session.bucket().create_point().await?))
    }

    async fn verify_bucket(
        &self,
        request: Request<VerifyBucketRequest>,
    ) -> Result<Response<VerifyBucketResponse>, Status> {
        let (session, request) = accept(request)?;
        Ok(Response::new(session.bucket().verify(request).await?))
    }

    async fn restore(
        &self,
        request: Request<RestoreRequest>,
    ) -> Result<Response<RestoreResponse>, Status> {
        let (session, request) = accept(request)?;
        Ok(Response::new(session.bucket().restore(request).await?))
    }

    async fn force_restore(
        &self,
        request: Request<RestoreRequest>,
    ) -> Result<Response<RestoreResponse>, Status> {
        let (session, request) = accept(request)?;
        Ok(Response::new(
            session.bucket().force_restore(request).await?,
        ))
    }

    async fn reclaim_bucket(
        &self,
        request: Request<ReclaimBucketRequest>,
    ) -> Result<Response<ReclaimBucketResponse>, Status> {
        let (session, request) = accept(request)?;
        Ok(Response::new(session.bucket().reclaim(request).await?))
    }

    async fn review_topic(
        &self,
        request: Request<ReviewTopicRequest>,
    ) -> Result<Response<ReviewTopicResponse>, Status> {
        let (session, request) = accept(request)?;
        let warnings = session.topics().review(&request.topic, request.set)?;
        Ok(Response::new(ReviewTopicResponse { warnings }))
    }

    async fn list_topic_owners(
        &self,
        request: Request<ListTopicOwnersRequest>,
    ) -> Result<Response<ListTopicOwnersResponse>, Status> {
        let (session, _) = accept(request)?;
        let owners = session.topics().owners()?.into_iter();
        let owners = owners.map(|(topic, owner)| {
            let state = match owner.phase {
                Phase::Live => "live",
                Phase::Closed(_) => "deleting",
                Phase::Vacant => "deleted",
            };
            TopicOwner {
                topic: topic.to_string(),
                role: owner.role.as_str().to_owned(),
                has_messages: owner.role.has_messages(),
                state: state.to_owned(),
                description: owner.to_string(),
                name: owner.name,
            }
        });
        let groups = session.operations().amqp_groups().into_iter();
        Ok(Response::new(ListTopicOwnersResponse {
            groups: groups
                .map(|(group, name)| GroupOwner { group, name })
                .collect(),
            owners: owners.collect(),
        }))
    }

    async fn list_usage_quotas(
        &self,
        request: Request<ListUsageQuotasRequest>,
    ) -> Result<Response<UsageQuotas>, Status> {
        let (session, _) = accept(request)?;
        let quotas = session.cluster().quotas()?.into_iter();
        Ok(Response::new(UsageQuotas {
            requests: quotas.filter_map(|it| it.for_requests()).collect(),
            connections: session.cluster().connection_quotas()?,
        }))
    }
}
