//! Runs rounds of faults under load and checks the log at the end.

use std::{
    collections::BTreeMap,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use rand::{RngExt, seq::IndexedRandom};

use crate::{
    cluster::Cluster,
    faults::{Fault, Injector, REPLICAS},
    load::{Load, TOPIC},
};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The maximum time after the faults until every producer has received acknowledgements from every
/// partition.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);
/// The maximum number of violations of each type that are printed.
pub(crate) const MAX_PRINTED: usize = 12;

/// The findings of a run.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    pub(crate) rounds: Vec<String>,
    /// The problems. Each causes the run to fail.
    pub(crate) problems: Vec<String>,
}

/// Runs all rounds. Stops early if the cluster does not recover.
pub(crate) fn run(
    cluster: &mut Cluster,
    load: &Load,
    faults: &[Fault],
    rounds: u16,
    seconds: Duration,
    injector: &mut Injector,
) -> Result<Findings> {
    let mut findings = Findings::default();
    findings.rounds.push("before the first fault".to_owned());
    wait_for_acknowledgements(load, Instant::now()).context("before the first fault")?;
    for number in 1..=rounds {
        load.history(|history| history.enter(number));
        load.gap_timers(|gap_timers| gap_timers.restart());
        let before = load.history(|history| history.counts().acknowledged);
        let (kinds, what) = inject_faults(cluster, load, faults, seconds, injector)?;
        let healed = Instant::now();
        let ended = cluster.heal()?;
        if !kinds.iter().any(|fault| fault.may_crash_node()) {
            findings.problems.extend(ended.iter().cloned());
        }
        let back = recover(cluster, load, injector, healed);
        let counts = load.history(|history| history.counts());
        let (longest, one) =
            load.gap_timers(|gap_timers| (gap_timers.longest(), gap_timers.longest_per_producer()));
        println!(
            "round {number}: {what}; {} acknowledged; longest pause {:.2} s (of one producer {:.2} s){}{}",
            counts.acknowledged - before,
            longest.as_secs_f64(),
            one.as_secs_f64(),
            match &back {
                Ok(back) => format!(
                    "; recovered {:.2} s after the faults ended",
                    back.as_secs_f64()
                ),
                Err(_) => String::new(),
            },
            match ended.is_empty() {
                true => String::new(),
                false => format!("; {}", ended.join("; ")),
            }
        );
        findings.rounds.push(what);
        if let Err(error) = back {
            findings.problems.push(format!("round {number}: {error:#}"));
            println!("round {number}: {error:#}");
            break;
        }
    }
    Ok(findings)
}

/// Injects one fault or two overlapping ones and waits for the duration of the round.
fn inject_faults(
    cluster: &mut Cluster,
    load: &Load,
    faults: &[Fault],
    seconds: Duration,
    injector: &mut Injector,
) -> Result<(Vec<Fault>, String)> {
    let first = *faults.choose(&mut injector.rng).context("no faults")?;
    let second = faults.choose(&mut injector.rng).copied();
    let second = second.filter(|second| *second != first && injector.rng.random_bool(0.4));
    let mut kinds = vec![first];
    let mut what = format!("{first:?}: {}", injector.inject(first, cluster, load)?);
    match second {
        None => thread::sleep(seconds),
        Some(second) => {
            thread::sleep(seconds / 2);
            let how = injector.inject(second, cluster, load)?;
            what = format!("{what} + {second:?}: {how}");
            kinds.push(second);
            thread::sleep(seconds / 2);
        }
    }
    Ok((kinds, what))
}

/// Waits until all nodes are ready, all moves are complete, and every producer has received
/// acknowledgements from every partition.
fn recover(
    cluster: &mut Cluster,
    load: &Load,
    injector: &mut Injector,
    healed: Instant,
) -> Result<Duration> {
    cluster.wait_ready()?;
    for moves in injector.moves.drain(..) {
        load.wait_for(moves)?;
    }
    wait_for_acknowledgements(load, healed)?;
    wait_for_moves(load, TOPIC)?;
    Ok(healed.elapsed())
}

/// Waits until every producer has received an acknowledgement from every partition after `then`.
///
/// # Errors
/// Returns an error if this takes too long.
pub(crate) fn wait_for_acknowledgements(load: &Load, then: Instant) -> Result<()> {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    while let Some((producer, partition)) =
        load.gap_timers(|gap_timers| gap_timers.silent_since(then))
    {
        if Instant::now() > deadline {
            let topic = load.call_admin(|admin| async move { admin.describe_topic(TOPIC).await });
            let state = topic.map(|topic| topic.partitions.into_iter().nth(partition));
            bail!(
                "stuck: {RECOVERY_TIMEOUT:?} after all faults ended, producer {producer} has no acknowledgement in partition {partition}: {state:?}"
            );
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Waits until all partitions of a topic have a leader and none of them moves.
pub(crate) fn wait_for_moves(load: &Load, name: &str) -> Result<()> {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    loop {
        let topic = load.call_admin(|admin| async move { admin.describe_topic(name).await });
        let moving = topic.as_ref().ok().and_then(|topic| {
            let mut all = topic.partitions.iter();
            all.find(|p| !p.leaving.is_empty() || !p.joining.is_empty() || p.leader.is_none())
        });
        if topic.is_ok() && moving.is_none() {
            return Ok(());
        }
        if Instant::now() > deadline {
            bail!("stuck: {RECOVERY_TIMEOUT:?} after all faults ended: {moving:?}, {topic:?}");
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Drains the producers. Then reads every partition from its current leader and from each replica
/// after making it the leader.
pub(crate) fn check(cluster: &mut Cluster, load: &mut Load, findings: &mut Findings) -> Result<()> {
    if let Err(error) = load.drain() {
        findings.problems.push(format!("{error:#}"));
    }
    load.stop_consuming();
    for replica_index in 0..=REPLICAS {
        let reading = match replica_index {
            0 => "from the leaders at the end".to_owned(),
            replica_index => format!("from replicas number {replica_index} as leaders"),
        };
        let led = match replica_index {
            0 => Ok(()),
            replica_index => transfer_leaders(load, TOPIC, replica_index - 1),
        };
        let checked = led.and_then(|()| load.check(&reading));
        match checked {
            Ok(records) => println!("read {records} records {reading}"),
            Err(error) => findings.problems.push(format!("{reading}: {error:#}")),
        }
    }
    for node in &cluster.nodes {
        for panic in node.panics()? {
            findings.problems.push(format!("node {}: {panic}", node.id));
        }
    }
    Ok(())
}

/// Transfers the leadership of each partition to its replica with this index.
pub(crate) fn transfer_leaders(load: &Load, name: &str, replica_index: usize) -> Result<()> {
    let topic = load.call_admin(|admin| async move { admin.describe_topic(name).await })?;
    for partition in topic.partitions {
        let mut replicas = partition.replicas.clone();
        replicas.sort_unstable();
        let to = *replicas.get(replica_index).context("too few replicas")?;
        let number = partition.partition;
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        loop {
            let asked = load
                .call_admin(|admin| async move { admin.transfer_leader(name, number, to).await });
            let topic = load.call_admin(|admin| async move { admin.describe_topic(name).await });
            let now = topic.ok().and_then(|topic| {
                let partition = topic.partitions.into_iter().nth(number as usize)?;
                Some(partition.leader?.id)
            });
            if now == Some(to) {
                break;
            }
            if Instant::now() > deadline {
                bail!(
                    "stuck: node {to} does not become the leader of partition {number}: {asked:?}"
                );
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
    Ok(())
}

/// Prints the findings. Returns `true` if no problem was found.
pub(crate) fn report(load: &Load, findings: &Findings) -> bool {
    let counts = load.history(|history| history.counts());
    println!("{counts:?}");
    for (note, times) in load.notes() {
        println!("note, {times} times: {note}");
    }
    let violations = load.history(|history| history.violations().to_vec());
    let mut kinds = BTreeMap::new();
    for violation in &violations {
        let times = kinds.entry(violation.kind).or_insert(0);
        *times += 1;
        if *times > MAX_PRINTED {
            continue;
        }
        let fault = findings.rounds.get(usize::from(violation.round));
        let fault = fault.map_or("after the last round", String::as_str);
        println!("VIOLATION {violation} [{fault}]");
    }
    for wrong in &findings.problems {
        println!("WRONG {wrong}");
    }
    println!(
        "{} rounds, {} violations {kinds:?}, {} other findings",
        findings.rounds.len().saturating_sub(1),
        violations.len(),
        findings.problems.len()
    );
    violations.is_empty() && findings.problems.is_empty()
}
