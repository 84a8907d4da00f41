//! Tests `quipu dev --ephemeral`, the broker for tests in other languages.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{BufRead, BufReader, Read},
    net::TcpStream,
    path::Path,
    process::{Child, ChildStdout, Command, Stdio},
};

use anyhow::{Context, Result};
use quipu_client::{Client, ClientConfig, Credentials, NewTopic, TlsConfig};
use rustix::process::{Pid, Signal, kill_process};

const PROTOCOLS: [&str; 7] = ["amqp", "grpc", "http", "kafka", "redis", "schema", "sqs"];

fn command(temporary: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(quipu_tests::quipu());
    command.env_clear().env("TMPDIR", temporary);
    command.current_dir(temporary);
    command.args(["dev", "--ephemeral"]).args(arguments);
    command
}

struct Node {
    child: Child,
    output: BufReader<ChildStdout>,
    fields: BTreeMap<String, String>,
}

impl Node {
    fn start(temporary: &Path, arguments: &[&str]) -> Result<Self> {
        let mut child = command(temporary, arguments)
            .stdout(Stdio::piped())
            .spawn()?;
        let mut node = Self {
            output: BufReader::new(child.stdout.take().unwrap()),
            child,
            fields: BTreeMap::new(),
        };
        let mut line = String::new();
        node.output.read_line(&mut line)?;
        node.fields = serde_json::from_str(&line).context(line.clone())?;
        Ok(node)
    }

    fn stop(mut self, signal: Signal) -> Result<()> {
        kill_process(Pid::from_child(&self.child), signal)?;
        let mut rest = String::new();
        self.output.read_to_string(&mut rest)?;
        assert_eq!(rest, "");
        assert!(self.child.wait()?.success());
        Ok(())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[tokio::test]
async fn two_nodes_share_nothing_and_leave_nothing() -> Result<()> {
    let temporary = tempfile::tempdir()?;
    let start = || Node::start(temporary.path(), &[]);
    let nodes = [start()?, start()?];
    let mut addresses = BTreeSet::new();
    for Node { fields, .. } in &nodes {
        assert_eq!(fields.len(), PROTOCOLS.len() + 1, "{fields:?}");
        for protocol in PROTOCOLS {
            TcpStream::connect(&fields[protocol]).context(protocol)?;
            assert!(addresses.insert(fields[protocol].clone()));
        }
        assert!(Path::new(&fields["data_dir"]).is_dir());
        let client = Client::connect(fields["grpc"].as_str()).await?;
        client.admin().create_topic(NewTopic::new("t")).await?;
    }
    assert_eq!(temporary.path().read_dir()?.count(), 2);
    for (node, signal) in nodes.into_iter().zip([Signal::TERM, Signal::INT]) {
        node.stop(signal)?;
    }
    assert_eq!(temporary.path().read_dir()?.count(), 0);
    Ok(())
}

#[tokio::test]
async fn secure_node_names_its_credentials_and_spares_the_given_directory() -> Result<()> {
    let temporary = tempfile::tempdir()?;
    let given = temporary.path().join("given");
    fs::create_dir(&given)?;
    fs::write(given.join("mine"), "keep")?;
    let node = Node::start(temporary.path(), &["--secure", "--data-dir", "given"])?;
    assert_eq!(given.read_dir()?.count(), 2);

    let password = fs::read_to_string(&node.fields["admin_password_file"])?;
    let mut config = ClientConfig::new(&node.fields["grpc"]);
    config.tls = Some(TlsConfig::from_dir(&node.fields["certs_dir"]));
    config.credentials = Some(Credentials::password("admin", password.trim()));
    let users = Client::connect(config).await?.access().list_users().await?;
    assert_eq!(users[0].name, "admin");

    node.stop(Signal::TERM)?;
    assert_eq!(given.read_dir()?.count(), 1);
    assert_eq!(fs::read_to_string(given.join("mine"))?, "keep");
    Ok(())
}

#[test]
fn failed_start_names_its_cause_and_leaves_nothing() -> Result<()> {
    let temporary = tempfile::tempdir()?;
    let taken = std::net::TcpListener::bind("127.0.0.1:0")?;
    let taken_address = taken.local_addr()?.to_string();
    for (arguments, cause) in [
        (&["--wal-dir", "w"][..], "remove --wal-dir"),
        (&["--data-dir", "a", "--data-dir", "b"], "at most once"),
        (
            &["--redis-listen", &taken_address],
            "cannot listen for Redis",
        ),
    ] {
        let output = command(temporary.path(), arguments).output()?;
        let error = String::from_utf8(output.stderr)?;
        assert!(!output.status.success() && error.contains(cause), "{error}");
        assert!(output.stdout.is_empty());
        assert_eq!(temporary.path().read_dir()?.count(), 0);
    }
    Ok(())
}
