//! The random steps of an operator while the cluster runs.

use std::time::Duration;

use futures::future::join_all;
use quipu_broker::api::{AlterClusterConfigRequest, Session};
use tokio::time::{sleep, timeout};

use super::{POINT_INTERVAL_MS, RESTORE_WINDOW_MS, Workload, store::MAX_LISTING_DELAY_MS};
use crate::{
    brokers::{
        POLL_INTERVAL,
        client::{Client, Result},
    },
    cluster::Cluster,
    mutants::Mutant,
    trace::note,
};

const URL: &str = "quipu.bucket.url";
const READ_ONLY: &str = "quipu.bucket.read.only";
const INTERVAL: &str = "quipu.restore.interval.ms";
pub(super) const WINDOW: &str = "quipu.restore.window.ms";
/// A copy forms its quorum, and has several rounds of points and sweeps within this time.
const COPY_LIFETIME: Duration = Duration::from_secs(15);
const CLAIM_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug)]
enum Step {
    RemoveObject,
    StartCopy,
    ChangeTimes,
    MoveBucket,
}

/// A mutant gets only the steps that it needs, so that no other invariant detects it first.
fn steps(mutant: Option<Mutant>) -> &'static [Step] {
    use Step::{ChangeTimes, MoveBucket, RemoveObject, StartCopy};
    match mutant {
        None => &[
            RemoveObject,
            RemoveObject,
            RemoveObject,
            RemoveObject,
            ChangeTimes,
            ChangeTimes,
            MoveBucket,
            StartCopy,
        ],
        Some(Mutant::EvictsUnconfirmed | Mutant::IgnoresMissingObjects) => &[RemoveObject],
        Some(Mutant::IgnoresClaims) => &[StartCopy],
        Some(_) => &[],
    }
}

impl Workload {
    pub(super) async fn operate(self, mut client: Client) {
        let steps = steps(client.cluster.mutant);
        while !steps.is_empty() {
            client.pause(2000..14_000).await;
            let step = *client.rng.pick(steps);
            note!(client.cluster.trace, "operator: begins {step:?}");
            let is_done = match step {
                Step::RemoveObject => self.losses.remove_object(&mut client).is_some(),
                Step::StartCopy => start_copy(&client.cluster).await,
                Step::ChangeTimes => change_times(&mut client).await.is_ok(),
                Step::MoveBucket => move_bucket(&mut client).await.is_ok(),
            };
            note!(client.cluster.trace, "operator: {step:?} done: {is_done}");
        }
    }
}

pub(super) async fn configure(client: &mut Client, set: &[(&str, String)]) -> Result<()> {
    let set = set.iter().map(|it| (it.0.to_owned(), it.1.clone()));
    let alter = AlterClusterConfigRequest {
        set: set.collect(),
        ..AlterClusterConfigRequest::default()
    };
    let node = client.any_node();
    let alter = async move |it: Session| it.operations().alter_config(alter).await;
    client.on(node, alter).await.map(drop)
}

/// Gives the cluster its first bucket.
pub(super) async fn set_bucket(client: &mut Client) -> Result<()> {
    reset_settings(client).await?;
    let url = client.cluster.bucket.url();
    configure(client, &[(URL, url)]).await
}

pub(super) async fn reset_settings(client: &mut Client) -> Result<()> {
    let set = [
        (READ_ONLY, false.to_string()),
        (INTERVAL, POINT_INTERVAL_MS.to_string()),
        (WINDOW, RESTORE_WINDOW_MS.to_string()),
    ];
    configure(client, &set).await
}

/// The window never falls below the one that the checks assume.
async fn change_times(client: &mut Client) -> Result<()> {
    let window = RESTORE_WINDOW_MS as u64 + client.rng.within(0..30_000);
    let set = [
        (INTERVAL, client.rng.within(2000..9000).to_string()),
        (WINDOW, window.to_string()),
    ];
    configure(client, &set).await
}

/// Follows the guide. The new URL has the same objects, and the old one is deleted in the end.
async fn move_bucket(client: &mut Client) -> Result<()> {
    let moving = async {
        configure(client, &[(READ_ONLY, true.to_string())]).await?;
        client.pause(200..5000).await;
        let url = client.cluster.bucket.add_url();
        configure(client, &[(URL, url)]).await
    };
    let moved = moving.await;
    let writable = [(READ_ONLY, false.to_string())];
    while configure(client, &writable).await.is_err() {
        client.pause(200..1000).await;
    }
    moved.map(|()| client.cluster.bucket.delete_old_urls())
}

/// Starts a snapshot of all disks, once the original has made a claim that the snapshot lacks.
async fn start_copy(cluster: &Cluster) -> bool {
    let newest = || cluster.bucket.contents().newest_claim();
    // The snapshot can have a committed claim that is not stored yet.
    let (copy, known) = (cluster.copy(), newest() + 1);
    let superseding = async {
        while newest() <= known {
            sleep(POLL_INTERVAL).await;
        }
    };
    let is_superseded = timeout(CLAIM_TIMEOUT, superseding).await.is_ok();
    if is_superseded {
        sleep(Duration::from_millis(MAX_LISTING_DELAY_MS)).await;
        tokio::spawn(run_copy(copy));
    }
    is_superseded
}

/// The store notes a violation if a copy changes an object.
pub(super) async fn run_copy(copy: Cluster) {
    join_all(copy.nodes.iter().map(|it| copy.start(*it))).await;
    sleep(COPY_LIFETIME).await;
    copy.nodes.iter().for_each(|it| copy.switch_off(*it));
}
