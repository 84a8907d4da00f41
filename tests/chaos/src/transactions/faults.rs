//! The faults of the trials.

use std::{
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use clap::ValueEnum;
use quipu_client::PartitionDescription;
use rand::{RngExt, rngs::StdRng, seq::IteratorRandom};
use rustix::process::Signal;

use super::{
    OUTPUT, OUTPUT_PARTITIONS,
    copier::{OPEN_DURATION, TRANSACTION_TIMEOUT, TRANSACTIONS_PER_ABORT},
    history::Stage,
    inspect,
    pipeline::{Pipeline, poll},
    process::{Process, Program},
};
use crate::{load::Load, network, rounds::wait_for_moves, trials::NodeFailure};

const STATE_TOPIC: &str = "__transaction_state";
/// The time for which a node fails. It is long enough for an election.
const NODE_FAULT_DURATION: Duration = Duration::from_secs(3);
/// The time for which a fenced copier runs next to its successor.
const ZOMBIE_DURATION: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Fault {
    /// Kill the coordinator of a copier, and measure the time until its next commit
    KillCoordinator,
    /// Kill a copier in a transaction, and measure how long the reader waits without a successor
    KillCopier,
    /// Hold back a Java copier's request to end a transaction, and deliver it during later ones
    LateEnd,
    /// Disconnect the leader of an output partition from its peers
    CutLeader,
    /// Pause a copier, and continue it after a successor has started
    StopCopier,
    /// Move an output partition and a coordinator off their leaders, and back again
    Move,
    /// Pause the coordinator of a copier
    StopCoordinator,
    /// Kill the leader of an output partition
    KillLeader,
    /// Disconnect a copier until its transaction has timed out
    CutCopier,
    /// Disconnect the coordinator of a copier from its peers
    CutCoordinator,
    /// Pause the leader of an output partition
    StopLeader,
}

/// The name and the value of a measurement.
type Pause = (String, Duration);

/// What a fault has hit, and the pause that it has caused.
#[derive(Debug)]
pub(super) struct Effect {
    pub(super) target: String,
    pub(super) pause: Option<Pause>,
}

impl Fault {
    fn applies_to(self, process: &Process) -> bool {
        match self {
            Self::KillCoordinator => process.has_reports(),
            Self::LateEnd => matches!(process.copier.program, Program::Java { .. }),
            _ => true,
        }
    }

    /// Injects the fault and waits for its duration. [`Pipeline::recover`] must follow.
    pub(super) fn inject(self, pipeline: &mut Pipeline<'_>, rng: &mut StdRng) -> Result<Effect> {
        let candidates = (0..)
            .zip(&pipeline.processes)
            .filter(|(_, process)| self.applies_to(process));
        let (index, process) = candidates.choose(rng).context("no copier")?;
        let id = process.copier.id.clone();
        // The recovery ends with a commit, and the fault must hit all stages of a transaction.
        thread::sleep(OPEN_DURATION.mul_f64(rng.random_range(0.0..2.0)));
        let runtime = pipeline.load.runtime();
        let coordinator = pipeline.wait(|pipeline| {
            runtime.block_on(inspect::coordinator(&pipeline.load.client(), &id))
        })?;
        let partition = rng.random_range(0..OUTPUT_PARTITIONS);
        let leader = poll(|| leader(&partitions(pipeline.load, OUTPUT)?[partition as usize]))?;
        let mut pause = None;
        match self {
            Self::KillCoordinator => pause = Some(kill_coordinator(pipeline, coordinator, index)?),
            Self::StopCoordinator => fail_node(pipeline, NodeFailure::Stop, coordinator)?,
            Self::CutCoordinator => fail_node(pipeline, NodeFailure::Isolate, coordinator)?,
            Self::KillLeader => fail_node(pipeline, NodeFailure::Kill, leader)?,
            Self::StopLeader => fail_node(pipeline, NodeFailure::Stop, leader)?,
            Self::CutLeader => fail_node(pipeline, NodeFailure::Isolate, leader)?,
            Self::KillCopier => pause = kill_copier(pipeline, index)?,
            Self::StopCopier => stop_copier(pipeline, index)?,
            Self::CutCopier => cut_copier(pipeline, index)?,
            Self::LateEnd => delay_end(pipeline, index)?,
            Self::Move => {
                move_and_return(pipeline.load, OUTPUT, rng)?;
                move_and_return(pipeline.load, STATE_TOPIC, rng)?;
            }
        }
        let target = match self {
            Self::KillLeader | Self::StopLeader | Self::CutLeader => {
                format!("partition {partition} on node {leader}")
            }
            Self::Move => format!("{OUTPUT} and {STATE_TOPIC}"),
            _ => format!("{id} with coordinator {coordinator}"),
        };
        Ok(Effect { target, pause })
    }
}

fn fail_node(pipeline: &mut Pipeline<'_>, failure: NodeFailure, node: u8) -> Result<()> {
    failure.inject(pipeline.cluster, node)?;
    thread::sleep(NODE_FAULT_DURATION);
    Ok(())
}

fn kill_coordinator(pipeline: &mut Pipeline<'_>, node: u8, index: usize) -> Result<Pause> {
    let killed = Instant::now();
    pipeline.cluster.node(node).kill()?;
    let committed = pipeline.wait_for_commit(index, Instant::now())?;
    let group = pipeline.processes[index].copier.program.group();
    let name = format!("next commit of a {group} copier after its coordinator was killed");
    Ok((name, committed - killed))
}

/// Waits until a copier has written its next transaction. Returns at once for a worker.
fn wait_until_open(pipeline: &mut Pipeline<'_>, index: usize) -> Result<()> {
    let now = Instant::now();
    if pipeline.processes[index].has_reports() {
        pipeline.wait(|pipeline| {
            let opened = pipeline.processes[index].first(Stage::Open, now);
            opened.context("the copier opens no transaction")
        })?;
    }
    Ok(())
}

/// Returns the wait of the reader if the copier is known to have left an open transaction.
fn kill_copier(pipeline: &mut Pipeline<'_>, index: usize) -> Result<Option<Pause>> {
    wait_until_open(pipeline, index)?;
    // Outside of the list, the copier gets no successor, which would abort the transaction at once.
    let process = pipeline.processes.remove(index);
    process.signal(Signal::KILL)?;
    let killed = Instant::now();
    let released = pipeline.wait_for_reader();
    let name =
        format!("wait of the reader after a copier was killed (timeout {TRANSACTION_TIMEOUT:?})");
    let pause = (process.last_stage() == Some(Stage::Open)).then_some((name, killed.elapsed()));
    pipeline.processes.insert(index, process);
    released.map(|()| pause)
}

fn stop_copier(pipeline: &mut Pipeline<'_>, index: usize) -> Result<()> {
    pipeline.processes[index].signal(Signal::STOP)?;
    let zombie = pipeline.replace(index)?;
    pipeline.wait_for_reader()?;
    wait_until_open(pipeline, index)?;
    zombie.signal(Signal::CONT)?;
    thread::sleep(ZOMBIE_DURATION);
    Ok(())
}

fn cut_copier(pipeline: &mut Pipeline<'_>, index: usize) -> Result<()> {
    let host = pipeline.processes[index].copier.host;
    network::unplug(host)?;
    thread::sleep(TRANSACTION_TIMEOUT);
    let released = pipeline.wait_for_reader();
    network::heal(host).and(released)
}

/// The copier repeats the request on a new connection and continues. The original then arrives in
/// enough transactions to meet one with the opposite decision.
fn delay_end(pipeline: &mut Pipeline<'_>, index: usize) -> Result<()> {
    let (sender, receiver) = mpsc::channel();
    *pipeline.cluster.trap.lock() = Some((pipeline.processes[index].copier.id.clone(), sender));
    let request = pipeline.wait(|_| {
        receiver
            .try_recv()
            .context("the copier sends no EndTxn of version 5")
    })?;
    for _ in 0..TRANSACTIONS_PER_ABORT {
        wait_until_open(pipeline, index)?;
        request.deliver()?;
    }
    Ok(())
}

fn partitions(load: &Load, topic: &str) -> Result<Vec<PartitionDescription>> {
    Ok(load
        .call_admin(|admin| async move { admin.describe_topic(topic).await })?
        .partitions)
}

fn leader(partition: &PartitionDescription) -> Result<u8> {
    let leader = partition.leader.as_ref().context("no leader is known")?;
    Ok(leader.id.try_into()?)
}

/// Removes the leader's replica of a partition with records. The same node then receives a new
/// copy, and leads with it.
fn move_and_return(load: &Load, topic: &str, rng: &mut StdRng) -> Result<()> {
    let (node, partition) = poll(|| {
        let used = partitions(load, topic)?
            .into_iter()
            .filter(|partition| partition.high_watermark > 0);
        let partition = used.choose(rng).context("the topic is empty")?;
        Ok((u64::from(leader(&partition)?), partition))
    })?;
    let (number, all) = (partition.partition, partition.replicas);
    let others: Vec<_> = all.iter().copied().filter(|id| *id != node).collect();
    for replicas in [&others, &all] {
        poll(|| {
            load.call_admin(|admin| async move {
                admin
                    .reassign_partition(topic, number, replicas.clone())
                    .await
            })
        })?;
        wait_for_moves(load, topic)?;
    }
    poll(|| {
        load.call_admin(|admin| async move { admin.transfer_leader(topic, number, node).await })
    })
}
