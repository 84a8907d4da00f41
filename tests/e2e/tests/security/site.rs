//! A working directory in which the tests run commands and a cluster.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use quipu_tests::{Cluster, Launch, quipu, run, scratch};
use serde_json::Value;
use tempfile::TempDir;

pub(crate) const NODES: [u64; 3] = [1, 2, 3];
pub(crate) const ADMIN: &str = "--certs-dir certs/users/admin";

pub(crate) struct Site {
    pub(crate) cluster: Cluster,
    /// The default of `--broker`.
    pub(crate) brokers: String,
    directory: TempDir,
}

impl Site {
    /// Creates the CA `certs` with the nodes `n1` to `n3`. Starts no node.
    pub(crate) fn new() -> Result<Self> {
        let directory = scratch()?;
        let cluster = Cluster::prepare(directory.path().to_owned())?;
        let brokers = Vec::from_iter(cluster.addresses().values().cloned()).join(",");
        let site = Self {
            cluster,
            brokers,
            directory,
        };
        site.run("", "cert init certs --node n1 --node n2 --node n3")?;
        Ok(site)
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub(crate) fn read(&self, name: &str) -> Result<String> {
        fs::read_to_string(self.path(name)).context(name.to_owned())
    }

    /// Starts nodes and waits until they are ready. Without `--insecure`, they get certificates.
    pub(crate) fn start(&mut self, nodes: &[u64], options: &str) -> Result<()> {
        for &node in nodes {
            let certs = self.path(&format!("certs/nodes/n{node}"));
            self.cluster.spawn_with(node, |launch| {
                let launch = options.split_whitespace().fold(launch, Launch::argument);
                match options.contains("--insecure") {
                    true => launch,
                    false => launch
                        .argument(&format!("--certs-dir={}", certs.display()))
                        .trust(&certs.join("ca.crt")),
                }
            })?;
        }
        nodes
            .iter()
            .try_for_each(|node| self.cluster.wait_ready(*node))
    }

    /// Restarts one node after the other. `login` checks the health of the cluster in between.
    pub(crate) fn roll(&mut self, options: &str, login: &str) -> Result<()> {
        for node in NODES {
            ensure!(self.cluster.take(node)?.terminate()?.success());
            self.start(&[node], options)?;
            self.run(login, "cluster status --wait 2m")?;
        }
        Ok(())
    }

    pub(crate) fn reload(&mut self) -> Result<()> {
        NODES
            .iter()
            .try_for_each(|node| self.cluster.node(*node)?.signal("HUP"))
    }

    /// Returns one variant of `login` for each node, which connects to that node.
    pub(crate) fn on_each_node(&self, login: &str) -> Vec<String> {
        let addresses = self.cluster.addresses().values();
        addresses
            .map(|address| format!("{login} --broker {address}"))
            .collect()
    }

    /// Runs a command with the input `paid`. Returns its output, or its error message.
    pub(crate) fn run(&self, login: &str, line: &str) -> Result<String> {
        let (output, _) = self.run_logged(login, line)?;
        Ok(output)
    }

    /// Like [`Site::run`], but also returns standard error.
    pub(crate) fn run_logged(&self, login: &str, line: &str) -> Result<(String, String)> {
        let mut command = Command::new(fs::canonicalize(quipu())?);
        command
            .args(line.split_whitespace().chain(login.split_whitespace()))
            .env("QUIPU_BROKER", &self.brokers)
            .current_dir(&self.directory);
        let output = run(&mut command, b"paid\n")?;
        let log = String::from_utf8(output.stderr)?;
        if !output.status.success() {
            return Err(anyhow::Error::msg(log).context(format!("quipu {line} {login}")));
        }
        Ok((String::from_utf8(output.stdout)?, log))
    }

    /// Checks that a command fails with a message that contains `expected`.
    pub(crate) fn refused(&self, login: &str, line: &str, expected: &str) -> Result<()> {
        match self.run(login, line) {
            Ok(output) => bail!("quipu {line} {login} succeeded: {output}"),
            Err(error) if error.root_cause().to_string().contains(expected) => Ok(()),
            Err(error) => Err(error.context(format!("expected {expected:?}"))),
        }
    }

    /// Creates a user, writes its password to `NAME.password`, and returns its login options.
    pub(crate) fn create_user(&self, name: &str) -> Result<String> {
        let created = self.run(ADMIN, &format!("user create {name} --json"))?;
        fs::write(
            self.path(&format!("{name}.password")),
            field(&created, "password")?,
        )?;
        Ok(format!(
            "--tls-ca certs/ca.crt --user {name} --password-file {name}.password"
        ))
    }

    pub(crate) fn logs(&mut self) -> Result<String> {
        NODES
            .iter()
            .map(|node| self.cluster.node(*node)?.log())
            .collect()
    }
}

pub(crate) fn field(json: &str, name: &str) -> Result<String> {
    let object: Value = serde_json::from_str(json)?;
    Ok(object[name].as_str().context(json.to_owned())?.to_owned())
}

/// Checks that one line of a text contains all parts.
pub(crate) fn has_line(text: &str, parts: &[&str]) -> Result<()> {
    let found = text
        .lines()
        .any(|line| parts.iter().all(|part| line.contains(part)));
    ensure!(found, "no line contains {parts:?}:\n{text}");
    Ok(())
}

pub(crate) fn eventually<T>(mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + Duration::from_secs(120);
    loop {
        match attempt() {
            Err(_) if Instant::now() < deadline => thread::sleep(Duration::from_millis(100)),
            result => return result,
        }
    }
}

pub(crate) fn files_below(path: &Path) -> Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let nested = path.read_dir()?.map(|entry| files_below(&entry?.path()));
    Ok(nested.collect::<Result<Vec<_>>>()?.concat())
}
