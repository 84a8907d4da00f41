//! Opens the data directories that releases have written.
//!
//! Each archive contains the steps that check it, because only its writer knows its contents.

use std::{
    fs,
    io::{Read, Write},
    net::TcpStream,
    path::Path,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use quipu_tests::{
    Broker, Launch,
    compatibility::{archives, unpack},
    free_address, quipu, run, scratch,
};
use serde::Deserialize;
use serde_json::Value;

use crate::schemas::rest::Rest;

const PATIENCE: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The file `checks.json` of an archive.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Checks {
    /// Further options of the node.
    #[serde(default)]
    options: Vec<String>,
    /// Runs once, before all other steps.
    #[serde(default)]
    setup: Vec<Step>,
    /// Reads all stored data.
    stored: Vec<Step>,
    writes: Vec<Step>,
    /// Reads all data after the writes.
    written: Vec<Step>,
    /// Reads the data that only a secure node serves.
    secure: Vec<Step>,
    /// The checks for an empty node that has only the bucket of the archive.
    restored: Option<Box<Checks>>,
}

#[derive(Debug, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case", deny_unknown_fields)]
enum Step {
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
struct AmqpCall {
    request: String,
    frames: Vec<Vec<String>>,
}

/// A broker, and the directory to which the paths in steps and options are relative.
struct Target<'a> {
    broker: Broker,
    amqp: String,
    redis: String,
    registry: Rest,
    directory: &'a Path,
}

impl<'a> Target<'a> {
    fn start(
        directory: &'a Path,
        options: &[String],
        configure: impl FnOnce(Launch) -> Launch,
    ) -> Result<Self> {
        let (amqp, redis) = (free_address()?.to_string(), free_address()?.to_string());
        let quoted = directory.display().to_string().replace('\'', r"'\''");
        let launch = Launch::dev(&directory.join("data"))
            .prelude(&format!("cd '{quoted}' || exit"))
            .argument(&format!("--amqp-listen={amqp}"))
            .argument(&format!("--redis-listen={redis}"));
        let launch = options.iter().fold(launch, |all, it| all.argument(it));
        let registry = Rest::new();
        Ok(Self {
            broker: configure(registry.serve(launch)).start()?,
            amqp,
            redis,
            registry,
            directory,
        })
    }

    fn quipu(&self, arguments: &[String], input: &str) -> Result<String> {
        let mut command = Command::new(quipu());
        command.args(arguments).current_dir(self.directory);
        command.env("QUIPU_BROKER", self.broker.grpc());
        let output = run(&mut command, input.as_bytes())?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{arguments:?} failed: {error}");
        Ok(String::from_utf8(output.stdout)?)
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

    fn redis(&self, request: &str) -> Result<String> {
        let mut stream = connect(&self.redis)?;
        stream.write_all(format!("{request}*1\r\n$4\r\nQUIT\r\n").as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        Ok(response)
    }

    fn amqp(&self, calls: &[AmqpCall]) -> Result<()> {
        let mut stream = connect(&self.amqp)?;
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
                let printed = self.quipu(arguments, input)?;
                let is_expected = output.as_ref().is_none_or(|it| *it == printed);
                ensure!(is_expected, "the output is {printed:.4000}");
            }
            Step::Json { arguments, output } => {
                let printed = self.quipu(arguments, "")?;
                let lines = printed.lines().map(serde_json::from_str::<Value>);
                let lines: Vec<_> = lines.collect::<Result<_, _>>()?;
                ensure!(
                    each_contains(&lines, output),
                    "the output is {printed:.4000}"
                );
            }
            Step::Refused { arguments, error } => {
                let refusal = self.quipu(arguments, "").err().context("it succeeded")?;
                ensure!(refusal.to_string().contains(error), "{refusal}");
            }
            Step::Attempt { arguments } => drop(self.quipu(arguments, "")),
            Step::Kafka { request, response } => {
                let received = self.kafka(&BASE64_STANDARD.decode(request)?)?;
                let received = BASE64_STANDARD.encode(received);
                ensure!(received == *response, "the response is {received}");
            }
            Step::Redis { request, response } => {
                let received = self.redis(request)?;
                ensure!(received.starts_with(response), "the reply is {received:?}");
            }
            Step::Amqp { calls } => self.amqp(calls)?,
            Step::Registry { request, response } => {
                let received = self.registry.send(request, "")?;
                ensure!(contains(&received, response), "the response is {received}");
            }
        }
        Ok(())
    }

    fn write(&self, steps: &[Step]) -> Result<()> {
        for step in steps {
            self.perform(step).with_context(|| describe(step))?;
        }
        Ok(())
    }

    /// Repeats a step that fails, because coordinators load their state after the node is ready.
    fn read(&self, steps: &[Step]) -> Result<()> {
        for step in steps {
            let deadline = Instant::now() + PATIENCE;
            while let Err(error) = self.perform(step) {
                if Instant::now() > deadline {
                    return Err(error.context(describe(step)));
                }
                thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }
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

fn opens_whole(archive: &str) -> Result<()> {
    let dir = scratch()?;
    let dir = dir.path();
    unpack(archive, dir)?;
    let checks: Checks = serde_json::from_slice(&fs::read(dir.join("checks.json"))?)?;
    passes(dir, &checks)?;
    let Some(restored) = &checks.restored else {
        return Ok(());
    };

    // The first node has changed its bucket, so the restore needs another copy.
    let copy = scratch()?;
    unpack(archive, copy.path())?;
    for data in data_directories(&checks) {
        fs::remove_dir_all(copy.path().join(data))?;
    }
    passes(copy.path(), restored).context("in a restored cluster")
}

fn data_directories(checks: &Checks) -> impl Iterator<Item = &str> {
    let further = checks.options.windows(2).filter(|it| it[0] == "--data-dir");
    further.map(|it| it[1].as_str()).chain(["data"])
}

/// Waits until the topics of AMQP and Redis Streams have their roles and their users' names.
fn has_roles(target: &Target<'_>) -> Result<()> {
    let words = |line: &str| line.split(' ').map(str::to_owned).collect::<Vec<_>>();
    let topics = target.quipu(&words("topic list"), "")?;
    let owners = [
        ("vh-shop.billing", "shop/billing:invoices", "amqp-queue"),
        ("journal", "journal", "amqp-stream"),
        ("orders_._new", "orders:new", "redis-stream"),
    ];
    let stored = owners.iter().filter(|it| topics.contains(it.0));
    let steps = stored.map(|(_, name, role)| Step::Json {
        arguments: words(&format!("topic describe {name} --json")),
        output: vec![serde_json::json!({"role": role, "owner": name})],
    });
    target.read(&steps.collect::<Vec<_>>())
}

fn passes(dir: &Path, checks: &Checks) -> Result<()> {
    let target = Target::start(dir, &checks.options, |launch| launch)?;
    target.write(&checks.setup)?;
    target.read(&checks.stored).context("after the upgrade")?;
    has_roles(&target)?;
    target.write(&checks.writes)?;
    target.read(&checks.written).context("after the writes")?;
    target.broker.kill()?;

    let target = Target::start(dir, &checks.options, |launch| launch)?;
    target.read(&checks.written).context("after a crash")?;
    ensure!(target.broker.terminate()?.success(), "the stop failed");
    for data in data_directories(checks) {
        verify_files(&dir.join(data))?;
    }

    // The node creates new certificates. Stored ones would expire.
    let ca = dir.join("data/certs/ca.crt");
    let target = Target::start(dir, &checks.options, |launch| {
        launch.argument("--secure").trust(&ca)
    })?;
    target.read(&checks.secure).context("on a secure node")
}

fn verify_files(directory: &Path) -> Result<()> {
    let mut verify = Command::new(quipu());
    let output = run(verify.args(["log", "verify"]).arg(directory), b"")?;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}

#[test]
fn the_data_of_each_release_opens_whole_and_accepts_writes() -> Result<()> {
    let mut names = Vec::new();
    for entry in fs::read_dir(archives())? {
        let file = entry?.file_name().display().to_string();
        names.extend(file.strip_suffix(".tar.gz").map(str::to_owned));
    }
    ensure!(names.len() >= 16, "archives are missing: {names:?}");
    thread::scope(|scope| {
        let open = |name: &String| opens_whole(name).with_context(|| name.clone());
        let threads = names.iter().map(|name| scope.spawn(move || open(name)));
        let threads: Vec<_> = threads.collect();
        threads.into_iter().try_for_each(|it| it.join().unwrap())
    })
}
