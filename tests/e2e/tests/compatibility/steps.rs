//! Performs the steps that check an archive.
//!
//! Each archive contains its steps, because only its writer knows its contents.

use std::{
    fs,
    io::{Read, Write},
    net::TcpStream,
    path::Path,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use quipu_tests::{Broker, Launch, compatibility::unpack, free_address, quipu, run};
use serde::Deserialize;
use serde_json::Value;

use crate::schemas::rest::Rest;

const PATIENCE: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The file `checks.json` of an archive.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Checks {
    /// The gRPC addresses of a cluster's nodes, which their data contains.
    #[serde(default)]
    pub(super) nodes: Vec<String>,
    /// Further options of the node.
    #[serde(default)]
    pub(super) options: Vec<String>,
    /// Runs once, before all other steps.
    #[serde(default)]
    pub(super) setup: Vec<Step>,
    /// Reads all stored data.
    pub(super) stored: Vec<Step>,
    pub(super) writes: Vec<Step>,
    /// Reads all data after the writes.
    pub(super) written: Vec<Step>,
    /// Reads the data that only a secure node serves.
    pub(super) secure: Vec<Step>,
    /// The checks for an empty node that has only the bucket of the archive.
    pub(super) restored: Option<Box<Checks>>,
}

impl Checks {
    /// Unpacks an archive into a directory, and returns its checks.
    pub(super) fn unpack(archive: &str, directory: &Path) -> Result<Self> {
        unpack(archive, directory)?;
        let file = fs::read(directory.join("checks.json"))?;
        Ok(serde_json::from_slice(&file)?)
    }
}

#[derive(Debug, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case", deny_unknown_fields)]
pub(super) enum Step {
    /// A command and, unless it is only a message, its exact output.
    Text {
        arguments: Vec<String>,
        input: String,
        output: Option<String>,
    },
    /// A command and its lines of JSON. Later versions may add fields.
    Json {
        arguments: Vec<String>,
        output: Vec<Value>,
    },
    /// A command that must fail with this text.
    Refused {
        arguments: Vec<String>,
        error: String,
    },
    /// A command whose work a timeout may have done. A later step checks the result.
    Attempt { arguments: Vec<String> },
    /// A request and its exact response, in Base64.
    Kafka { request: String, response: String },
    /// Commands and the start of their responses, in RESP.
    Redis { request: String, response: String },
    /// The calls of one connection.
    Amqp { calls: Vec<AmqpCall> },
    /// A method and a path of the schema registry, and its response. Later versions may add fields.
    Registry { request: String, response: Value },
}

/// A request, and the parts that each frame of its reply must contain, in Base64.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct AmqpCall {
    request: String,
    frames: Vec<Vec<String>>,
}

/// A broker with the listeners that the steps need.
pub(super) struct Node {
    pub(super) broker: Broker,
    pub(super) amqp: String,
    redis: String,
    registry: Rest,
}

impl Node {
    fn spawn(directory: &Path, launch: Launch) -> Result<Self> {
        let amqp = free_address()?.to_string();
        let redis = free_address()?.to_string();
        let registry = Rest::new();
        let quoted = directory.display().to_string().replace('\'', r"'\''");
        let launch = launch
            .prelude(&format!("cd '{quoted}' || exit"))
            .argument(&format!("--amqp-listen={amqp}"))
            .argument(&format!("--redis-listen={redis}"));
        Ok(Self {
            broker: registry.serve(launch).spawn()?,
            amqp,
            redis,
            registry,
        })
    }

    fn kafka(&self, request: &[u8]) -> Result<Vec<u8>> {
        let mut stream = connect(self.broker.kafka())?;
        stream.write_all(request)?;
        let mut length = [0; 4];
        stream.read_exact(&mut length)?;
        let mut response = vec![0; u32::from_be_bytes(length) as usize];
        stream.read_exact(&mut response)?;
        Ok(response)
    }
}

/// Running nodes, and the directory to which the paths in steps and options are relative.
pub(super) struct Target<'a> {
    pub(super) nodes: Vec<Node>,
    directory: &'a Path,
}

impl<'a> Target<'a> {
    /// Starts all nodes at once, and waits until they are ready.
    pub(super) fn start(directory: &'a Path, launches: Vec<Launch>) -> Result<Self> {
        let nodes = launches.into_iter().map(|it| Node::spawn(directory, it));
        let mut nodes: Vec<_> = nodes.collect::<Result<_>>()?;
        for node in &mut nodes {
            node.broker.wait_ready()?;
        }
        Ok(Self { nodes, directory })
    }

    pub(super) fn kill(self) -> Result<()> {
        self.nodes.into_iter().try_for_each(|it| it.broker.kill())
    }

    /// Returns the node that gets the requests which any node can answer.
    pub(super) fn first(&self) -> &Node {
        &self.nodes[0]
    }

    /// Runs a command whose arguments have no spaces, and returns its output.
    pub(super) fn command(&self, line: &str) -> Result<String> {
        self.quipu(&words(line), "")
    }

    fn quipu(&self, arguments: &[String], input: &str) -> Result<String> {
        let brokers: Vec<_> = self.nodes.iter().map(|it| it.broker.grpc()).collect();
        let mut command = Command::new(quipu());
        command.args(arguments).current_dir(self.directory);
        command.env("QUIPU_BROKER", brokers.join(","));
        let output = run(&mut command, input.as_bytes())?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{arguments:?} failed: {error}");
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Only the leader or the coordinator can give the expected response.
    fn kafka(&self, request: &[u8], expected: &str) -> Result<()> {
        let mut responses = Vec::new();
        for node in &self.nodes {
            let response = BASE64_STANDARD.encode(node.kafka(request)?);
            if response == expected {
                return Ok(());
            }
            responses.push(response);
        }
        bail!("the responses are {responses:?}")
    }

    fn redis(&self, request: &str) -> Result<String> {
        let mut stream = connect(&self.first().redis)?;
        stream.write_all(format!("{request}*1\r\n$4\r\nQUIT\r\n").as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        Ok(response)
    }

    fn amqp(&self, calls: &[AmqpCall]) -> Result<()> {
        let mut stream = connect(&self.first().amqp)?;
        for call in calls {
            let request = BASE64_STANDARD.decode(&call.request)?;
            stream.write_all(&request)?;
            for parts in &call.frames {
                let frame = read_amqp_frame(&mut stream)?;
                for part in parts {
                    let part = BASE64_STANDARD.decode(part)?;
                    ensure!(
                        frame.windows(part.len()).any(|it| it == part),
                        "the reply to {} lacks {}: {}",
                        request.escape_ascii(),
                        part.escape_ascii(),
                        frame.escape_ascii()
                    );
                }
            }
        }
        Ok(())
    }

    fn perform(&self, step: &Step) -> Result<()> {
        match step {
            Step::Text {
                arguments,
                input,
                output,
            } => {
                // The upgrade step of a read that 0.6 has ended before an open transaction.
                let mut arguments = arguments.clone();
                if arguments.starts_with(&["consume".into(), "east.ledger".into()]) {
                    arguments.push("--skip-open-transactions".into());
                }
                let printed = self.quipu(&arguments, input)?;
                let is_expected = output.as_ref().is_none_or(|it| *it == printed);
                ensure!(is_expected, "the output is {printed:.4000}");
            }
            Step::Json { arguments, output } => {
                let printed = self.quipu(arguments, "")?;
                let lines = printed.lines().map(serde_json::from_str::<Value>);
                let lines: Vec<_> = lines.collect::<Result<_, _>>()?;
                let mut expected = output.clone();
                expected.iter_mut().for_each(use_new_defaults);
                ensure!(
                    each_contains(&lines, &expected),
                    "the output is {printed:.4000}"
                );
            }
            Step::Refused { arguments, error } => {
                let refusal = self.quipu(arguments, "").err().context("it succeeded")?;
                ensure!(refusal.to_string().contains(error), "{refusal}");
            }
            Step::Attempt { arguments } => drop(self.quipu(arguments, "")),
            Step::Kafka { request, response } => {
                self.kafka(&BASE64_STANDARD.decode(request)?, response)?;
            }
            Step::Redis { request, response } => {
                let received = self.redis(request)?;
                ensure!(received.starts_with(response), "the reply is {received:?}");
            }
            Step::Amqp { calls } => self.amqp(calls)?,
            Step::Registry { request, response } => {
                let received = self.first().registry.send(request, "")?;
                ensure!(contains(&received, response), "the response is {received}");
            }
        }
        Ok(())
    }

    pub(super) fn write(&self, steps: &[Step]) -> Result<()> {
        for step in steps {
            let written = match step {
                // Its producer is idempotent, and repeats a batch while the leader changes.
                Step::Kafka { .. } => repeat(|| self.perform(step)),
                _ => self.perform(step),
            };
            written.with_context(|| describe(step))?;
        }
        Ok(())
    }

    /// Repeats a step that fails, because coordinators load their state after the node is ready.
    pub(super) fn read(&self, steps: &[Step]) -> Result<()> {
        for step in steps {
            repeat(|| self.perform(step)).with_context(|| describe(step))?;
        }
        Ok(())
    }
}

/// Repeats a check until it passes. After [`PATIENCE`], it returns the last error.
pub(super) fn repeat(mut check: impl FnMut() -> Result<()>) -> Result<()> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match check() {
            Err(_) if Instant::now() < deadline => thread::sleep(POLL_INTERVAL),
            result => return result,
        }
    }
}

pub(super) fn words(line: &str) -> Vec<String> {
    line.split(' ').map(str::to_owned).collect()
}

/// Checks all files of a data directory whose node has ended.
pub(super) fn verify_files(directory: &Path) -> Result<()> {
    let mut verify = Command::new(quipu());
    let output = run(verify.args(["log", "verify"]).arg(directory), b"")?;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}

fn connect(address: &str) -> Result<TcpStream> {
    let stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    Ok(stream)
}

fn read_amqp_frame(stream: &mut TcpStream) -> Result<Vec<u8>> {
    let mut head = [0; 7];
    stream.read_exact(&mut head)?;
    let [_, _, _, length @ ..] = head;
    // One byte ends the frame.
    let mut rest = vec![0; u32::from_be_bytes(length) as usize + 1];
    stream.read_exact(&mut rest)?;
    Ok([head.as_slice(), &rest].concat())
}

fn describe(step: &Step) -> String {
    format!("{:.4000}", format!("{step:?}"))
}

/// Replaces the defaults that the changelog has changed, in the description of a topic.
fn use_new_defaults(topic: &mut Value) {
    let is_of_sqs = topic["role"] == "sqs-queue";
    let mut replace = |name: &str, old: &str, new: &str| {
        if topic["config"][name] == old {
            topic["config"][name] = new.into();
        }
    };
    replace(
        "message.timestamp.after.max.ms",
        "9223372036854775807",
        "3600000",
    );
    if is_of_sqs {
        replace("segment.bytes", "268435456", "33554432");
    }
}

fn contains(actual: &Value, expected: &Value) -> bool {
    match (actual, expected) {
        (Value::Object(actual), Value::Object(expected)) => expected
            .iter()
            .all(|(name, value)| actual.get(name).is_some_and(|it| contains(it, value))),
        (Value::Array(actual), Value::Array(expected)) => each_contains(actual, expected),
        _ => actual == expected,
    }
}

fn each_contains(actual: &[Value], expected: &[Value]) -> bool {
    let mut pairs = actual.iter().zip(expected);
    actual.len() == expected.len() && pairs.all(|(actual, expected)| contains(actual, expected))
}
