//! The gRPC service `quipu.v1.Admin`.

use quipu_broker::{
    BrokerError, Reason,
    api::{NewTopic, QuotaChange, Resource, check_setting_name},
};
use quipu_model::{NodeId, Offset, PartitionId, acl::Operation};
use quipu_proto::v1::{
    AddPartitionsRequest, AddPartitionsResponse, AlterQuotaRequest, AlterQuotaResponse,
    AlterTopicConfigRequest, AlterTopicConfigResponse, CheckHealthRequest, CheckHealthResponse,
    CreateTopicRequest, CreateTopicResponse, DeleteRecordsRequest, DeleteRecordsResponse,
    DeleteTopicRequest, DeleteTopicResponse, DescribeClusterRequest, DescribeClusterResponse,
    DescribeTopicRequest, DescribeTopicResponse, DrainNodeRequest, DrainNodeResponse,
    ListQuotasRequest, ListQuotasResponse, ListTopicsRequest, ListTopicsResponse, Node,
    PlanRebalanceRequest, PlanRebalanceResponse, ReassignPartitionRequest,
    ReassignPartitionResponse, RemoveNodeRequest, RemoveNodeResponse, TransferLeaderRequest,
    TransferLeaderResponse, admin_server::Admin, change::Kind, delete_records_request::Before,
};
use tonic::{Request, Response, Status};

use crate::{
    convert,
    session::{accept, filtered},
};

/// Implements the admin API.
#[derive(Clone, Debug)]
pub(crate) struct AdminService;

/// Converts a number of a request, in which 0 means unset.
fn non_zero(value: u32) -> Option<u32> {
    (value > 0).then_some(value)
}

impl Admin for AdminService {
    async fn create_topic(
        &self,
        request: Request<CreateTopicRequest>,
    ) -> Result<Response<CreateTopicResponse>, Status> {
        let (session, request) = accept(request)?;
        let new = NewTopic {
            name: request.name,
            partitions: non_zero(request.partitions),
            replication_factor: non_zero(request.replication_factor),
            placement: Vec::new(),
            settings: request.config,
        };
        let topic = session.topics().create_topic(new).await?;
        Ok(Response::new(CreateTopicResponse {
            topic: Some(convert::topic(&session, &topic)),
        }))
    }

    async fn list_topics(
        &self,
        request: Request<ListTopicsRequest>,
    ) -> Result<Response<ListTopicsResponse>, Status> {
        let (session, request) = accept(request)?;
        let mut topics = session.topics().list()?;
        topics.retain(|topic| request.include_internal || !topic.name.is_internal());
        filtered(
            &session,
            ListTopicsResponse {
                topics: topics
                    .iter()
                    .map(|topic| convert::topic(&session, topic))
                    .collect(),
            },
        )
    }

    async fn describe_topic(
        &self,
        request: Request<DescribeTopicRequest>,
    ) -> Result<Response<DescribeTopicResponse>, Status> {
        let (session, request) = accept(request)?;
        let (topic, partitions) = match request.local {
            true => session.topics().describe_topic(&request.name)?,
            false => session.topics().measure_topic(&request.name).await?,
        };
        filtered(
            &session,
            DescribeTopicResponse {
                topic: Some(convert::topic(&session, &topic)),
                partitions: partitions
                    .into_iter()
                    .map(|it| convert::partition_description(session.listener(), it))
                    .collect(),
            },
        )
    }

    async fn alter_topic_config(
        &self,
        request: Request<AlterTopicConfigRequest>,
    ) -> Result<Response<AlterTopicConfigResponse>, Status> {
        let (session, request) = accept(request)?;
        session.check(Operation::AlterConfigs, Resource::Topic(&request.name))?;
        for name in &request.reset {
            check_setting_name(name).map_err(BrokerError::from)?;
        }
        let change = Kind::AlterTopic(request.clone());
        session.plans().require_harmless(change).await?;
        let topic = session
            .topics()
            .alter_topic(&request.name, request.set, request.reset)
            .await?;
        Ok(Response::new(AlterTopicConfigResponse {
            topic: Some(convert::topic(&session, &topic)),
        }))
    }

    async fn delete_topic(
        &self,
        request: Request<DeleteTopicRequest>,
    ) -> Result<Response<DeleteTopicResponse>, Status> {
        let (session, request) = accept(request)?;
        session.topics().delete_topic(&request.name).await?;
        Ok(Response::new(DeleteTopicResponse {}))
    }

    async fn describe_cluster(
        &self,
        request: Request<DescribeClusterRequest>,
    ) -> Result<Response<DescribeClusterResponse>, Status> {
        let (session, _) = accept(request)?;
        let cluster = session.cluster().describe();
        let loads = session.cluster().node_loads();
        let states = cluster.nodes.iter().map(|node| {
            let id = node.address.id;
            let load = loads.get(&id).copied().unwrap_or_default();
            // This node knows only its own problems.
            let problem = (id == session.node()).then(|| session.cluster().node_problem());
            convert::node_state(node, load, problem.flatten())
        });
        Ok(Response::new(DescribeClusterResponse {
            cluster_id: cluster.cluster_id,
            controller_id: cluster.controller.map_or(0, |node| node.get()),
            states: states.collect(),
            nodes: cluster
                .nodes
                .into_iter()
                .map(|node| Node::from(node.address))
                .collect(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }))
    }

    async fn check_health(
        &self,
        request: Request<CheckHealthRequest>,
    ) -> Result<Response<CheckHealthResponse>, Status> {
        let (session, _) = accept(request)?;
        let health = session.cluster().check_health().await?;
        Ok(Response::new(convert::health_response(health)))
    }

    async fn add_partitions(
        &self,
        request: Request<AddPartitionsRequest>,
    ) -> Result<Response<AddPartitionsResponse>, Status> {
        let (session, request) = accept(request)?;
        let change = Kind::AddPartitions(request.clone());
        session.plans().require_harmless(change).await?;
        let topic = session
            .topics()
            .add_partitions(&request.name, request.partitions, &[])
            .await?;
        Ok(Response::new(AddPartitionsResponse {
            topic: Some(convert::topic(&session, &topic)),
        }))
    }

    async fn reassign_partition(
        &self,
        request: Request<ReassignPartitionRequest>,
    ) -> Result<Response<ReassignPartitionResponse>, Status> {
        let (session, request) = accept(request)?;
        let partition = PartitionId::new(request.partition);
        let replicas: Vec<_> = request.replicas.into_iter().map(NodeId::new).collect();
        session
            .cluster()
            .reassign(&request.topic, partition, &replicas)
            .await?;
        Ok(Response::new(ReassignPartitionResponse {}))
    }

    async fn plan_rebalance(
        &self,
        request: Request<PlanRebalanceRequest>,
    ) -> Result<Response<PlanRebalanceResponse>, Status> {
        let (session, request) = accept(request)?;
        let plan = session
            .cluster()
            .plan_rebalance(request.leaders_only)
            .await?;
        Ok(Response::new(PlanRebalanceResponse {
            moves: plan.moves.iter().map(convert::planned_move).collect(),
            in_progress: plan.in_progress.iter().map(convert::planned_move).collect(),
        }))
    }

    async fn transfer_leader(
        &self,
        request: Request<TransferLeaderRequest>,
    ) -> Result<Response<TransferLeaderResponse>, Status> {
        let (session, request) = accept(request)?;
        let partition = PartitionId::new(request.partition);
        let to = NodeId::new(request.to);
        session
            .cluster()
            .transfer_leader(&request.topic, partition, to)
            .await?;
        Ok(Response::new(TransferLeaderResponse {}))
    }

    async fn delete_records(
        &self,
        request: Request<DeleteRecordsRequest>,
    ) -> Result<Response<DeleteRecordsResponse>, Status> {
        let (session, request) = accept(request)?;
        session.check(Operation::Delete, Resource::Topic(&request.topic))?;
        let before = match request.before {
            Some(Before::Offset(offset)) => Some(Offset::new(offset)),
            Some(Before::HighWatermark(_)) => None,
            None => {
                let message = "the request has no position to delete before: specify an offset or the high watermark".to_owned();
                return Err(BrokerError::new(Reason::InvalidRequest, message).into());
            }
        };
        let partition = PartitionId::new(request.partition);
        let deleting = session
            .records()
            .delete_records(&request.topic, partition, before);
        Ok(Response::new(DeleteRecordsResponse {
            log_start_offset: deleting.await?.get(),
        }))
    }

    async fn drain_node(
        &self,
        request: Request<DrainNodeRequest>,
    ) -> Result<Response<DrainNodeResponse>, Status> {
        let (session, request) = accept(request)?;
        session
            .cluster()
            .drain_node(NodeId::new(request.node_id))
            .await?;
        Ok(Response::new(DrainNodeResponse {}))
    }

    async fn remove_node(
        &self,
        request: Request<RemoveNodeRequest>,
    ) -> Result<Response<RemoveNodeResponse>, Status> {
        let (session, request) = accept(request)?;
        session
            .cluster()
            .remove_node(NodeId::new(request.node_id))
            .await?;
        Ok(Response::new(RemoveNodeResponse {}))
    }

    async fn alter_quota(
        &self,
        request: Request<AlterQuotaRequest>,
    ) -> Result<Response<AlterQuotaResponse>, Status> {
        let (session, request) = accept(request)?;
        let change = QuotaChange {
            user: request.user.map(Into::into),
            client_id: request.client_id,
            produce_bytes_per_second: request.produce_bytes_per_second,
            fetch_bytes_per_second: request.fetch_bytes_per_second,
        };
        let quota = session.cluster().alter_quota(change).await?.into();
        Ok(Response::new(AlterQuotaResponse { quota: Some(quota) }))
    }

    async fn list_quotas(
        &self,
        request: Request<ListQuotasRequest>,
    ) -> Result<Response<ListQuotasResponse>, Status> {
        let (session, _) = accept(request)?;
        let quotas = session
            .cluster()
            .quotas()?
            .into_iter()
            .filter_map(|quota| quota.for_bytes())
            .collect();
        Ok(Response::new(ListQuotasResponse { quotas }))
    }
}
