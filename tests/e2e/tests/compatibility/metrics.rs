//! The names, types and labels of the metrics.

use std::{
    collections::BTreeSet,
    fs,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use anyhow::Result;
use quipu_tests::{Broker, Cluster, Launch, compatibility::Snapshot, scratch};

const PATIENCE: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns a line for each family with its type, for each name of a series, and for each label.
fn describe(metrics: &str) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for line in metrics.lines() {
        if let Some(family) = line.strip_prefix("# TYPE ") {
            lines.insert(family.to_owned());
        } else if line.starts_with("quipu_") || line.starts_with("process_") {
            let series = line.split(' ').next().unwrap();
            let (name, labels) = series.split_once('{').unwrap_or((series, ""));
            let labels = labels.split(',').filter_map(|it| it.split_once('='));
            lines.insert(name.to_owned());
            lines.extend(labels.map(|(label, _)| format!("{name}{{{label}}}")));
        }
    }
    lines
}

/// A secure node, because it has all metrics of a single node.
struct Node {
    broker: Broker,
    certificates: String,
    password: String,
}

impl Node {
    fn start(data: &Path) -> Result<Self> {
        let certs = data.join("certs");
        let launch = Launch::dev(data).argument("--secure");
        let node = Self {
            broker: launch.trust(&certs.join("ca.crt")).start()?,
            certificates: format!("--certs-dir={}", certs.join("users/admin").display()),
            password: fs::read_to_string(certs.join("admin.password"))?,
        };
        node.run("topic create t", "")?;
        node.run("queue create t --group workers", "")?;
        Ok(node)
    }

    fn run(&self, command: &str, input: &str) -> Result<String> {
        let words = command.split(' ').chain([self.certificates.as_str()]);
        let arguments: Vec<_> = words.collect();
        self.broker.client_ok(&arguments, input.as_bytes())
    }

    /// Some series appear only after a group has advanced between two measurements.
    fn scrape_after_traffic(&self) -> Result<String> {
        self.run("produce t", "x\n")?;
        self.run("consume t --group readers --count 1", "")?;
        let login = ("admin", self.password.trim());
        self.broker.get("/metrics", Some(login))
    }
}

#[test]
fn metrics_only_grow() -> Result<()> {
    let snapshot = Snapshot::read("metrics.txt")?;
    let dir = scratch()?;
    let node = Node::start(&dir.path().join("secure"))?;
    // Only a leader of several replicas has series for followers.
    let mut cluster = Cluster::start(dir.path().to_owned())?;
    let deadline = Instant::now() + PATIENCE;
    let mut lines = BTreeSet::new();
    loop {
        lines.extend(describe(&node.scrape_after_traffic()?));
        for id in 1..=Cluster::INITIAL_NODES {
            lines.extend(describe(&cluster.node(id)?.get("/metrics", None)?));
        }
        if lines.is_superset(snapshot.lines()) || Instant::now() > deadline {
            return snapshot.check(&lines);
        }
        thread::sleep(POLL_INTERVAL);
    }
}
