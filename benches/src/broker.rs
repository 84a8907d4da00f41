//! Runs the measured broker: `quipu dev` in a separate process.

use std::{
    fs::File,
    io::{Read, Write},
    net::TcpStream,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use quipu_proto::v1::{CreateTopicRequest, admin_client::AdminClient};
use quipu_tests::{GuardedChild, free_address};
use tempfile::TempDir;

use crate::load::{self, Client};

/// A data directory and, if it is running, the broker that uses it. Dropping this value kills the
/// broker and removes the directory.
#[derive(Debug)]
pub struct Broker {
    binary: PathBuf,
    directory: TempDir,
    address: String,
    http: String,
    kafka: String,
    is_secure: bool,
    child: Option<GuardedChild>,
}

impl Broker {
    /// Creates an empty data directory below `base`. Does not start the broker.
    ///
    /// # Errors
    /// Returns an error if the directory can't be created, or if no port is free.
    pub fn new(binary: &Path, base: &Path) -> Result<Self> {
        Ok(Self {
            binary: binary.to_owned(),
            directory: tempfile::tempdir_in(base)?,
            address: free_address()?.to_string(),
            http: free_address()?.to_string(),
            kafka: free_address()?.to_string(),
            is_secure: false,
            child: None,
        })
    }

    /// Makes the broker require TLS. The methods that connect in plaintext then fail.
    pub(crate) fn secure(mut self) -> Self {
        self.is_secure = true;
        self
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.directory.path().join("data")
    }

    /// Starts the process without waiting until it serves clients.
    ///
    /// # Errors
    /// Returns an error if the binary can't be run.
    pub fn spawn(&mut self) -> Result<()> {
        let log = File::create(self.directory.path().join("log"))?;
        let mut command = Command::new(&self.binary);
        command
            .arg("dev")
            .arg("--data-dir")
            .arg(self.data_dir())
            .args(self.is_secure.then_some("--secure"))
            .args(["--grpc-listen", &self.address, "--http-listen", &self.http])
            .args(["--kafka-listen", &self.kafka])
            .stdout(log.try_clone()?)
            .stderr(log);
        let child = GuardedChild::spawn(&mut command)?;
        self.child = Some(child);
        Ok(())
    }

    /// Starts a broker with an empty data directory and waits until it serves clients.
    ///
    /// # Errors
    /// Returns an error if the broker exits instead.
    pub async fn start(binary: &Path, base: &Path) -> Result<Self> {
        let mut broker = Self::new(binary, base)?;
        broker.spawn()?;
        broker.connect().await?;
        Ok(broker)
    }

    /// Connects to the broker. Retries until it serves clients.
    ///
    /// # Errors
    /// Returns an error if the broker has exited.
    pub async fn connect(&mut self) -> Result<Client> {
        loop {
            if let Ok(client) = load::connect(&self.address).await {
                return Ok(client);
            }
            self.check_running()?;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Creates a topic. Retries while the broker is starting.
    ///
    /// # Errors
    /// Returns an error if the broker rejects the request for another reason, or has exited.
    pub async fn create_topic(&mut self, name: &str, partitions: u32) -> Result<()> {
        self.create_topic_with(name, partitions, &[]).await
    }

    /// Creates a topic with the given settings. Retries while the broker is starting.
    ///
    /// # Errors
    /// Returns the errors of [`Broker::create_topic`].
    pub async fn create_topic_with(
        &mut self,
        name: &str,
        partitions: u32,
        settings: &[(&str, &str)],
    ) -> Result<()> {
        let mut admin = AdminClient::connect(format!("http://{}", self.address)).await?;
        let settings = settings.iter();
        let settings = settings.map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let request = CreateTopicRequest {
            name: name.to_owned(),
            partitions,
            config: settings.collect(),
            ..CreateTopicRequest::default()
        };
        loop {
            match admin.create_topic(request.clone()).await {
                Ok(_) => return Ok(()),
                Err(status) if status.code() == tonic::Code::Unavailable => {}
                Err(status) => bail!("creating {name}: {}", status.message()),
            }
            self.check_running()?;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Returns the host and port of the gRPC listener.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the host and port of the listener for Kafka clients.
    pub fn kafka_address(&self) -> &str {
        &self.kafka
    }

    /// Returns the value of a metric without labels from `/metrics`.
    ///
    /// # Errors
    /// Returns an error if the broker does not respond or has no such metric.
    pub fn metric(&self, name: &str) -> Result<f64> {
        let mut stream = TcpStream::connect(&self.http)?;
        stream
            .write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        let value = answer
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        let value = value.with_context(|| format!("the metrics do not contain {name}"))?;
        Ok(value.parse()?)
    }

    /// Returns the process id.
    ///
    /// # Errors
    /// Returns an error if the broker is not running.
    pub fn pid(&self) -> Result<u32> {
        match &self.child {
            Some(child) => Ok(child.id()),
            None => bail!("the broker is not running"),
        }
    }

    /// Kills the broker with SIGKILL and waits until it has exited.
    ///
    /// # Errors
    /// Returns an error if waiting for the process fails.
    pub fn kill(&mut self) -> Result<()> {
        if let Some(mut child) = self.child.take() {
            child.kill()?;
            child.wait()?;
        }
        Ok(())
    }

    fn check_running(&mut self) -> Result<()> {
        let ended = match &mut self.child {
            Some(child) => child.try_wait()?,
            None => bail!("the broker is not running"),
        };
        match ended {
            None => Ok(()),
            Some(status) => {
                let log = std::fs::read_to_string(self.directory.path().join("log"))?;
                bail!("the broker ended with {status}: {log}")
            }
        }
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        // The broker may have exited already.
        let _ = self.kill();
    }
}
