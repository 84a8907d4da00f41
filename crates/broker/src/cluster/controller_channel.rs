//! Forwards metadata changes to the controller on another node.

use std::sync::Arc;

use quipu_metadata::{
    BrokerError, ControllerChannel, NodeAddress, QuorumLost, Reason, unused_node_id,
};
use quipu_model::{NodeId, TopicId};
use quipu_node::{Node, NodeAddresses, PROPAGATION_TIMEOUT, PeerConnections};
use quipu_proto::{
    peer::v1::{
        ChangeRequest, ChangeResponse, CheckRevisionRequest, CheckRevisionResponse,
        FindNodeIdRequest, FindNodeIdResponse, ListMembersRequest, ListMembersResponse,
        WaitAppliedRequest, WaitAppliedResponse, change_request::Change,
        controller_client::ControllerClient, controller_server::Controller as ControllerApi,
    },
    v1,
};
use quipu_storage::Revision;
use quipu_transport::peer::{Host, Rejection};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::{Request, Response, Status};

use super::{host::NodeHost, revisions::older_copy_error};

/// Sends metadata changes to the gRPC listeners of other nodes.
#[derive(Debug)]
pub(crate) struct GrpcControllerChannel {
    pub(crate) node_addresses: Arc<NodeAddresses>,
    pub(crate) connections: PeerConnections,
}

#[tonic::async_trait]
impl ControllerChannel for GrpcControllerChannel {
    fn address_of(&self, node: NodeId) -> Option<NodeAddress> {
        // A controller that has moved can be elected before its new address is registered.
        self.node_addresses.link_address(node)
    }

    fn unreachable_nodes(&self) -> Vec<NodeId> {
        let others = self.node_addresses.others().into_keys();
        others
            .filter(|node| !self.node_addresses.is_reachable(*node))
            .collect()
    }

    fn lost_quorum(&self, voters: &[NodeId]) -> Option<QuorumLost> {
        self.node_addresses.lost_quorum(voters)
    }

    async fn send_change(
        &self,
        address: &str,
        request: ChangeRequest,
        deadline: Instant,
    ) -> Result<ChangeResponse, BrokerError> {
        // Nothing was sent yet, so the caller may try another node.
        let channel = self
            .connections
            .connect(address, deadline)
            .await
            .map_err(|error| {
                BrokerError::new(
                    Reason::NotLeader,
                    format!("cannot connect to {address}: {error}"),
                )
            })?;
        let mut client = ControllerClient::new(channel);
        match timeout_at(deadline, client.change(request)).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(BrokerError::indefinite(
                Reason::TimedOut,
                format!(
                    "{address} did not confirm the change, which may still take effect: {}",
                    status.message()
                ),
            )),
            Err(_) => Err(BrokerError::indefinite(
                Reason::TimedOut,
                format!("{address} did not confirm the change in time; it may still take effect"),
            )),
        }
    }
}

/// The gRPC service `quipu.peer.v1.Controller`.
#[derive(Clone, Debug)]
pub(crate) struct ControllerService {
    pub(crate) node: Arc<Node>,
    pub(crate) host: Arc<NodeHost>,
}

impl ControllerService {
    async fn apply_change(&self, request: ChangeRequest) -> Result<ChangeResponse, BrokerError> {
        let own = self.node.metadata.image().cluster_id;
        let other = own.is_some_and(|own| request.cluster_id[..] != own.as_bytes()[..]);
        let is_joining = request.cluster_id.is_empty()
            && matches!(request.change, Some(Change::RegisterNode(_)));
        // After a crash, only the data directory may know the cluster.
        let noted = self
            .host
            .cluster_id()
            .filter(|_| !request.cluster_id.is_empty());
        let other = other || noted.is_some_and(|own| request.cluster_id[..] != own.as_bytes()[..]);
        if other && !is_joining {
            return Err(BrokerError::new(
                Reason::InvalidRequest,
                "the request comes from a node of another cluster: check --voters and --join",
            ));
        }
        let change = request.change.ok_or_else(|| {
            BrokerError::new(
                Reason::InvalidRequest,
                "this version does not know the requested kind of change: upgrade this broker first",
            )
        })?;
        let controller = self.node.controller()?;
        let author = request.principal.parse().ok();
        let changed = controller
            .change_or_forward(change, request.hops, author.as_ref())
            .await?;
        Ok(ChangeResponse {
            error: None,
            offset: changed.offset.get(),
            first_producer_id: changed.first_producer_id,
        })
    }
}

impl ControllerApi for ControllerService {
    async fn find_node_id(
        &self,
        request: Request<FindNodeIdRequest>,
    ) -> Result<Response<FindNodeIdResponse>, Status> {
        self.node.check_ready()?;
        let configured = NodeId::new(request.get_ref().node_id);
        let is_reachable = |node| self.node.node_addresses.is_reachable(node);
        let (id, replaces) = unused_node_id(&self.node.metadata.image(), configured, is_reachable);
        Ok(Response::new(FindNodeIdResponse {
            node_id: id.get(),
            replaces: replaces.map_or(0, NodeId::get),
        }))
    }

    async fn list_members(
        &self,
        _: Request<ListMembersRequest>,
    ) -> Result<Response<ListMembersResponse>, Status> {
        let (cluster_id, image) = (self.host.cluster_id(), self.node.metadata.image());
        let others = self.node.node_addresses.for_links().into_iter();
        Ok(Response::new(ListMembersResponse {
            node_id: self.node.id.get(),
            cluster_id: cluster_id
                .map_or_else(Vec::new, |id| id.as_bytes().to_vec())
                .into(),
            others: others.map(|(id, address)| (id.get(), address)).collect(),
            removed: image.removed_nodes.iter().map(|it| it.get()).collect(),
            is_searching: self.host.search.is_open() && !self.host.forming_with().is_empty(),
            has_passed_floor: Some(self.host.floor.has_passed()),
        }))
    }

    async fn check_revision(
        &self,
        request: Request<CheckRevisionRequest>,
    ) -> Result<Response<CheckRevisionResponse>, Status> {
        let request = request.into_inner();
        if request.directory_id[..] == self.host.store.directory_id()
            && let Some(revision) = request.revision
        {
            let rejection = Rejection {
                reason: older_copy_error(self.node.id),
                missing_revision: Some(Revision {
                    number: revision.number,
                    id: revision.id,
                }),
            };
            self.host
                .on_rejected(NodeId::new(request.node_id), &rejection);
        }
        Ok(Response::new(CheckRevisionResponse {}))
    }

    async fn wait_applied(
        &self,
        request: Request<WaitAppliedRequest>,
    ) -> Result<Response<WaitAppliedResponse>, Status> {
        let WaitAppliedRequest {
            offset,
            reconciled,
            topic_id,
        } = request.into_inner();
        let mut progress = if reconciled {
            self.node.controller()?.reconciled()
        } else {
            self.node.metadata.applied()
        };
        let reached = timeout(
            PROPAGATION_TIMEOUT,
            progress.wait_for(|it| it.get() >= offset),
        );
        // A node that has stopped applies nothing more, and the caller's client waits meanwhile.
        let is_behind = tokio::select! {
            biased;
            reached = reached => !matches!(reached, Ok(Ok(_))),
            () = self.node.stop.cancelled() => true,
        };
        let topic = topic_id[..].try_into().map(TopicId::from_bytes);
        let log_ends = topic.map(|it| self.node.table.log_ends(it));
        Ok(Response::new(WaitAppliedResponse {
            is_behind,
            log_ends: log_ends.unwrap_or_default(),
        }))
    }

    async fn change(
        &self,
        request: Request<ChangeRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let made = self.apply_change(request.into_inner()).await;
        Ok(Response::new(made.unwrap_or_else(|error| ChangeResponse {
            error: Some(v1::Error::from(error)),
            ..ChangeResponse::default()
        })))
    }
}
