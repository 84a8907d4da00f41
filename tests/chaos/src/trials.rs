//! Measures how long writes pause when a leader fails and when all nodes are restarted one after
//! the other.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use clap::ValueEnum;

use crate::{
    cluster::Cluster,
    faults::isolate,
    load::{Load, TOPIC},
    rounds::{Findings, wait_for_acknowledgements},
};

/// The time between two trials in which the producers catch up.
pub(crate) const SETTLE_DELAY: Duration = Duration::from_secs(3);
/// The maximum time until the next acknowledgement.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The way in which a node fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum NodeFailure {
    /// Kill it with SIGKILL
    Kill,
    /// Pause it with SIGSTOP
    Stop,
    /// Disconnect it from its peers but not from clients
    Isolate,
    /// Disconnect it from its peers and from clients
    Vanish,
}

impl NodeFailure {
    /// Makes a node fail in this way.
    ///
    /// # Errors
    /// Returns an error if a command or system call fails.
    pub(crate) fn inject(self, cluster: &mut Cluster, id: u8) -> Result<()> {
        match self {
            Self::Kill => cluster.node(id).kill(),
            Self::Stop => cluster.node(id).stop(),
            Self::Isolate => isolate(cluster, id, false),
            Self::Vanish => isolate(cluster, id, true),
        }
    }
}

/// Makes the leader of the topic's first partition fail repeatedly: `trials` times in each way.
pub(crate) fn lose_leaders(
    cluster: &mut Cluster,
    load: &Load,
    losses: &[NodeFailure],
    trials: u32,
) -> Result<Findings> {
    let mut findings = Findings::default();
    let mut pauses: Vec<(NodeFailure, Duration)> = Vec::new();
    wait_for_acknowledgements(load, Instant::now())?;
    let each = (0..trials).flat_map(|_| losses);
    for (number, &loss) in each.enumerate() {
        thread::sleep(SETTLE_DELAY);
        let leader = leader(load)?;
        load.gap_timers(|gap_timers| gap_timers.restart());
        loss.inject(cluster, leader)?;
        // Requests in transit may still be acknowledged. Later acknowledgements come from the next
        // leader.
        thread::sleep(Duration::from_millis(200));
        let lost = Instant::now();
        while load
            .gap_timers(|gap_timers| gap_timers.silent_since(lost))
            .is_some()
        {
            if lost.elapsed() > RECOVERY_TIMEOUT {
                findings.problems.push(format!(
                    "trial {number}, {loss:?} of node {leader}: nothing was acknowledged for {RECOVERY_TIMEOUT:?}"
                ));
                break;
            }
            thread::sleep(POLL_INTERVAL);
        }
        // All producers have received another acknowledgement, so the longest pause is over.
        let pause = load.gap_timers(|gap_timers| gap_timers.longest_per_producer());
        println!(
            "trial {number}: {loss:?} of node {leader}: {:.3} s",
            pause.as_secs_f64()
        );
        pauses.push((loss, pause));
        let healed = Instant::now();
        findings.problems.extend(cluster.heal()?);
        cluster.wait_ready()?;
        wait_for_acknowledgements(load, healed)?;
    }
    for &loss in losses {
        let of_one = pauses.iter().filter(|(of, _)| *of == loss);
        print_quantiles(
            &format!("{loss:?}"),
            of_one.map(|(_, pause)| *pause).collect(),
        );
    }
    print_quantiles("all", pauses.into_iter().map(|(_, pause)| pause).collect());
    Ok(findings)
}

pub(crate) fn print_quantiles(name: &str, mut pauses: Vec<Duration>) {
    pauses.sort_unstable();
    let Some(max) = pauses.last() else {
        return;
    };
    // With fewer than 100 values, the 99th percentile is the maximum.
    let at = |share: f64| pauses[(pauses.len() as f64 * share).ceil() as usize - 1];
    println!(
        "{name}: {} trials, p50 {:.3} s, p99 {:.3} s, max {:.3} s",
        pauses.len(),
        at(0.5).as_secs_f64(),
        at(0.99).as_secs_f64(),
        max.as_secs_f64()
    );
}

/// Returns the leader of the topic's first partition.
pub(crate) fn leader(load: &Load) -> Result<u8> {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    loop {
        let topic = load.call_admin(|admin| async move { admin.describe_topic(TOPIC).await });
        let leader = topic.ok().and_then(|topic| {
            let first = topic.partitions.into_iter().next()?;
            u8::try_from(first.leader?.id).ok()
        });
        match leader {
            Some(leader) => return Ok(leader),
            None if Instant::now() > deadline => bail!("stuck: no leader is known"),
            None => thread::sleep(POLL_INTERVAL),
        }
    }
}

/// Stops and starts every node in turn, as an upgrade does.
pub(crate) fn restart_all(cluster: &mut Cluster, load: &Load, times: u32) -> Result<Findings> {
    let mut findings = Findings::default();
    wait_for_acknowledgements(load, Instant::now())?;
    let mut longest = Vec::new();
    for id in (0..times).flat_map(|_| cluster.ids()).collect::<Vec<_>>() {
        thread::sleep(SETTLE_DELAY);
        load.gap_timers(|gap_timers| gap_timers.restart());
        let asked = Instant::now();
        let status = cluster.node(id).terminate()?;
        let ending = asked.elapsed();
        if !status.success() {
            findings
                .problems
                .push(format!("node {id} ended with {status}"));
        }
        let ended = load.gap_timers(|gap_timers| gap_timers.longest_per_producer());
        cluster.start_node(id)?;
        cluster.wait_ready().context("after a restart")?;
        let back = asked.elapsed();
        wait_for_acknowledgements(load, Instant::now())?;
        thread::sleep(SETTLE_DELAY);
        let pause = load.gap_timers(|gap_timers| gap_timers.longest_per_producer());
        println!(
            "node {id}: stopped in {:.2} s, restarted in {:.2} s, longest pause {:.3} s (during the stop {:.3} s)",
            ending.as_secs_f64(),
            back.as_secs_f64(),
            pause.as_secs_f64(),
            ended.as_secs_f64()
        );
        longest.push(pause);
    }
    print_quantiles("restarts", longest);
    let counts = load.history(|history| history.counts());
    println!(
        "failed produce requests: {}",
        counts.refused + counts.indefinite
    );
    Ok(findings)
}
