//! Loses all nodes or a majority under load, and restores the cluster from a point of that time.

use std::{collections::BTreeSet, sync::atomic::Ordering::Relaxed, time::Duration};

use futures::future::join_all;
use quipu_broker::api::{OffsetQuery, Session};
use quipu_bucket::PointName;
use quipu_model::{Isolation, NodeId, Offset, TopicName};
use quipu_proto::v1::{RestoreCluster, RestoreRequest, restore_request::Scope};
use tokio::time::{sleep, timeout};

use super::{
    BucketLoad, Log, PointTimes,
    history::{END, Table},
    lists::Lists,
    operator::{WINDOW, configure, reset_settings, run_copy},
    pending,
    readers::request,
    relay::OUTPUTS,
};
use crate::{
    brokers::{
        POLL_INTERVAL,
        client::{Client, Result},
        operator::{shuffled_nodes, wait_for_nodes},
        recovery,
    },
    cluster::Cluster,
    invariants::{Check, Violation, violated},
    mutants::Mutant,
    trace::note,
};

/// All faults and all late writes of the store end within this time.
const OUTAGE: Duration = Duration::from_secs(60);
/// The time for which a disaster waits for a new complete point.
const POINT_TIMEOUT: Duration = Duration::from_secs(30);
/// No point expires during a recovery.
pub(super) const LONG_WINDOW_MS: u64 = 3_600_000;

/// The nodes that a forced recovery gives up, and the last point before their loss.
pub(in crate::brokers) struct Doom {
    lost: BTreeSet<NodeId>,
    survivor: NodeId,
    pub(in crate::brokers) point: PointName,
}

pub(super) async fn switch_off(cluster: &Cluster) {
    note!(cluster.trace, "DISASTER: all nodes lose their power");
    cluster.nodes.iter().for_each(|it| cluster.switch_off(*it));
    sleep(OUTAGE).await;
    cluster.quiet.store(false, Relaxed);
}

async fn switch_on(cluster: &Cluster) {
    cluster.nodes.iter().for_each(|it| cluster.switch_on(*it));
    join_all(cluster.nodes.iter().map(|it| cluster.start(*it))).await;
}

impl BucketLoad {
    /// Returns the complete points of this cluster, the oldest first.
    pub(super) fn complete_points(&self, cluster: &Cluster) -> Vec<PointName> {
        let contents = cluster.bucket.contents();
        let points = contents.valid_points().filter(|(name, point)| {
            name.partitions_behind == 0 && point.times.is_some_and(|it| Some(it.began) > self.since)
        });
        points.map(|it| *it.0).collect()
    }

    /// Stops all nodes, and selects a complete point. Without one, the nodes start again.
    pub(in crate::brokers) async fn lose_all(&self, client: &mut Client) -> Option<PointName> {
        let cluster = client.cluster.clone();
        let newest = || self.complete_points(&cluster).pop();
        let known = newest();
        // The newest complete point could otherwise often be from before the faults.
        cluster.bucket.end_faults();
        let waiting = async {
            while newest() <= known {
                sleep(POLL_INTERVAL).await;
            }
        };
        let _may_be_older = timeout(POINT_TIMEOUT, waiting).await;
        newest()?;
        sleep(client.rng.millis(0..4000)).await;
        switch_off(&cluster).await;
        let points = self.complete_points(&cluster);
        match points.last() {
            Some(newest) if client.rng.per_mille(500) => Some(*newest),
            Some(_) => Some(*client.rng.pick(&points)),
            None => {
                switch_on(&cluster).await;
                None
            }
        }
    }

    /// Stops the clients and the watchers at once, because the partitions lose their records.
    async fn abort(&mut self, cluster: &Cluster) {
        self.writers.shutdown().await;
        self.others.shutdown().await;
        self.relays.shutdown().await;
        self.watchers.shutdown().await;
        self.workload.lists = Lists::default();
        *self.workload.restored.lock() = None;
        self.workload.losses.put_all_back(cluster);
        cluster.bucket.end_faults();
        cluster.bucket.contents().expect_losses();
    }

    /// Keeps only the part of the history that a point must have.
    fn rewind(&self, cluster: &Cluster, name: &PointName) -> Result<PointTimes, Violation> {
        let contents = cluster.bucket.contents();
        let point = contents.valid_points().find(|it| it.0 == name);
        let Some((point, times)) = point.and_then(|it| Some((it.1, it.1.times?))) else {
            return violated("window", format!("{} has expired", name.path()));
        };
        for log in Log::ALL {
            let Some((offsets, stable)) = point.offsets_of(log).zip(point.stable_end_of(log))
            else {
                return violated("point", format!("{} lacks {log}", name.path()));
            };
            let mut history = self.workload.history();
            history.rewind(log, offsets, times)?;
            history.reopen_transactions(log, stable);
        }
        Ok(times)
    }

    /// Erases the disks of the stopped nodes, starts the restore, and starts the clients again.
    pub(in crate::brokers) async fn restore_cluster(
        &mut self,
        client: &mut Client,
        name: PointName,
    ) -> Result<PointTimes, Violation> {
        let cluster = client.cluster.clone();
        self.abort(&cluster).await;
        let times = self.rewind(&cluster, &name)?;
        self.relay.rewind(times);
        note!(cluster.trace, "RESTORE of the cluster from {}", name.path());
        let former = cluster.copy();
        cluster.nodes.iter().for_each(|it| cluster.erase(*it));
        cluster.notes.lock().take();
        cluster.invariants.forget_cluster();
        cluster.bucket.contents().continue_from(&name);
        falsify(&cluster, &name);
        switch_on(&cluster).await;
        wait_for_nodes(client).await?;
        let restore = async |client: &mut Client| {
            let request = RestoreRequest {
                scope: Some(Scope::Cluster(RestoreCluster {
                    url: cluster.bucket.url(),
                    take_over: true,
                    without_secrets: false,
                })),
                at_ms: Some(name.time.get()),
                dry_run: false,
            };
            let node = client.any_node();
            client.session(node)?.bucket().restore(request).await
        };
        client.until("restored", restore).await?;
        client.until("progress", reset_settings).await?;
        if client.rng.per_mille(300) || cluster.mutant == Some(Mutant::IgnoresOwner) {
            note!(cluster.trace, "operator: starts the former cluster");
            tokio::spawn(run_copy(former));
        }
        self.spawn(client);
        Ok(times)
    }

    /// Takes a point while the only surviving replica of a partition is down, if it has one.
    pub(in crate::brokers) async fn prepare_loss(
        &mut self,
        client: &mut Client,
    ) -> Result<Doom, Violation> {
        let cluster = client.cluster.clone();
        self.others.shutdown().await;
        cluster.bucket.end_faults();
        let load = &self.workload;
        load.losses.put_all_back(&cluster);
        client.until("progress", reset_settings).await?;
        let set = [
            (WINDOW, LONG_WINDOW_MS.to_string()),
            ("quipu.healing.delay.ms", "-1".to_owned()),
            ("quipu.balance.enable", false.to_string()),
        ];
        let freeze = async |it: &mut Client| configure(it, &set).await;
        client.until("progress", freeze).await?;
        let delete = async |it: &mut Client| load.delete_copies(it).await;
        client.until("restored", delete).await?;
        let save = async |it: &mut Client| load.save_point(it).await;
        client.until("point", save).await?;

        let (lost, lagging, survivor) = client.until("assignment", choose_nodes).await?;
        // A leader that is cut off takes records that its successor replaces.
        for node in &cluster.nodes {
            cluster.network.block(lagging, *node);
        }
        sleep(client.rng.millis(0..1500)).await;
        cluster.switch_off(lagging);
        for node in &cluster.nodes {
            cluster.network.unblock(lagging, *node);
        }
        sleep(client.rng.millis(3000..8000)).await;
        let time = client.until("point", save).await?.time_ms;
        let mut points = self.complete_points(&cluster).into_iter();
        let Some(point) = points.rfind(|it| it.time.get() == time) else {
            return violated("point", format!("the point of {time} is not stored"));
        };
        Ok(Doom {
            lost,
            survivor,
            point,
        })
    }

    /// Forces a recovery, checks its records, and stops all nodes.
    pub(in crate::brokers) async fn recover(&mut self, client: &mut Client, doom: &Doom) -> Check {
        let (cluster, lost) = (client.cluster.clone(), &doom.lost);
        self.abort(&cluster).await;
        note!(cluster.trace, "DISASTER: nodes {lost:?} are lost for good");
        lost.iter().for_each(|it| cluster.switch_off(*it));
        // A partition that starts empty repeats its terms.
        cluster.invariants.forget_cluster();
        cluster.invariants.expect_forced_voters();
        for node in cluster.nodes.iter().filter(|it| !lost.contains(it)) {
            cluster.switch_on(*node);
            cluster.start(*node).await;
        }
        let recover = async |it: &mut Client| recovery::recover(it, doom.survivor, lost).await;
        client.until("recovered", recover).await?;
        let retained = Log::ALL.map(|it| self.workload.history().retained_from(it, END));
        self.rewind(&cluster, &doom.point)?;
        let mut reader = client.fork();
        reader.cluster.nodes.retain(|it| !lost.contains(it));
        for (log, retained) in Log::ALL.into_iter().zip(retained) {
            let read = async |it: &mut Client| self.read_salvaged(it, log, retained).await;
            reader.until("salvaged", read).await?;
        }
        // The recovered cluster must keep the objects of the earlier points.
        sleep(client.rng.millis(0..20_000)).await;
        switch_off(&cluster).await;
        Ok(())
    }

    /// Reads the records that the bucket had. Their transactions can have lost their markers.
    async fn read_salvaged(&self, client: &mut Client, log: Log, retained: Offset) -> Result<()> {
        let (isolation, history) = (Isolation::ReadUncommitted, || self.workload.history());
        let start = log
            .look_up(client, OffsetQuery::Earliest, isolation)
            .await?;
        let (mut next, end) = (start.offset, history().log(log).stable);
        if next > retained {
            return pending(format!("{log} starts at {next}, not by {retained}"));
        }
        let leader = client.leader(log.topic, log.partition).await?;
        while next < end {
            let fetch = request(log.topic, log, next, isolation);
            let fetch = async move |it: Session| it.records().fetch(fetch).await;
            let fetched = client.on(leader, fetch).await?;
            if fetched.next_offset == next {
                return pending(format!("{log} ends at {next}, the bucket had {end}"));
            }
            let check = history().check_fetch((log, next, isolation), &fetched, &mut Table::new());
            check.or_else(|it| pending(it.detail))?;
            next = fetched.next_offset;
        }
        Ok(())
    }
}

/// Returns two or three nodes with the replicas of one partition, a lagging node, and another one.
async fn choose_nodes(client: &mut Client) -> Result<(BTreeSet<NodeId>, NodeId, NodeId)> {
    let (log, mut nodes) = (*client.rng.pick(&Log::ALL), shuffled_nodes(client));
    let session = client.session(nodes[0])?;
    let topics = session.topics().list()?;
    if topics
        .iter()
        .any(|it| it.assignments.iter().any(|it| it.is_moving()))
    {
        return pending("a partition is moving".to_owned());
    }
    let topic = session.topics().describe_topic(log.topic)?.0;
    let leader = client.leader(log.topic, log.partition).await?;
    let spares_leader = client.rng.per_mille(600);
    let assignment = &topic.assignments[log.partition.get() as usize];
    nodes.sort_by_key(|it| (!assignment.holds(*it), spares_leader && *it == leader));
    let members = session.cluster().describe().nodes;
    let mut voters = members.iter().filter(|it| it.voter);
    let has_other_voter = voters.any(|it| !nodes[..3].contains(&it.address.id));
    let count = 2 + usize::from(has_other_voter && client.rng.per_mille(400));
    let lost = nodes[..count].iter().copied().collect();
    Ok((lost, nodes[count], nodes[count + 1]))
}

/// Gives a point the lists of an earlier one for some topics, if the mutant does so.
fn falsify(cluster: &Cluster, name: &PointName) {
    let is_older: fn(&str) -> bool = match cluster.mutant {
        Some(Mutant::RestoresOlderOutput) => |it| OUTPUTS.contains(&it),
        Some(Mutant::RestoresOlderPositions) => {
            |it| TopicName::new(it).is_ok_and(|it| it.is_internal())
        }
        _ => return,
    };
    cluster.bucket.contents().mix_points(name, is_older);
}
