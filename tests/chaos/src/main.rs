//! Runs a cluster of real processes under faults while producers and consumers are active. Then
//! checks that no acknowledged record was lost, duplicated, reordered or changed.
//!
//! The faults are kills, network partitions, stalls, full and frozen disks, power losses, clock
//! changes, reassignments, lost quorums and older copies of data directories.
#![forbid(unsafe_code)]
#![allow(
    clippy::disallowed_methods,
    reason = "the program tests real processes from outside"
)]

mod cluster;
mod disk;
mod faults;
mod gap_timer;
mod groups;
mod history;
mod kafka_proxy;
mod load;
mod network;
mod node;
mod outages;
mod proxy;
mod queues;
mod replacement;
mod rounds;
mod shell;
mod skips;
mod transactions;
mod trials;
mod upkeep;

use std::{
    env,
    os::unix::process::CommandExt,
    path::PathBuf,
    process::{Command, ExitCode},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum};
use tokio::{
    runtime::Runtime,
    signal::unix::{SignalKind, signal},
};

use crate::{
    cluster::{Cluster, ClusterConfig},
    faults::{Fault, Injector, REPLICAS},
    groups::Size,
    load::{Load, Plan},
    rounds::Findings,
    trials::NodeFailure,
};

/// The environment variable that is set in the process inside the new namespaces.
const IN_NAMESPACE: &str = "QUIPU_CHAOS_INSIDE";
/// The requirements of separate networks.
const ISOLATION_TOOLS: &str = "root, util-linux, iproute2 and iptables";
/// Returns the path at which Debian installs the library that sets a process's clock.
fn faketime() -> PathBuf {
    let arch = env::consts::ARCH;
    format!("/usr/lib/{arch}-linux-gnu/faketime/libfaketimeMT.so.1").into()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Scenario {
    /// Inject rounds of faults under load and check the whole history
    Rounds,
    /// Measure the pause of one producer when the leader is killed, stopped or disconnected
    LeaderKill,
    /// Measure the pause of all producers while all nodes are restarted one after the other
    RollingRestart,
    /// Measure the throughput while all nodes are restarted and all partitions are moved
    Upkeep,
    /// Fail nodes while members of groups join and leave, and check the history of the groups
    Groups,
    /// Measure the pause of a group when its coordinator is killed
    CoordinatorKill,
    /// Inject rounds of faults while queues and schedules are active, and check their history
    Queues,
    /// Measure the time from the election of a partition's leader to its queue's next delivery
    QueueFailover,
    /// Kill a majority of the nodes, and check that errors name them
    LostQuorum,
    /// Inject rounds of faults while the cluster heals and balances within seconds. Then take
    /// nodes away until their partitions have all replicas again
    Healing,
    /// Start a node on an older copy of its data directory, and check that it is rejected
    Rollback,
    /// Replace every machine twice, each when the last one is ready. Then kill all nodes
    Replacement,
    /// Inject single faults while transactions copy a topic, and check that each record is copied
    /// exactly once
    Transactions,
}

#[derive(Clone, Debug, Parser)]
#[command(about)]
struct Args {
    /// The scenario to run
    #[arg(value_enum, default_value_t = Scenario::Rounds)]
    scenario: Scenario,
    /// The number of rounds
    #[arg(long, default_value_t = 10)]
    rounds: u16,
    /// The duration of the faults in each round, in seconds
    #[arg(long, default_value_t = 8.0)]
    seconds_a_round: f64,
    /// The seed that determines the faults
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The faults to choose from; default: all
    #[arg(long, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// The `quipu` binary; default: a new debug build
    #[arg(long, env = "QUIPU")]
    quipu: Option<PathBuf>,
    /// The number of voting nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=9))]
    nodes: u8,
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u32).range(1..))]
    partitions: u32,
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..))]
    producers: u16,
    /// The number of records per second of each producer; default: 200, or 30 in transactions
    #[arg(long)]
    rate: Option<u32>,
    /// The number of consumer groups
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..))]
    groups: u16,
    /// The maximum number of members of each group or queue
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..))]
    members: u16,
    /// The number of trials for each failure in leader-kill, of trials in coordinator-kill,
    /// queue-failover, lost-quorum, healing, rollback and transactions, and of restarts of all
    /// nodes in rolling-restart and upkeep
    #[arg(long, default_value_t = 3)]
    trials: u32,
    /// The node failures of leader-kill and groups; default: all
    #[arg(long, value_delimiter = ',')]
    losses: Vec<NodeFailure>,
    #[command(flatten)]
    transactions: transactions::Options,
    /// Keep data and logs even if no problem is found
    #[arg(long)]
    keep: bool,
}

fn main() -> ExitCode {
    match start() {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("quipu-chaos: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn start() -> Result<bool> {
    if env::var_os(transactions::copier::IS_COPIER).is_some() {
        return transactions::copier::run().map(|()| true);
    }
    let args = Args::parse();
    let quipu = match &args.quipu {
        Some(quipu) => quipu.clone(),
        None => quipu_tests::quipu().to_owned(),
    };
    let quipu = quipu
        .canonicalize()
        .with_context(|| format!("there is no binary at {}", quipu.display()))?;
    let isolated = can_isolate();
    if isolated && env::var_os(IN_NAMESPACE).is_none() {
        return enter_namespaces(&quipu);
    }
    end_on_signals()?;
    let faults = match args.scenario {
        Scenario::Rounds | Scenario::Queues | Scenario::Healing => {
            available_faults(&args, isolated)?
        }
        _ => Vec::new(),
    };
    let directory = quipu
        .parent()
        .context("the path of the binary has no directory")?;
    let scratch = tempfile::Builder::new()
        .prefix("chaos-")
        .tempdir_in(directory)?;
    let config = ClusterConfig {
        quipu: quipu.clone(),
        home: scratch.path().to_owned(),
        isolated,
        disks: faults.iter().any(|fault| fault.needs_disks()),
        clock: faults.contains(&Fault::Clock).then(faketime),
    };
    let well = run(&args, config, &faults);
    if args.keep || !matches!(well, Ok(true)) {
        println!("kept for inspection: {}", scratch.keep().display());
    }
    let well = well?;
    skips::ensure_none()?;
    Ok(well)
}

/// Exits on SIGTERM and SIGINT. The first process of a PID namespace ignores signals without a
/// handler. When it exits, the kernel kills all other processes of the namespace.
fn end_on_signals() -> Result<()> {
    let runtime = Runtime::new()?;
    let mut terminate = runtime.block_on(async { signal(SignalKind::terminate()) })?;
    let mut interrupt = runtime.block_on(async { signal(SignalKind::interrupt()) })?;
    std::thread::spawn(move || {
        runtime.block_on(async {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        });
        std::process::exit(130)
    });
    Ok(())
}

/// Returns whether nodes can have separate networks on this machine.
fn can_isolate() -> bool {
    let tools = ["unshare", "nsenter", "ip", "iptables"];
    rustix::process::geteuid().is_root() && tools.iter().all(|tool| shell::is_installed(tool))
}

/// Runs this program again in new namespaces. Its networks and mounts disappear when it exits.
fn enter_namespaces(quipu: &std::path::Path) -> Result<bool> {
    let error = Command::new("unshare")
        .args(["--net", "--mount", "--pid", "--fork", "--kill-child"])
        .arg("--mount-proc")
        .arg(env::current_exe()?)
        .args(env::args_os().skip(1))
        .env(IN_NAMESPACE, "1")
        .env("QUIPU", quipu)
        .exec();
    Err(error).context("cannot run unshare (util-linux)")
}

/// Returns the requested faults that are possible on this machine. Prints the others.
fn available_faults(args: &Args, isolated: bool) -> Result<Vec<Fault>> {
    let asked = match args.faults.is_empty() {
        true => Fault::value_variants().to_vec(),
        false => args.faults.clone(),
    };
    let lacks = |fault: &Fault| match fault {
        fault if fault.needs_root() && !isolated => Some(ISOLATION_TOOLS),
        Fault::Clock if !faketime().exists() => Some("libfaketime"),
        fault if fault.needs_disks() && !shell::is_installed("xfs_io") => Some("xfsprogs"),
        _ => None,
    };
    let mut available_faults = Vec::new();
    for fault in asked {
        match lacks(&fault) {
            Some(what) => skips::record(&fault, what),
            None => available_faults.push(fault),
        }
    }
    ensure!(
        !available_faults.is_empty(),
        "none of these faults is possible on this machine"
    );
    Ok(available_faults)
}

fn run(args: &Args, config: ClusterConfig, faults: &[Fault]) -> Result<bool> {
    let isolated = config.isolated;
    // With an additional node, partitions can move to a node that has no replica.
    let moves = faults.contains(&Fault::Members) || args.scenario == Scenario::Upkeep;
    let spare = if args.scenario == Scenario::Healing {
        2
    } else {
        u8::from(moves)
    };
    let mut cluster = Cluster::start(config, args.nodes, spare)?;
    let mut load = Load::start(plan(args, &cluster))?;
    let mut findings = match args.scenario {
        Scenario::Rounds => run_rounds(args, &mut cluster, &load, faults)?,
        Scenario::LeaderKill => {
            let losses = losses(args, isolated);
            trials::lose_leaders(&mut cluster, &load, &losses, args.trials)?
        }
        Scenario::RollingRestart => trials::restart_all(&mut cluster, &load, args.trials)?,
        Scenario::Upkeep => upkeep::run(&mut cluster, &load, args.trials)?,
        Scenario::LostQuorum => {
            outages::run(&mut cluster, &load, outages::lose_quorum, args.trials)?
        }
        Scenario::Healing => {
            outages::shorten_delays(&load)?;
            let mut findings = run_rounds(args, &mut cluster, &load, faults)?;
            let lost = outages::run(&mut cluster, &load, outages::lose_node, args.trials)?;
            findings.problems.extend(lost.problems);
            findings
        }
        Scenario::Rollback => outages::run(&mut cluster, &load, outages::roll_back, args.trials)?,
        Scenario::Replacement => replacement::run(&mut cluster, &load)?,
        Scenario::Groups => {
            let rounds = (args.rounds, Duration::from_secs_f64(args.seconds_a_round));
            let (size, losses) = (size(args), losses(args, isolated));
            groups::run(&mut cluster, &mut load, size, &losses, rounds, args.seed)?
        }
        Scenario::Queues => queues::run(&mut cluster, &mut load, args.members, |cluster, load| {
            run_rounds(args, cluster, load, faults)
        })?,
        Scenario::QueueFailover => queues::failover::run(&mut cluster, &load, args.trials)?,
        Scenario::Transactions => transactions::run(
            &mut cluster,
            &mut load,
            &args.transactions,
            args.trials,
            args.seed,
        )?,
        Scenario::CoordinatorKill => {
            groups::lose_coordinators(&mut cluster, &mut load, size(args), args.trials)?
        }
    };
    rounds::check(&mut cluster, &mut load, &mut findings)?;
    Ok(rounds::report(&load, &findings))
}

fn run_rounds(
    args: &Args,
    cluster: &mut Cluster,
    load: &Load,
    faults: &[Fault],
) -> Result<Findings> {
    println!("seed {}, faults {faults:?}", args.seed);
    let mut injector = Injector::new(args.seed);
    let seconds = Duration::from_secs_f64(args.seconds_a_round);
    rounds::run(cluster, load, faults, args.rounds, seconds, &mut injector)
}

fn losses(args: &Args, isolated: bool) -> Vec<NodeFailure> {
    let asked = match args.losses.is_empty() {
        true => NodeFailure::value_variants(),
        false => &args.losses,
    };
    let can =
        |loss: &NodeFailure| isolated || matches!(loss, NodeFailure::Kill | NodeFailure::Stop);
    let (can, cannot): (Vec<_>, Vec<_>) = asked.iter().partition(|loss| can(loss));
    for loss in cannot {
        skips::record(&loss, ISOLATION_TOOLS);
    }
    can
}

fn size(args: &Args) -> Size {
    Size {
        groups: args.groups,
        members: args.members.into(),
        partitions: args.partitions,
        short_timeouts: args.scenario == Scenario::Groups,
    }
}

fn plan(args: &Args, cluster: &Cluster) -> Plan {
    let count = cluster.nodes.len();
    // Use one producer and one partition, because acknowledgements of other producers would hide
    // the pauses.
    let alone = matches!(
        args.scenario,
        Scenario::LeaderKill | Scenario::QueueFailover
    );
    // The copiers multiply the load.
    let is_copied = args.scenario == Scenario::Transactions;
    Plan {
        partitions: if alone { 1 } else { args.partitions },
        replication_factor: REPLICAS as u32,
        producers: if alone || is_copied {
            1
        } else {
            args.producers
        },
        rate: args.rate.unwrap_or(if is_copied { 30 } else { 200 }),
        value_bytes: if args.scenario == Scenario::Replacement {
            replacement::VALUE_BYTES
        } else {
            40
        },
        delays: args.scenario == Scenario::Queues,
        consume: matches!(
            args.scenario,
            Scenario::Rounds | Scenario::Healing | Scenario::Replacement
        ),
        addresses: (0..count).map(|first| cluster.addresses(first)).collect(),
        default_timeouts: !matches!(
            args.scenario,
            Scenario::Rounds | Scenario::Groups | Scenario::Queues | Scenario::Healing
        ),
    }
}
