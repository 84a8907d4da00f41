//! Starts the process of a copier and records its reports.

use std::{
    env,
    fs::File,
    io::{BufRead, BufReader, Write},
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::Arc,
    thread,
    time::Instant,
};

use anyhow::{Context, Result};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};

use super::{copier, history::Stage, observations::Observations};
use crate::{cluster::Cluster, load::now_ms, network};

/// Options with which the JVM needs little processor time.
const JVM_OPTIONS: [&str; 3] = [
    "-XX:TieredStopAtLevel=1",
    "-XX:+UseSerialGC",
    "-XX:-UsePerfData",
];

/// The program of a copier. The copiers of one program form a consumer group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Program {
    /// The transactional producer of the Rust client.
    Rust,
    /// `Worker::transform`. It does not report its transactions.
    Worker,
    Java {
        class_path: String,
    },
}

impl Program {
    pub(super) fn group(&self) -> &'static str {
        match self {
            Self::Rust => "rust",
            Self::Worker => copier::WORKER_GROUP,
            Self::Java { .. } => "java",
        }
    }
}

/// The identity of a copier, which stays the same when it restarts.
#[derive(Clone, Debug)]
pub(super) struct Copier {
    pub(super) program: Program,
    /// The transactional id.
    pub(super) id: String,
    /// The number of the copier in the [network].
    pub(super) host: u8,
}

impl Copier {
    fn command(&self, cluster: &Cluster) -> Result<Command> {
        let program = match self.program {
            Program::Java { .. } => PathBuf::from("java"),
            Program::Rust | Program::Worker => env::current_exe()?,
        };
        let mut command = match cluster.config.isolated {
            true => network::command(self.host, &program),
            false => Command::new(program),
        };
        if let Program::Java { class_path } = &self.program {
            let proxies = cluster
                .nodes
                .iter()
                .map(|node| node.kafka_proxy.to_string());
            let brokers = proxies.collect::<Vec<_>>().join(",");
            command
                .args(JVM_OPTIONS)
                .args(["-cp", class_path, "Copier", &brokers]);
        } else {
            command
                .env(copier::IS_COPIER, "1")
                .arg(cluster.addresses(self.host.into()));
        }
        command.args([self.program.group(), &self.id]);
        Ok(command)
    }
}

/// A running copier. Dropping it kills the process.
#[derive(Debug)]
pub(super) struct Process {
    pub(super) copier: Copier,
    child: Child,
    reports: Arc<Mutex<Vec<(Instant, Stage)>>>,
}

impl Process {
    pub(super) fn start(
        copier: Copier,
        cluster: &Cluster,
        observations: &Arc<Observations>,
    ) -> Result<Self> {
        let name = format!("{}.{:08x}", copier.id, rand::random::<u32>());
        let path = cluster.config.home.join(format!("{}.log", copier.id));
        let mut log = File::options().create(true).append(true).open(path)?;
        let mut command = copier.command(cluster)?;
        command
            .arg(name)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(log.try_clone()?);
        let mut child = command.spawn().context("starting a copier")?;
        let stdout = child.stdout.take().context("the copier has no output")?;
        let reports = Arc::<Mutex<Vec<_>>>::default();
        let (recorded, observations) = (Arc::clone(&reports), Arc::clone(observations));
        let group = copier.program.group();
        thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                let mut history = observations.history.lock();
                match history.report(&line) {
                    Some(stage) => recorded.lock().push((Instant::now(), stage)),
                    None => observations.load.note(format!("a {group} copier {line}")),
                }
                // The checks do not depend on the log.
                let _ = writeln!(log, "{} trial {}: {line}", now_ms(), history.trial);
            }
        });
        Ok(Self {
            copier,
            child,
            reports,
        })
    }

    pub(super) fn signal(&self, signal: Signal) -> Result<()> {
        Ok(kill_process(Pid::from_child(&self.child), signal)?)
    }

    pub(super) fn has_exited(&mut self) -> Result<bool> {
        Ok(self.child.try_wait()?.is_some())
    }

    pub(super) fn has_reports(&self) -> bool {
        self.copier.program != Program::Worker
    }

    pub(super) fn last_stage(&self) -> Option<Stage> {
        self.reports.lock().last().map(|(_, stage)| *stage)
    }

    /// Returns the time of the first report of a stage after `then`.
    pub(super) fn first(&self, stage: Stage, then: Instant) -> Option<Instant> {
        let reports = self.reports.lock();
        let later = &reports[reports.partition_point(|(at, _)| *at < then)..];
        later
            .iter()
            .find(|report| report.1 == stage)
            .map(|(at, _)| *at)
    }

    /// Returns when the first commit succeeded that the copier requested after `then`.
    pub(super) fn next_commit(&self, then: Instant) -> Option<Instant> {
        self.first(Stage::Committed, self.first(Stage::Committing, then)?)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
