//! Asks addresses which node and which cluster they lead to. This needs neither a link nor a
//! quorum.

use std::{
    collections::{BTreeSet, HashMap},
    time::Duration,
};

use futures::future::join_all;
use quipu_model::NodeId;
use quipu_node::Dialer;
use quipu_proto::peer::v1::{ListMembersRequest, controller_client::ControllerClient};
use tokio::time::{Instant, timeout_at};
use tonic::Code;
use uuid::Uuid;

/// The time limit for a question that is repeated, or that delays a start.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// What the node at an address knows.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) address: String,
    pub(crate) node: NodeId,
    pub(crate) cluster: Option<Uuid>,
    pub(crate) others: HashMap<NodeId, String>,
    pub(crate) removed: Vec<NodeId>,
    /// Whether the node is to form a cluster, and cannot rule out yet that one exists.
    pub(crate) is_searching: bool,
    /// `None` from a release up to 0.6.
    pub(crate) has_passed_floor: Option<bool>,
}

/// The reason why an address gives no answer.
#[derive(Debug)]
pub(crate) enum Unanswered {
    Silent,
    UnknownMethod,
}

/// Returns `None` if no node answers within `limit`.
pub(crate) async fn ask(dialer: &dyn Dialer, address: &str, limit: Duration) -> Option<Answer> {
    try_ask(dialer, address, limit).await.ok()
}

pub(crate) async fn try_ask(
    dialer: &dyn Dialer,
    address: &str,
    limit: Duration,
) -> Result<Answer, Unanswered> {
    let deadline = Instant::now() + limit;
    let channel = dialer.dial(address, deadline).await;
    let mut client = ControllerClient::new(channel.map_err(|_| Unanswered::Silent)?);
    let answer = match timeout_at(deadline, client.list_members(ListMembersRequest {})).await {
        Ok(Ok(answer)) => answer.into_inner(),
        Ok(Err(status)) if status.code() == Code::Unimplemented => {
            return Err(Unanswered::UnknownMethod);
        }
        _ => return Err(Unanswered::Silent),
    };
    let others = answer.others.into_iter();
    Ok(Answer {
        address: address.to_owned(),
        node: NodeId::new(answer.node_id),
        cluster: Uuid::from_slice(&answer.cluster_id).ok(),
        others: others.map(|(id, at)| (NodeId::new(id), at)).collect(),
        removed: answer.removed.into_iter().map(NodeId::new).collect(),
        is_searching: answer.is_searching,
        has_passed_floor: answer.has_passed_floor,
    })
}

/// Returns the answers that arrive within `limit`.
pub(super) async fn ask_all(
    dialer: &dyn Dialer,
    addresses: &BTreeSet<String>,
    limit: Duration,
) -> Vec<Answer> {
    let answers = join_all(addresses.iter().map(|it| ask(dialer, it, limit))).await;
    answers.into_iter().flatten().collect()
}
