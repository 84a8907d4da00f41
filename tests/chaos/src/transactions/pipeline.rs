//! Keeps the copiers and the live reader running, and checks their work at the end.

use std::{
    mem,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use futures::FutureExt;
use quipu_client::NewTopic;
use quipu_model::Isolation;
use tokio::task::JoinHandle;

use super::{
    OUTPUT, OUTPUT_PARTITIONS, RECOVERY_TIMEOUT,
    history::Output,
    inspect,
    observations::Observations,
    process::{Copier, Process, Program},
};
use crate::{
    cluster::Cluster,
    faults::REPLICAS,
    load::{self, Load, now_ms},
    network,
    rounds::{MAX_PRINTED, transfer_leaders},
};

/// With two members, the partitions of a failed copier move to another transactional id.
const COPIERS_PER_GROUP: u8 = 2;
/// The number of the first copier in the [network]. It is above those of the nodes.
const FIRST_HOST: u8 = 100;
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(super) struct Pipeline<'a> {
    pub(super) cluster: &'a mut Cluster,
    pub(super) load: &'a mut Load,
    pub(super) observations: Arc<Observations>,
    pub(super) processes: Vec<Process>,
    pub(super) problems: Vec<String>,
    groups: Vec<&'static str>,
    reader: JoinHandle<Result<()>>,
}

/// Repeats an attempt until it succeeds. After [`RECOVERY_TIMEOUT`], returns its last error.
pub(super) fn poll<T>(mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    loop {
        match attempt() {
            Err(_) if Instant::now() < deadline => thread::sleep(POLL_INTERVAL),
            result => return result.with_context(|| format!("stuck for {RECOVERY_TIMEOUT:?}")),
        }
    }
}

impl<'a> Pipeline<'a> {
    pub(super) fn start(
        cluster: &'a mut Cluster,
        load: &'a mut Load,
        programs: &[Program],
    ) -> Result<Self> {
        let (runtime, client) = (load.runtime(), load.client());
        // With short segments, many transactions begin in one segment and end in another.
        let topic = NewTopic::new(OUTPUT)
            .partitions(OUTPUT_PARTITIONS)
            .config("segment.ms", 3000);
        runtime.block_on(load::create(&client.admin(), topic))?;
        let observations = Arc::new(Observations::new(load.shared()));
        let members = programs.iter().flat_map(|program| {
            (0..COPIERS_PER_GROUP).map(move |number| (program.clone(), number))
        });
        let mut processes = Vec::new();
        for (host, (program, number)) in (FIRST_HOST..).zip(members) {
            if cluster.config.isolated {
                network::build_node(host)?;
            }
            let id = format!("{}-{number}", program.group());
            processes.push(Process::start(
                Copier { program, id, host },
                cluster,
                &observations,
            )?);
        }
        Ok(Self {
            reader: runtime.spawn(inspect::follow(client, Arc::clone(&observations))),
            groups: programs.iter().map(Program::group).collect(),
            problems: Vec::new(),
            cluster,
            load,
            observations,
            processes,
        })
    }

    /// Starts a successor with the same transactional id, and returns the former process.
    pub(super) fn replace(&mut self, index: usize) -> Result<Process> {
        let copier = self.processes[index].copier.clone();
        let successor = Process::start(copier, self.cluster, &self.observations)?;
        Ok(mem::replace(&mut self.processes[index], successor))
    }

    /// Works like [`poll`], and meanwhile restarts the copiers that exit.
    pub(super) fn wait<T>(&mut self, attempt: impl Fn(&Self) -> Result<T>) -> Result<T> {
        poll(|| {
            for index in 0..self.processes.len() {
                if self.processes[index].has_exited()? {
                    self.replace(index)?;
                }
            }
            attempt(self)
        })
    }

    /// Waits for a commit that a copier has requested after `then`, and returns its time.
    pub(super) fn wait_for_commit(&mut self, index: usize, then: Instant) -> Result<Instant> {
        self.wait(|pipeline| {
            let process = &pipeline.processes[index];
            process
                .next_commit(then)
                .with_context(|| format!("{} does not commit", process.copier.id))
        })
    }

    /// Waits until no transaction that is open now blocks the live reader.
    pub(super) fn wait_for_reader(&mut self) -> Result<()> {
        let now = now_ms();
        self.wait(|pipeline| pipeline.observations.require_newer(now))
    }

    /// Ends the faults of the nodes, and waits until the copiers and the reader have caught up.
    pub(super) fn recover(&mut self) -> Result<()> {
        self.problems.extend(self.cluster.heal()?);
        let (healed, ends) = (Instant::now(), self.load.ends());
        self.cluster.wait_ready()?;
        self.wait_for_reader()?;
        for index in 0..self.processes.len() {
            if self.processes[index].has_reports() {
                self.wait_for_commit(index, healed)?;
            }
        }
        for group in self.groups.clone() {
            self.wait(|pipeline| pipeline.observations.require_copied(group, &ends))?;
        }
        Ok(())
    }

    /// Stops the load and the copiers, checks the output, and returns all problems.
    pub(super) fn finish(mut self) -> Vec<String> {
        let mut results = vec![self.drain()];
        self.processes.clear();
        results.push(self.check_readers());
        results.extend((0..REPLICAS).map(|index| self.check_replicas(index)));
        if let Some(ended) = (&mut self.reader).now_or_never() {
            self.problems
                .push(format!("the live reader has ended: {ended:?}"));
        }
        println!(
            "transactions by their last report: {:?}",
            self.observations.history.lock().counts()
        );
        let errors = results.into_iter().filter_map(Result::err);
        self.problems
            .extend(errors.map(|error| format!("at the end: {error:#}")));
        self.problems
    }

    /// Stops the load and waits until all groups have committed the end of the input.
    fn drain(&mut self) -> Result<()> {
        self.load.drain()?;
        let ends = self.load.ends();
        for group in self.groups.clone() {
            self.wait(|pipeline| {
                let offsets = pipeline
                    .load
                    .call_admin(|admin| async move { admin.list_group_offsets(group).await })?;
                let mut committed = vec![0; ends.len()];
                for offset in offsets {
                    committed[offset.partition as usize] = offset.offset.get();
                }
                ensure!(
                    committed == ends,
                    "group {group} has committed {committed:?} of {ends:?}"
                );
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Waits until no transaction is open, and reads the output.
    fn read(&self, isolation: Isolation) -> Result<Vec<Output>> {
        let runtime = self.load.runtime();
        poll(|| runtime.block_on(inspect::require_none_open(&self.load.client())))?;
        runtime.block_on(inspect::read_all(&self.load.client(), isolation))
    }

    /// Checks the live reader, and that it had aborted records to skip.
    fn check_readers(&mut self) -> Result<()> {
        let committed = self.read(Isolation::ReadCommitted)?.len();
        let caught_up = poll(|| {
            let live = self.observations.history.lock().live.len();
            ensure!(
                live >= committed,
                "the live reader has {live} of {committed} records"
            );
            Ok(())
        });
        let live = self.observations.history.lock().live.clone();
        self.check("the live reader", &live);
        let stored = self.read(Isolation::ReadUncommitted)?.len();
        ensure!(stored > committed, "the output has no aborted records");
        println!("the output has {} aborted records", stored - committed);
        caught_up
    }

    /// Reads each output partition from its replica with this index.
    fn check_replicas(&mut self, index: usize) -> Result<()> {
        transfer_leaders(self.load, OUTPUT, index)?;
        let read = self.read(Isolation::ReadCommitted)?;
        self.check(&format!("replicas number {} as leaders", index + 1), &read);
        Ok(())
    }

    fn check(&mut self, reader: &str, read: &[Output]) {
        let ends = self.load.ends();
        let violations = self
            .observations
            .history
            .lock()
            .check(read, &self.groups, &ends);
        println!(
            "{reader}: {} copies, {} violations",
            read.len(),
            violations.len()
        );
        for (anomaly, text) in violations.iter().take(MAX_PRINTED) {
            self.problems.push(format!("{reader}: {anomaly:?}: {text}"));
        }
    }
}
