//! Calls to the coordinator of a group.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use quipu_proto::v1::FindCoordinatorRequest;
use tokio::time::Instant;

use crate::{
    Result,
    cluster::Cluster,
    dial::Patience,
    error::{Error, ErrorReason, node_address},
    retry::{Attempt, is_transient, retry},
    rpc::{self, Call, EncodedCall},
};

/// How long a lookup is retried while brokers report that the coordinator has lost its quorum. A
/// broker reports a lost quorum as soon as it is disconnected from its peers, for example while
/// several brokers restart.
const QUORUM_LOSS_TIMEOUT: Duration = Duration::from_secs(5);

/// Calls the coordinator of a group, and follows redirects to a new one. Tries `known` first if it
/// is given. The call may be repeated, so it must be idempotent.
pub(super) async fn call<R>(
    cluster: &Cluster,
    group: &str,
    known: Option<Box<str>>,
    call: &Call<R>,
) -> Result<R> {
    call.decode(send(cluster, group, known, Patience::KeepAlive, call.encoded()).await?)
}

/// Like [`call`], for a deletion. It waits for a silent coordinator, because a second attempt
/// would find the group missing.
pub(crate) async fn call_patiently<R>(cluster: &Cluster, group: &str, call: &Call<R>) -> Result<R> {
    call.decode(
        send(
            cluster,
            group,
            None,
            Patience::RequestTimeout,
            call.encoded(),
        )
        .await?,
    )
}

fn send<'a>(
    cluster: &'a Cluster,
    group: &'a str,
    known: Option<Box<str>>,
    patience: Patience,
    call: &'a EncodedCall,
) -> BoxFuture<'a, Result<Bytes>> {
    Box::pin(async move {
        let known = &known;
        let once = |attempt: Attempt| async move {
            let first = known.as_deref().filter(|_| attempt.number == 0);
            let address = match attempt.leader().or(first) {
                Some(address) => address.into(),
                None => find(cluster, group).await?,
            };
            cluster
                .send_with(patience, &address, attempt.deadline, call)
                .await
        };
        retry(cluster.request_timeout(), is_transient, once).await
    })
}

/// Returns the address of a group's coordinator.
pub(super) fn find<'a>(cluster: &'a Cluster, group: &'a str) -> BoxFuture<'a, Result<Box<str>>> {
    Box::pin(async move {
        let request = FindCoordinatorRequest {
            group: group.to_owned(),
        };
        let started = Instant::now();
        // The error that names the missing nodes must arrive before the caller's timeout.
        let quorum_timeout = QUORUM_LOSS_TIMEOUT.min(cluster.request_timeout() / 4);
        let should_retry = |error: &Error| {
            is_transient(error)
                || (error.is(ErrorReason::QuorumLost) && started.elapsed() < quorum_timeout)
        };
        let call = rpc::groups::FIND_COORDINATOR.with(&request);
        let finding =
            cluster.call_idempotent_while(cluster.request_timeout(), &should_retry, &call);
        let found = finding.await?.coordinator.and_then(node_address);
        found.ok_or_else(|| Error::malformed("the broker's response contains no coordinator"))
    })
}
