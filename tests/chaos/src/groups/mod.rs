//! Tests consumer groups under faults: members join and leave while nodes fail, including group
//! coordinators. Also measures how long a group pauses when it loses its coordinator.

mod history;
mod member;
mod member_pool;

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

pub(crate) use self::member_pool::Size;
use self::{
    history::History,
    member_pool::{MemberPool, name},
};
use crate::{
    cluster::Cluster,
    load::Load,
    rounds::{Findings, wait_for_acknowledgements},
    trials::{NodeFailure, print_quantiles},
};

/// The time between two trials in which the group catches up.
const SETTLE_DELAY: Duration = Duration::from_secs(2);
/// The maximum time for finding a group's coordinator.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The maximum time until a group commits again after its coordinator was killed.
const MAX_COMMIT_PAUSE: Duration = Duration::from_secs(5);

/// Runs rounds in which nodes fail while members join and leave.
///
/// # Errors
/// Returns an error if a command fails.
pub(crate) fn run(
    cluster: &mut Cluster,
    load: &mut Load,
    size: Size,
    losses: &[NodeFailure],
    (rounds, seconds): (u16, Duration),
    seed: u64,
) -> Result<Findings> {
    println!("seed {seed}, {size:?}, losses {losses:?}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut findings = Findings::default();
    findings.rounds.push("before the first fault".to_owned());
    wait_for_acknowledgements(load, Instant::now()).context("before the first fault")?;
    let member_pool = MemberPool::start(size, load, seed);
    for number in 1..=rounds {
        load.history(|history| history.enter(number));
        member_pool.history(|history| history.enter(number));
        let before = member_pool.history(|history| history.counts());
        member_pool.churn(true);
        let what = lose_nodes(cluster, load, size, losses, seconds, &mut rng)?;
        member_pool.churn(false);
        let healed = Instant::now();
        findings.problems.extend(cluster.heal()?);
        let back = recover(cluster, load, &member_pool, healed);
        let (counts, found) =
            member_pool.history(|history| (history.counts(), history.violations().1));
        println!(
            "round {number}: {what}; {} records processed, {} partitions assigned, {found} violations so far; {}",
            counts.processed - before.processed,
            counts.owned - before.owned,
            match &back {
                Ok(()) => format!(
                    "recovered {:.2} s after the faults ended",
                    healed.elapsed().as_secs_f64()
                ),
                Err(error) => format!("{error:#}"),
            }
        );
        findings.rounds.push(what);
        if let Err(error) = back {
            findings.problems.push(format!("round {number}: {error:#}"));
            break;
        }
    }
    finish(load, member_pool, &mut findings)?;
    Ok(findings)
}

/// Fails the coordinator of a group, another node, or both.
fn lose_nodes(
    cluster: &mut Cluster,
    load: &Load,
    size: Size,
    losses: &[NodeFailure],
    seconds: Duration,
    rng: &mut StdRng,
) -> Result<String> {
    let group = rng.random_range(0..size.groups);
    let coordinator = coordinator(load, group)?;
    let others: Vec<u8> = cluster
        .ids()
        .into_iter()
        .filter(|id| *id != coordinator)
        .collect();
    let other = *others.choose(rng).context("no other node")?;
    let (first, second) = match rng.random_range(0..4) {
        0 => (other, None),
        1 => (coordinator, Some(other)),
        _ => (coordinator, None),
    };
    thread::sleep(seconds / 4);
    let loss = *losses.choose(rng).context("no losses")?;
    loss.inject(cluster, first)?;
    let mut what =
        format!("{loss:?} of node {first} (coordinator of group {group}: {coordinator})");
    thread::sleep(seconds / 4);
    if let Some(second) = second {
        let loss = *losses.choose(rng).context("no losses")?;
        loss.inject(cluster, second)?;
        what = format!("{what} + {loss:?} of node {second}");
    }
    thread::sleep(seconds / 2);
    Ok(what)
}

/// Waits until all nodes are ready and each group has committed the offsets of all records that are
/// acknowledged now.
fn recover(
    cluster: &mut Cluster,
    load: &Load,
    member_pool: &MemberPool,
    healed: Instant,
) -> Result<()> {
    cluster.wait_ready()?;
    wait_for_acknowledgements(load, healed)?;
    member_pool.wait_stored(&load.ends())
}

/// Waits until the groups have processed all records and checks their history.
fn finish(load: &mut Load, member_pool: MemberPool, findings: &mut Findings) -> Result<()> {
    load.drain()?;
    let ends = load.ends();
    if let Err(error) = member_pool.wait_stored(&ends) {
        findings.problems.push(format!("at the end: {error:#}"));
    }
    let group_partitions = member_pool.group_partitions();
    let mut history: History = member_pool.end()?;
    for group_partition in group_partitions {
        history.finish(group_partition, ends[group_partition.partition as usize]);
    }
    println!("groups: {:?}", history.counts());
    let (violations, found) = history.violations();
    for violation in violations {
        let fault = findings.rounds.get(usize::from(violation.round));
        let fault = fault.map_or("between trials", String::as_str);
        findings.problems.push(format!("{violation} [{fault}]"));
    }
    println!("groups: {found} violations");
    Ok(())
}

/// Kills the coordinator of a group repeatedly. Measures the time until the group has processed and
/// committed new records in every partition.
///
/// Returns an error if a command fails.
pub(crate) fn lose_coordinators(
    cluster: &mut Cluster,
    load: &mut Load,
    size: Size,
    trials: u32,
) -> Result<Findings> {
    let mut findings = Findings::default();
    wait_for_acknowledgements(load, Instant::now())?;
    let member_pool = MemberPool::start(size, load, 0);
    let (mut pauses, mut stored) = (Vec::new(), Vec::new());
    for trial in 0..trials {
        member_pool.wait_stored(&load.ends())?;
        thread::sleep(SETTLE_DELAY);
        let node = coordinator(load, 0)?;
        member_pool.gap_timers(|gap_timers| gap_timers.restart());
        let killed = Instant::now();
        cluster.node(node).kill()?;
        // Records up to the current end may have been processed, and commits in transit may still
        // succeed. So wait for offsets after this end.
        thread::sleep(POLL_INTERVAL);
        let before = load.ends();
        let again = wait_past(&member_pool, &before, killed);
        let again = again.with_context(|| format!("trial {trial}, kill of node {node}"))?;
        let pause = member_pool.gap_timers(|gap_timers| gap_timers.longest_per_producer());
        println!(
            "trial {trial}: kill of node {node}: longest pause {:.3} s, next commit after {:.3} s",
            pause.as_secs_f64(),
            again.as_secs_f64()
        );
        pauses.push(pause);
        stored.push(again);
        let healed = Instant::now();
        findings.problems.extend(cluster.heal()?);
        cluster.wait_ready()?;
        wait_for_acknowledgements(load, healed)?;
    }
    if let Some(longest) = stored
        .iter()
        .max()
        .filter(|longest| **longest > MAX_COMMIT_PAUSE)
    {
        let note =
            format!("a group committed no offset for {longest:?}, more than {MAX_COMMIT_PAUSE:?}");
        findings.problems.push(note);
    }
    print_quantiles("longest pause of a partition", pauses);
    print_quantiles("next commit", stored);
    finish(load, member_pool, &mut findings)?;
    Ok(findings)
}

/// Waits until all groups have committed offsets greater than `before`. Returns the time since
/// `then`.
fn wait_past(member_pool: &MemberPool, before: &[u64], then: Instant) -> Result<Duration> {
    let past: Vec<u64> = before.iter().map(|end| end + 1).collect();
    member_pool.wait_stored(&past)?;
    Ok(then.elapsed())
}

fn coordinator(load: &Load, group: u16) -> Result<u8> {
    let deadline = Instant::now() + COORDINATOR_TIMEOUT;
    loop {
        let group = name(group);
        let described = load.call_admin(|admin| async move { admin.describe_group(&group).await });
        let error = match described.map(|described| described.coordinator) {
            Ok(Some(node)) => return Ok(u8::try_from(node.id)?),
            Ok(None) => anyhow::anyhow!("the group has no coordinator"),
            Err(error) => error,
        };
        if Instant::now() > deadline {
            bail!("stuck: the coordinator was not found: {error:#}");
        }
        thread::sleep(POLL_INTERVAL);
    }
}
