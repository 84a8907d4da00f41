//! Finds out on which side of the floor the running nodes are.
//!
//! The release of the floor does not tell its level. It is therefore asked to record the floor,
//! which it does only if all nodes are registered there. Earlier releases do not know that change.

use std::{collections::BTreeSet, time::Duration};

use futures::future::join_all;
use quipu_metadata::{BrokerError, FLOOR_LEVEL, Reason};
use quipu_node::Dialer;
use quipu_proto::peer::v1::{
    ChangeRequest, ChangeResponse, change_request::Change, controller_client::ControllerClient,
};
use tokio::time::{Instant, timeout_at};
use uuid::Uuid;

use super::rule::{Peer, Seen};
use crate::cluster::inquiry::{ANSWER_TIMEOUT, Unanswered, try_ask};

/// It covers the election that follows the stop of a controller.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the nodes that answer, except those of another cluster than `own`.
pub(super) async fn ask_all(
    dialer: &dyn Dialer,
    addresses: &BTreeSet<String>,
    own: Option<Uuid>,
) -> Vec<Seen> {
    let asking = addresses.iter().map(|address| async move {
        Some(Seen {
            peer: ask(dialer, address, own).await?,
            address: address.clone(),
        })
    });
    join_all(asking).await.into_iter().flatten().collect()
}

async fn ask(dialer: &dyn Dialer, address: &str, own: Option<Uuid>) -> Option<Peer> {
    let answer = match try_ask(dialer, address, ANSWER_TIMEOUT).await {
        Ok(answer) => answer,
        Err(Unanswered::Silent) => return None,
        // A listener for clients lacks the method too, but only a node answers a change.
        Err(Unanswered::UnknownMethod) => {
            let response = record_floor(dialer, address, own.unwrap_or_default()).await;
            return response.map(|_| Peer::BelowFloor);
        }
    };
    Some(match (answer.has_passed_floor, answer.cluster) {
        (_, Some(cluster)) if own.is_some_and(|own| own != cluster) => return None,
        (Some(true), Some(_)) => Peer::Passed,
        (Some(_), _) => Peer::Waiting(answer.node),
        (None, None) => Peer::Unclear,
        (None, Some(cluster)) => {
            let response = record_floor(dialer, address, cluster).await;
            match response.map(|it| it.error.map(BrokerError::from)) {
                Some(None) => Peer::AtFloor,
                Some(Some(error)) if is_refusal(error.reason) => Peer::BelowFloor,
                _ => Peer::Unclear,
            }
        }
    })
}

async fn record_floor(dialer: &dyn Dialer, address: &str, cluster: Uuid) -> Option<ChangeResponse> {
    let deadline = Instant::now() + CHANGE_TIMEOUT;
    let mut client = ControllerClient::new(dialer.dial(address, deadline).await.ok()?);
    let changing = client.change(ChangeRequest {
        cluster_id: cluster.as_bytes().to_vec().into(),
        change: Some(Change::UseFeatureLevel(FLOOR_LEVEL)),
        ..ChangeRequest::default()
    });
    let response = timeout_at(deadline, changing).await.ok()?.ok()?;
    Some(response.into_inner())
}

/// Returns whether the failure to record the floor means that a node is below it.
pub(super) fn is_refusal(reason: Reason) -> bool {
    matches!(reason, Reason::UpgradeRequired | Reason::InvalidRequest)
}
