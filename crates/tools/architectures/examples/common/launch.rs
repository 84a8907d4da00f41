//! Runs one role of an architecture, or all of them on a temporary node.

use std::{env, path::PathBuf, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use futures::future::try_join_all;
use quipu_client::{Client, ErrorReason, NewTopic};
use quipu_testing::TestCluster;
use tokio::{
    signal::{
        ctrl_c,
        unix::{SignalKind, signal},
    },
    time::{Instant, sleep},
};

pub(crate) const PARTITIONS: u32 = 3;
const INPUT_INTERVAL: Duration = Duration::from_millis(150);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// The topics and roles of an architecture. Each one also has the role `check`.
pub(crate) struct Architecture {
    pub(crate) topics: Vec<NewTopic>,
    /// The queues that must be empty before the check.
    pub(crate) queues: &'static [&'static str],
    /// The roles that run until they are killed.
    pub(crate) services: &'static [&'static str],
    /// The role that produces the input.
    pub(crate) source: &'static str,
    /// The number of inputs if all roles run together.
    pub(crate) inputs: u64,
}

/// The surroundings of a role.
pub(crate) struct Env {
    pub(crate) client: Client,
    pub(crate) broker: String,
    /// The directory for everything that is stored outside of Quipu.
    pub(crate) dir: PathBuf,
    inputs: u64,
}

impl Env {
    /// Calls `send` with 1, 2, 3 and so on, until the last input or Ctrl-C.
    pub(crate) async fn generate(&self, send: impl AsyncFn(u64) -> Result<()>) -> Result<()> {
        let mut interrupt = signal(SignalKind::interrupt())?;
        for number in 1..=self.inputs {
            send(number).await?;
            tokio::select! {
                _ = interrupt.recv() => break,
                () = sleep(INPUT_INTERVAL) => {}
            }
        }
        Ok(())
    }
}

/// Describes a topic that keeps its records, because state machines and checks replay them.
pub(crate) fn topic(name: &str) -> NewTopic {
    let topic = NewTopic::new(name).partitions(PARTITIONS);
    topic.config("retention.ms", -1)
}

impl Architecture {
    /// Runs the role that the command line names. Without an argument, runs all roles.
    pub(crate) async fn launch(&self, run: impl AsyncFn(&str, &Env) -> Result<()>) -> Result<()> {
        let Some(role) = env::args().nth(1) else {
            return self.run_all(run).await;
        };
        let roles = [self.services, &[self.source, "check"]].concat();
        let is_known = roles.contains(&role.as_str());
        ensure!(is_known, "{role:?} is no role: use {}", roles.join(", "));
        let broker = env::var("QUIPU_BROKER").unwrap_or_else(|_| "localhost:9093".to_owned());
        let dir = env::var_os("EXAMPLE_DIR").unwrap_or_else(|| "target/example-data".into());
        let env = self.prepare(broker, dir.into(), u64::MAX).await?;
        match role.as_str() {
            "check" => self.check(&env, &run).await,
            role => run(role, &env).await,
        }
    }

    async fn run_all(&self, run: impl AsyncFn(&str, &Env) -> Result<()>) -> Result<()> {
        let dir = tempfile::tempdir()?;
        let cluster = TestCluster::start(1).await?;
        let broker = cluster.brokers();
        let env = self.prepare(broker, dir.path().into(), self.inputs).await?;

        let services = self.services.iter().map(|role| run(role, &env));
        let scenario = async {
            run(self.source, &env).await?;
            self.check(&env, &run).await
        };
        tokio::select! {
            checked = scenario => checked,
            Err(error) = try_join_all(services) => Err(error),
            _ = ctrl_c() => bail!("the run was interrupted"),
        }
    }

    async fn prepare(&self, broker: String, dir: PathBuf, inputs: u64) -> Result<Env> {
        let client = Client::connect(broker.as_str()).await?;
        for topic in &self.topics {
            if let Err(error) = client.admin().create_topic(topic.clone()).await {
                ensure!(error.is(ErrorReason::TopicAlreadyExists), error);
            }
        }
        tokio::fs::create_dir_all(&dir).await?;
        Ok(Env {
            client,
            broker,
            dir,
            inputs,
        })
    }

    /// Repeats the check until it passes, because it fails while work is in progress.
    async fn check(&self, env: &Env, run: &impl AsyncFn(&str, &Env) -> Result<()>) -> Result<()> {
        let deadline = Instant::now() + CHECK_TIMEOUT;
        let attempt = async || {
            for name in self.queues {
                let queue = env.client.queue(name).describe().await?;
                let length = queue.length.unwrap_or_default();
                let unfinished = length.waiting + length.locked + length.delayed;
                ensure!(unfinished == 0, "queue {name} has {unfinished} messages");
            }
            run("check", env).await
        };
        loop {
            match attempt().await {
                Err(_) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                checked => return checked.context("the check has failed"),
            }
        }
    }
}
