//! Outages that need an operator: a lost quorum, and a data directory that an older copy has
//! replaced. The cluster must name the cause, and lose no record.

use std::{
    fs, thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use quipu_client::{NewTopic, operations::ClusterConfigChange};

use crate::{
    cluster::Cluster,
    faults::REPLICAS,
    load::{Load, TOPIC},
    rounds::{Findings, wait_for_acknowledgements},
    shell::{self, path_argument},
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum time until the cluster notices an outage.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(60);

/// Causes an outage. The slice lists all node ids, in the order in which the outage affects them.
type Outage = fn(&mut Cluster, &Load, &[u8]) -> Result<String>;

/// Causes and ends an outage `trials` times, each time with other nodes.
pub(crate) fn run(
    cluster: &mut Cluster,
    load: &Load,
    outage: Outage,
    trials: u32,
) -> Result<Findings> {
    let mut findings = Findings::default();
    let mut ids = cluster.ids();
    wait_for_acknowledgements(load, Instant::now())?;
    for number in 0..trials {
        println!("trial {number}: {}", outage(cluster, load, &ids)?);
        findings.problems.extend(cluster.heal()?);
        cluster.wait_ready()?;
        wait_for_acknowledgements(load, Instant::now())?;
        ids.rotate_left(1);
    }
    Ok(findings)
}

/// Kills a majority. A change of the metadata must fail with the names of these nodes.
pub(crate) fn lose_quorum(cluster: &mut Cluster, load: &Load, ids: &[u8]) -> Result<String> {
    let killed = &ids[..=ids.len() / 2];
    for &id in killed {
        cluster.node(id).kill()?;
    }
    let lost = Instant::now();
    retry(|| {
        let created = load.call_admin(|admin| async move {
            let topic = NewTopic::new("without-quorum");
            admin.create_topic(topic).await
        });
        let error = created.err().context("a topic was created")?.to_string();
        let is_named = |id| error.contains(&format!("node {id} ("));
        ensure!(
            error.contains("quorum is lost") && killed.iter().all(is_named),
            "the error does not name the nodes {killed:?}: {error}"
        );
        Ok(format!("after {:.2?}: {error}", lost.elapsed()))
    })
}

/// Makes the cluster heal and balance within the seconds that a fault lasts.
pub(crate) fn shorten_delays(load: &Load) -> Result<()> {
    let set = [
        ("quipu.healing.delay.ms", "2000"),
        ("quipu.balance.interval.ms", "2000"),
        ("quipu.disk.limit.percent", "100"),
    ];
    configure(load, &set)
}

/// Changes settings of the cluster.
pub(crate) fn configure(load: &Load, set: &[(&str, &str)]) -> Result<()> {
    let change = ClusterConfigChange {
        set: set
            .iter()
            .map(|&(name, value)| (name.to_owned(), value.to_owned()))
            .collect(),
        ..ClusterConfigChange::default()
    };
    let operations = load.client().operations();
    load.call_admin(|_| async move { operations.alter_config(&change).await.map(drop) })
}

/// Kills a node. All partitions must get their replicas on other nodes without a command.
pub(crate) fn lose_node(cluster: &mut Cluster, load: &Load, ids: &[u8]) -> Result<String> {
    let (id, lost) = (u64::from(ids[0]), Instant::now());
    cluster.node(ids[0]).kill()?;
    retry(|| {
        let topic = load.call_admin(|admin| async move { admin.describe_topic(TOPIC).await })?;
        for it in topic.partitions {
            let is_still = it.joining.is_empty() && it.leaving.is_empty();
            ensure!(
                is_still && it.replicas.len() == REPLICAS && !it.replicas.contains(&id),
                "not healed without node {id}: {it:?}"
            );
        }
        Ok(format!(
            "healed without node {id} after {:.2?}",
            lost.elapsed()
        ))
    })
}

/// Starts a node on an older copy of its directory, beside a node that has missed the newest
/// records. In a cluster of three nodes, these two would form a quorum that lacks those records.
/// The node with the older copy must exit.
pub(crate) fn roll_back(cluster: &mut Cluster, load: &Load, ids: &[u8]) -> Result<String> {
    let (restored, lagging) = (ids[0], ids[1]);
    let data = cluster.node(restored).data();
    let (copy, latest) = (data.with_extension("copy"), data.with_extension("latest"));
    cluster.node(restored).kill()?;
    let (from, to) = (path_argument(&data)?, path_argument(&copy)?);
    shell::run(&format!("cp -r --sparse=always {from} {to}"))?;

    // Only a node that has stored the next revision can recognize the copy.
    let peers = cluster.node(lagging).data().join("peers");
    cluster.start_node(restored)?;
    cluster.wait_ready()?;
    let revisions = fs::read_to_string(data.join("revisions"))?;
    let newest = revisions.lines().nth_back(1).context("no revision")?;
    retry(|| {
        let is_stored = fs::read_to_string(&peers)?.contains(newest);
        ensure!(is_stored, "node {lagging} lacks the revision {newest}");
        Ok(())
    })?;
    cluster.node(lagging).kill()?;
    wait_for_acknowledgements(load, Instant::now())?;

    for &id in ids {
        cluster.node(id).kill()?;
    }
    fs::rename(&data, &latest)?;
    fs::rename(&copy, &data)?;
    cluster.start_node(lagging)?;
    cluster.start_node(restored)?;
    let node = cluster.node(restored);
    let status = retry(|| node.ended()?.context("the older copy keeps running"))?;
    let last = node.last_log_line();
    let ended = format!("node {restored} ended with {status}: {last}");
    ensure!(last.contains("older copy"), "{ended}");
    fs::remove_dir_all(&data)?;
    fs::rename(&latest, &data)?;
    Ok(ended)
}

/// Repeats a check until it succeeds. Returns its last error after the timeout.
fn retry<T>(mut check: impl FnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + NOTICE_TIMEOUT;
    loop {
        match check() {
            Err(_) if Instant::now() < deadline => thread::sleep(POLL_INTERVAL),
            result => return result,
        }
    }
}
