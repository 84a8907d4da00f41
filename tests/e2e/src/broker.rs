//! Starts and controls a broker process.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Output},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use quipu_testing_light::GuardedChild;

use crate::{free_address, http, quipu, run};

/// The maximum time for starting or stopping a broker. It is far more than needed, even if the
/// machine is compiling at the same time.
const PROCESS_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The configuration of a broker process.
#[derive(Debug)]
pub struct Launch {
    data: PathBuf,
    /// The subcommand of `quipu`.
    command: &'static str,
    /// The address of the gRPC listener. `None` selects an unused port.
    grpc: Option<String>,
    arguments: Vec<String>,
    /// Shell commands that run in the broker's process before the broker, for example to set
    /// limits.
    prelude: String,
    /// Whether the node has small logs, and ignores how full the disk is.
    is_test_node: bool,
    ca: Option<PathBuf>,
    log: PathBuf,
}

impl Launch {
    /// Configures `quipu dev` with a data directory. The log is written next to that directory.
    pub fn dev(data: &Path) -> Self {
        Self {
            data: data.to_owned(),
            command: "dev",
            grpc: None,
            arguments: Vec::new(),
            prelude: String::new(),
            is_test_node: true,
            ca: None,
            log: data.with_extension("log"),
        }
    }

    /// Configures `quipu server`, a node of a cluster with a fixed gRPC address.
    pub fn server(data: &Path, node: u64, grpc: &str) -> Self {
        Self {
            command: "server",
            grpc: Some(grpc.to_owned()),
            ..Self::dev(data)
        }
        .argument("--node-id")
        .argument(&node.to_string())
    }

    /// Sets the path of the log.
    pub fn log(mut self, path: &Path) -> Self {
        self.log = path.to_owned();
        self
    }

    /// Runs shell commands first, in the broker's process.
    pub fn prelude(mut self, shell: &str) -> Self {
        self.prelude = shell.to_owned();
        self
    }

    /// Gives the node the write-ahead log of production, and the real space of its disk.
    pub fn full_size(mut self) -> Self {
        self.is_test_node = false;
        self
    }

    /// Makes HTTP requests to the broker use TLS, with the CA certificates in a file.
    pub fn trust(mut self, ca: &Path) -> Self {
        self.ca = Some(ca.to_owned());
        self
    }

    /// Adds an argument.
    pub fn argument(mut self, argument: &str) -> Self {
        self.arguments.push(argument.to_owned());
        self
    }

    /// Starts the broker and waits until it is ready.
    ///
    /// # Errors
    /// Returns an error with the broker's log if it exits instead.
    pub fn start(self) -> Result<Broker> {
        let mut broker = self.spawn()?;
        broker.wait_ready()?;
        Ok(broker)
    }

    /// Starts the broker without waiting.
    ///
    /// # Errors
    /// Returns an error if the process can't be created.
    pub fn spawn(self) -> Result<Broker> {
        let grpc = match self.grpc {
            Some(grpc) => grpc,
            None => free_address()?.to_string(),
        };
        let http = free_address()?.to_string();
        let kafka = free_address()?.to_string();
        let log = File::create(&self.log)?;
        let listeners = [
            ["--grpc-listen", &grpc],
            ["--http-listen", &http],
            ["--kafka-listen", &kafka],
        ];
        let listeners = listeners
            .into_iter()
            .filter(|[flag, _]| !self.arguments.iter().any(|it| it == flag));
        let mut command = Command::new("sh");
        command
            .arg("-c")
            .arg(format!("{}\nexec \"$0\" \"$@\"", self.prelude))
            .arg(quipu())
            .arg(self.command)
            .arg("--data-dir")
            .arg(&self.data)
            .args(listeners.flatten())
            .args(&self.arguments)
            .env("QUIPU_TEST_NODE", u8::from(self.is_test_node).to_string())
            .stdout(log.try_clone()?)
            .stderr(log);
        let child = GuardedChild::spawn(&mut command)?;
        Ok(Broker {
            child,
            grpc,
            http,
            kafka,
            ca: self.ca,
            log: self.log,
        })
    }
}

/// A running broker. Dropping it kills the process.
#[derive(Debug)]
pub struct Broker {
    child: GuardedChild,
    grpc: String,
    http: String,
    kafka: String,
    ca: Option<PathBuf>,
    log: PathBuf,
}

impl Broker {
    /// Waits until the broker is ready.
    ///
    /// # Errors
    /// Returns an error with the broker's log if it exits instead.
    pub fn wait_ready(&mut self) -> Result<()> {
        let deadline = Instant::now() + PROCESS_TIMEOUT;
        while !self.is_ready() {
            if let Some(status) = self.child.try_wait()? {
                bail!("it ended with {status}: {}", self.log()?);
            }
            ensure!(
                Instant::now() < deadline,
                "it did not become ready: {}",
                self.log()?
            );
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Returns the host and port of the gRPC listener.
    pub fn grpc(&self) -> &str {
        &self.grpc
    }

    /// Returns the host and port of the Kafka listener.
    pub fn kafka(&self) -> &str {
        &self.kafka
    }

    /// Returns the host and port of the HTTP listener.
    pub fn http(&self) -> &str {
        &self.http
    }

    /// Returns the broker's log.
    ///
    /// # Errors
    /// Returns an error if the log can't be read.
    pub fn log(&self) -> Result<String> {
        Ok(String::from_utf8_lossy(&fs::read(&self.log)?).into_owned())
    }

    /// Runs a client command with this broker as its target.
    ///
    /// # Errors
    /// Returns an error if the command can't be started.
    pub fn client(&self, arguments: &[&str], input: &[u8]) -> Result<Output> {
        run(
            Command::new(quipu())
                .args(arguments)
                .env("QUIPU_BROKER", &self.grpc),
            input,
        )
    }

    /// Runs a client command and returns its output.
    ///
    /// # Errors
    /// Returns an error if the command fails.
    pub fn client_ok(&self, arguments: &[&str], input: &[u8]) -> Result<String> {
        let output = self.client(arguments, input)?;
        ensure!(
            output.status.success(),
            "quipu {arguments:?} failed with {}: {}; the broker's log: {}",
            output.status,
            String::from_utf8_lossy(&output.stderr),
            self.log()?
        );
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Sends SIGTERM and waits until the broker has exited.
    ///
    /// # Errors
    /// Returns an error if the broker does not exit.
    pub fn terminate(mut self) -> Result<ExitStatus> {
        self.signal("TERM")?;
        self.wait()
    }

    /// Sends a signal, such as `HUP`.
    ///
    /// # Errors
    /// Returns an error if the broker has exited.
    pub fn signal(&self, name: &str) -> Result<()> {
        let status = Command::new("kill")
            .args(["-s", name])
            .arg(self.child.id().to_string())
            .status()?;
        ensure!(status.success(), "the process has already ended");
        // On a busy machine, threads run on for a while after the signal was sent.
        let deadline = Instant::now() + PROCESS_TIMEOUT;
        while name == "STOP" && self.has_running_thread() {
            ensure!(Instant::now() < deadline, "the process did not stop");
            thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Returns `false` on a system without `/proc`.
    fn has_running_thread(&self) -> bool {
        let threads = fs::read_dir(format!("/proc/{}/task", self.child.id()));
        threads.into_iter().flatten().flatten().any(|thread| {
            let status = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
            let state = status.rsplit_once(") ").map(|it| it.1);
            // A thread in a system call stops before it returns to the program.
            state.is_some_and(|it| it.starts_with(['R', 'S']))
        })
    }

    /// Waits until the broker exits by itself.
    ///
    /// # Errors
    /// Returns an error if the broker does not exit.
    pub fn wait(&mut self) -> Result<ExitStatus> {
        let deadline = Instant::now() + PROCESS_TIMEOUT;
        loop {
            if let Some(status) = self.child.try_wait()? {
                return Ok(status);
            }
            ensure!(
                Instant::now() < deadline,
                "the process did not end: {}",
                self.log()?
            );
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Kills the broker with SIGKILL.
    ///
    /// # Errors
    /// Returns an error if waiting for the process fails.
    pub fn kill(mut self) -> Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    /// Returns whether the broker has exited.
    ///
    /// # Errors
    /// Returns an error if the system call fails.
    pub fn has_ended(&mut self) -> Result<bool> {
        Ok(self.child.try_wait()?.is_some())
    }

    /// Returns the current anonymous memory of the broker in bytes, without mapped files.
    ///
    /// # Errors
    /// Returns an error if the process status can't be read.
    pub fn anonymous_bytes(&self) -> Result<u64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id()))?;
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix("RssAnon:"))
            .context("status contains no RssAnon")?;
        let kib = line.split_whitespace().next().context("not a number")?;
        Ok(kib.parse::<u64>()? * 1024)
    }

    /// Returns the whole response to an HTTP request with an optional user name and password.
    ///
    /// # Errors
    /// Returns an error if the broker does not respond.
    pub fn get(&self, path: &str, login: Option<(&str, &str)>) -> Result<String> {
        self.send(http::HttpRequest::get(path), login)
    }

    /// Like [`Self::get`], for any request.
    ///
    /// # Errors
    /// Returns an error if the broker does not respond.
    pub fn send(
        &self,
        request: http::HttpRequest<'_>,
        login: Option<(&str, &str)>,
    ) -> Result<String> {
        http::send(&self.http, self.ca.as_deref(), request, login)
    }

    fn is_ready(&self) -> bool {
        self.get("/readyz", None).is_ok_and(|answer| is_ok(&answer))
    }

    /// Waits until the broker reports that it is not ready, with a text that contains `reason`.
    ///
    /// # Errors
    /// Returns an error if the broker exits or does not report this in time.
    pub fn wait_unready(&mut self, reason: &str) -> Result<()> {
        let deadline = Instant::now() + PROCESS_TIMEOUT;
        loop {
            ensure!(!self.has_ended()?, "it ended: {}", self.log()?);
            let answer = self.get("/readyz", None).unwrap_or_default();
            if !is_ok(&answer) && answer.contains(reason) {
                return Ok(());
            }
            ensure!(
                Instant::now() < deadline,
                "the response is {answer:?}: {}",
                self.log()?
            );
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns the sum of a metric from `/metrics` over all labels, or 0 if there is no such
    /// metric.
    ///
    /// # Errors
    /// Returns an error if the broker does not respond.
    pub fn metric(&self, name: &str) -> Result<f64> {
        let answer = self.get("/metrics", None)?;
        let values = answer.lines().filter_map(|line| {
            let rest = line.strip_prefix(name)?;
            let value = match rest.strip_prefix('{') {
                Some(labelled) => labelled.rsplit_once("} ")?.1,
                None => rest.strip_prefix(' ')?,
            };
            value.parse::<f64>().ok()
        });
        Ok(values.sum())
    }
}

fn is_ok(answer: &str) -> bool {
    answer.starts_with("HTTP/1.1 200 ")
}
