//! A node that runs as `quipu server`.

use std::{
    env, io,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{sleep, timeout},
};

use crate::{
    cluster::{Cluster, POLL_INTERVAL, WAIT_TIMEOUT},
    error::{Error, Result},
    node::{Node, Site, blocking},
    process::Process,
};

/// A node of a [`TestCluster`](crate::TestCluster), in a process of its own.
#[derive(Debug)]
pub struct InstalledNode {
    binary: PathBuf,
    voters: Vec<String>,
    // The order matters: the process must end before its directory is removed.
    process: Option<Process>,
    site: Site,
}

impl Cluster<InstalledNode> {
    /// Like [`start`](Self::start), but runs this binary.
    ///
    /// # Errors
    /// Returns an error if a node does not start, or if the cluster does not form within a minute.
    pub async fn start_with_binary(nodes: u64, binary: impl AsRef<Path>) -> Result<Self> {
        let binary = binary.as_ref();
        Self::form(nodes, |site, voters| InstalledNode {
            binary: binary.to_owned(),
            ..InstalledNode::new(site, voters)
        })
        .await
    }
}

impl InstalledNode {
    fn command(&self) -> Command {
        let mut command = Command::new(&self.binary);
        // The user's settings could connect the node to a real cluster, bucket or directory.
        for (name, _) in env::vars_os() {
            if name.as_encoded_bytes().starts_with(b"QUIPU_") {
                command.env_remove(name);
            }
        }
        let level = env::var_os("QUIPU_LOG").unwrap_or_else(|| "error".into());
        command
            .env("QUIPU_LOG", level)
            .arg("server")
            .arg(format!("--node-id={}", self.site.id()))
            .arg(format!("--grpc-listen={}", self.site.grpc()))
            .arg(format!("--http-listen={}", self.site.http()))
            .arg("--kafka-listen=127.0.0.1:0")
            .arg("--data-dir")
            .arg(self.site.data_dir());
        if !self.voters.is_empty() {
            command.arg("--voters").arg(self.voters.join(","));
        }
        command
    }

    /// A node binds its ports before it has opened its data, so only a response counts. The
    /// probes answer earlier than this path.
    async fn probe(&self) -> io::Result<()> {
        let mut stream = TcpStream::connect(self.site.http()).await?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
        stream.read_u8().await.map(drop)
    }
}

impl Node for InstalledNode {
    fn new(site: Site, voters: &[(u64, SocketAddr)]) -> Self {
        let binary = env::var_os("QUIPU").filter(|it| !it.is_empty());
        Self {
            binary: binary.unwrap_or_else(|| "quipu".into()).into(),
            voters: voters.iter().map(|(id, at)| format!("{id}@{at}")).collect(),
            process: None,
            site,
        }
    }

    async fn launch(&mut self) -> Result<()> {
        let (id, binary) = (self.site.id(), self.binary.display().to_string());
        let mut process = Process::spawn(id, self.command()).map_err(|error| {
            Error::new(format_args!(
                "cannot run {binary} for node {id}: {error}: install quipu on the PATH, or set the variable QUIPU to its full path"
            ))
        })?;
        let responds = async {
            while !process.has_ended() {
                if self.probe().await.is_ok() {
                    return true;
                }
                sleep(POLL_INTERVAL).await;
            }
            false
        };
        if timeout(WAIT_TIMEOUT, responds).await == Ok(true) {
            self.process = Some(process);
            return Ok(());
        }
        blocking(|| process.kill()).await?;
        Err(Error::new(format_args!(
            "node {id} ({binary}) did not start within {WAIT_TIMEOUT:?}: set QUIPU_LOG=info to see its log"
        )))
    }

    async fn kill(&mut self) -> Result<()> {
        match self.process.take() {
            Some(process) => blocking(|| process.kill()).await,
            None => Ok(()),
        }
    }

    fn is_running(&self) -> bool {
        self.process.is_some()
    }
}
