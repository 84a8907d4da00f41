//! Runs a broker process and controls its environment.

use std::{
    fs::{self, File},
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::{Command, ExitStatus},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use quipu_tests::GuardedChild;
use rustix::process::{Pid, Signal, kill_process};

use crate::{disk::Disk, network, proxy::Proxies};

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The maximum time until a broker has exited after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) id: u8,
    pub(crate) grpc: SocketAddr,
    pub(crate) http: SocketAddr,
    pub(crate) kafka: SocketAddr,
    /// The address of the [proxy](crate::kafka_proxy) through which Kafka clients connect.
    pub(crate) kafka_proxy: SocketAddr,
    pub(crate) disk: Option<Disk>,
    pub(crate) proxies: Option<Proxies>,
    /// Whether the node has its own network namespace.
    pub(crate) isolated: bool,
    /// The directory for all files of the node.
    pub(crate) home: PathBuf,
    /// `--voters …` or `--join …`.
    pub(crate) membership: [String; 2],
    /// The library that sets the clock of the process.
    pub(crate) clock: Option<PathBuf>,
    pub(crate) process: Option<GuardedChild>,
    pub(crate) stopped: bool,
}

impl Node {
    pub(crate) fn data(&self) -> PathBuf {
        match &self.disk {
            Some(disk) => disk.data(),
            None => self.home.join("data"),
        }
    }

    pub(crate) fn log_path(&self) -> PathBuf {
        self.home.join("log")
    }

    /// Starts the broker without waiting until it is ready.
    ///
    /// # Errors
    /// Returns an error if the process can't be created.
    pub(crate) fn start(&mut self, quipu: &Path) -> Result<()> {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.log_path())?;
        let mut command = match self.isolated {
            true => network::command(self.id, quipu),
            false => Command::new(quipu),
        };
        if let Some(library) = &self.clock {
            command
                .env("LD_PRELOAD", library)
                .env("FAKETIME_TIMESTAMP_FILE", self.clock_path())
                .env("FAKETIME_CACHE_DURATION", "1")
                .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        }
        command
            .args(["server", "--node-id", &self.id.to_string(), "--data-dir"])
            .arg(self.data())
            .args(&self.membership)
            .arg("--rejoin")
            .args(["--grpc-listen", &self.grpc.to_string()])
            .args(["--http-listen", &self.http.to_string()])
            .args(["--kafka-listen", &self.kafka.to_string(), "--insecure"])
            .args(["--kafka-advertise", &self.kafka_proxy.to_string()])
            .stdout(log.try_clone()?)
            .stderr(log);
        let child = GuardedChild::spawn(&mut command)?;
        self.process = Some(child);
        self.stopped = false;
        Ok(())
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let process = self.process.as_ref().context("the node is not running")?;
        let pid = Pid::from_child(process);
        kill_process(pid, signal).with_context(|| format!("signalling node {}", self.id))
    }

    /// Kills the process with SIGKILL.
    ///
    /// # Errors
    /// Returns an error if a system call fails.
    pub(crate) fn kill(&mut self) -> Result<()> {
        let Some(mut process) = self.process.take() else {
            return Ok(());
        };
        process.kill()?;
        process.wait()?;
        self.stopped = false;
        Ok(())
    }

    /// Pauses the process with SIGSTOP.
    ///
    /// # Errors
    /// Returns an error if the signal can't be sent.
    pub(crate) fn stop(&mut self) -> Result<()> {
        self.signal(Signal::STOP)?;
        self.stopped = true;
        Ok(())
    }

    /// Continues a paused process.
    ///
    /// # Errors
    /// Returns an error if the signal can't be sent.
    pub(crate) fn resume(&mut self) -> Result<()> {
        if self.stopped {
            self.signal(Signal::CONT)?;
            self.stopped = false;
        }
        Ok(())
    }

    /// Sends SIGTERM and waits until the process has exited.
    ///
    /// # Errors
    /// Returns an error if the process does not exit in time.
    pub(crate) fn terminate(&mut self) -> Result<ExitStatus> {
        self.signal(Signal::TERM)?;
        let mut process = self.process.take().context("the node is not running")?;
        let deadline = Instant::now() + STOP_TIMEOUT;
        loop {
            if let Some(status) = process.try_wait()? {
                return Ok(status);
            }
            let late = Instant::now() > deadline;
            if late {
                process.kill()?;
                process.wait()?;
            }
            ensure!(
                !late,
                "node {} did not stop within {STOP_TIMEOUT:?}",
                self.id
            );
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns the exit status if the process has exited by itself.
    ///
    /// # Errors
    /// Returns an error if a system call fails.
    pub(crate) fn ended(&mut self) -> Result<Option<ExitStatus>> {
        let Some(process) = &mut self.process else {
            return Ok(None);
        };
        let status = process.try_wait()?;
        if status.is_some() {
            self.process = None;
        }
        Ok(status)
    }

    /// Sets the clock of the process to the real time plus `seconds`.
    ///
    /// # Errors
    /// Returns an error if the clock file can't be written.
    pub(crate) fn set_clock(&self, seconds: i64) -> Result<()> {
        let text = format!("{seconds:+}\n");
        fs::write(self.clock_path(), text).map_err(Into::into)
    }

    fn clock_path(&self) -> PathBuf {
        self.home.join("clock")
    }

    /// Returns whether the broker reports that it is ready.
    pub(crate) fn is_ready(&self) -> bool {
        let ask = || -> Result<String> {
            let wait = Duration::from_secs(1);
            let mut stream = TcpStream::connect_timeout(&self.http, wait)?;
            stream.set_read_timeout(Some(wait))?;
            stream.write_all(b"GET /readyz HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n")?;
            let mut answer = [0; 12];
            stream.read_exact(&mut answer)?;
            Ok(String::from_utf8_lossy(&answer).into_owned())
        };
        ask().is_ok_and(|answer| answer.ends_with(" 200"))
    }

    /// Returns the lines of the log that report a panic.
    ///
    /// # Errors
    /// Returns an error if the log can't be read.
    pub(crate) fn panics(&self) -> Result<Vec<String>> {
        let log = fs::read(self.log_path())?;
        let log = String::from_utf8_lossy(&log);
        let panics = log.lines().filter(|line| line.contains("panicked at"));
        Ok(panics.map(str::to_owned).collect())
    }

    /// Returns the last line of the log.
    pub(crate) fn last_log_line(&self) -> String {
        let log = fs::read(self.log_path()).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        log.lines().last().unwrap_or_default().to_owned()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // A process that waits for a frozen disk can't exit. The disk is unmounted after this.
        if let Some(disk) = &mut self.disk {
            let _ = disk.heal();
        }
        let _ = self.kill();
    }
}
