//! An operator rehearses a restore with `--take-over` while the cluster runs, and undoes it.

use futures::future::join_all;
use quipu_proto::v1::{
    ReclaimBucketRequest, RestoreCluster, RestoreRequest, restore_request::Scope,
};
use tokio::time::sleep;

use super::{
    disasters::LONG_WINDOW_MS,
    operator::{WINDOW, configure, reset_settings},
};
use crate::{
    brokers::{
        client::{Client, Result},
        operator::wait_for_nodes,
    },
    invariants::{Check, violated},
    trace::note,
};

/// Needs a bucket without faults. The store checks each deletion of both clusters, and the later
/// checks read all records.
pub(super) async fn take_over_by_mistake(client: &mut Client) -> Check {
    let cluster = client.cluster.clone();
    join_all(cluster.nodes.iter().map(|it| cluster.start(*it))).await;
    client.until("progress", reset_settings).await?;
    client.until("point", save).await?;
    note!(
        cluster.trace,
        "MISTAKE: a test cluster takes the bucket over"
    );
    let mut test = client.fork();
    start_test_cluster(&mut test).await?;
    let owner = cluster.bucket.contents().owner();
    cluster.bucket.contents().rightful_owner.clone_from(&owner);

    let asks = async |it: &mut Client| is_refused(take_over(it, false).await);
    if !test.until("owner", asks).await? || cluster.bucket.contents().stored_owner() != owner {
        return violated("owner", "a running cluster has lost its bucket".to_owned());
    }
    let insists = async |it: &mut Client| take_over(it, true).await;
    test.until("owner", insists).await?;
    sleep(client.rng.millis(0..30_000)).await;
    let asks_back = async |it: &mut Client| is_refused(reclaim(it, false).await);
    if !client.until("owner", asks_back).await? {
        return violated("owner", "a reclaim has ignored a running owner".to_owned());
    }

    let stop_test = || {
        cluster
            .nodes
            .iter()
            .for_each(|it| test.cluster.switch_off(*it))
    };
    let force = client.rng.per_mille(500);
    if !force {
        stop_test();
    }
    note!(
        cluster.trace,
        "operator: reclaims the bucket, force: {force}"
    );
    let takes_back = async |it: &mut Client| reclaim(it, force).await;
    client.until("owner", takes_back).await?;
    client.until("owner", save).await?;
    stop_test();
    cluster.bucket.contents().rightful_owner = None;
    Ok(())
}

/// Connects a client to new nodes that share only the bucket with its cluster.
async fn start_test_cluster(client: &mut Client) -> Check {
    let mut test = client.cluster.copy();
    test.bucket = client.cluster.bucket.for_test_cluster();
    test.nodes.iter().for_each(|it| test.erase(*it));
    test.notes.lock().take();
    join_all(test.nodes.iter().map(|it| test.start(*it))).await;
    client.cluster = test;
    wait_for_nodes(client).await?;
    // The operator notices the mistake within one window.
    let set = [(WINDOW, LONG_WINDOW_MS.to_string())];
    let lengthen = async |it: &mut Client| configure(it, &set).await;
    client.until("progress", lengthen).await
}

fn is_refused(result: Result<()>) -> Result<bool> {
    match result {
        Err(error) if error.message.contains("is running") => Ok(true),
        result => result.map(|()| false),
    }
}

async fn take_over(client: &mut Client, force: bool) -> Result<()> {
    let scope = RestoreCluster {
        url: client.cluster.bucket.url(),
        take_over: true,
        without_secrets: false,
    };
    let request = RestoreRequest {
        scope: Some(Scope::Cluster(scope)),
        ..RestoreRequest::default()
    };
    let node = client.any_node();
    let session = client.session(node)?;
    match force {
        true => session.bucket().force_restore(request).await.map(drop),
        false => session.bucket().restore(request).await.map(drop),
    }
}

async fn reclaim(client: &mut Client, force: bool) -> Result<()> {
    let (node, dry_run) = (client.any_node(), false);
    let request = ReclaimBucketRequest { force, dry_run };
    client
        .session(node)?
        .bucket()
        .reclaim(request)
        .await
        .map(drop)
}

async fn save(client: &mut Client) -> Result<()> {
    let node = client.any_node();
    client
        .session(node)?
        .bucket()
        .create_point()
        .await
        .map(drop)
}
