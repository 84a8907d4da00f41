//! A broker with all fronts, and the few requests of each protocol that these tests need. A refusal
//! is an error with the broker's text.

use std::{
    io::{Read, Write},
    net::TcpStream,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use quipu_tests::{Broker, Launch, free_address};
use serde_json::{Value, json};

const PATIENCE: Duration = Duration::from_secs(120);

pub(crate) fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !holds() {
        assert!(Instant::now() < deadline, "{what} did not happen");
        thread::sleep(Duration::from_millis(100));
    }
}

fn connect(address: &str) -> Result<TcpStream> {
    let stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

pub(crate) fn exchange(address: &str, request: &str) -> Result<String> {
    let (mut stream, mut response) = (connect(address)?, String::new());
    stream.write_all(request.as_bytes())?;
    stream.read_to_string(&mut response)?;
    Ok(response)
}

pub(crate) fn http(address: &str, line: &str, headers: &str, body: &Value) -> Result<Value> {
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    let head = format!("{line} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{headers}");
    let response = exchange(
        address,
        &format!("{head}Content-Length: {}\r\n\r\n{body}", body.len()),
    )?;
    ensure!(response.starts_with("HTTP/1.1 200 "), "{response}");
    let (_, body) = response.split_once("\r\n\r\n").context("no body")?;
    Ok(serde_json::from_str(body).unwrap_or_default())
}

pub(crate) struct Fronts {
    pub(crate) broker: Broker,
    amqp: String,
    redis: String,
    sqs: String,
}

impl Fronts {
    pub(crate) fn start(directory: &Path) -> Result<Self> {
        let [amqp, redis, sqs] = [(); 3].map(|()| free_address().unwrap().to_string());
        let broker = Launch::dev(&directory.join("data"))
            .argument(&format!("--amqp-listen={amqp}"))
            .argument(&format!("--redis-listen={redis}"))
            .argument(&format!("--sqs-listen={sqs}"))
            .start()?;
        let fronts = Self {
            broker,
            amqp,
            redis,
            sqs,
        };
        eventually("the start of the console", || {
            fronts.http("GET /api/v1/topics", &Value::Null).is_ok()
        });
        Ok(fronts)
    }

    pub(crate) fn pipe(&self, input: &str, line: &str) -> Result<String> {
        let words: Vec<_> = line.split(' ').collect();
        let output = self.broker.client(&words, input.as_bytes())?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{line}: {error}");
        Ok(String::from_utf8(output.stdout)?)
    }

    pub(crate) fn cli(&self, line: &str) -> Result<String> {
        self.pipe("", line)
    }

    pub(crate) fn http(&self, line: &str, body: &Value) -> Result<Value> {
        http(
            self.broker.http(),
            line,
            "Content-Type: application/json\r\n",
            body,
        )
    }

    pub(crate) fn topic(&self, name: &str) -> Result<Value> {
        Ok(serde_json::from_str(
            &self.cli(&format!("topic describe {name} --json"))?,
        )?)
    }

    pub(crate) fn sqs(&self, action: &str, queue: &str, mut body: Value) -> Result<Value> {
        match action {
            "CreateQueue" => body["QueueName"] = json!(queue),
            _ => body["QueueUrl"] = json!(format!("http://localhost/123456789012/{queue}")),
        }
        let headers = format!(
            "Content-Type: application/x-amz-json-1.0\r\nX-Amz-Target: AmazonSQS.{action}\r\n"
        );
        http(&self.sqs, "POST /", &headers, &body)
    }

    fn redis_reply(&self, command: &str) -> Result<String> {
        let words: Vec<_> = command
            .split(' ')
            .map(|it| format!("${}\r\n{it}\r\n", it.len()))
            .collect();
        let request = format!("*{}\r\n{}*1\r\n$4\r\nQUIT\r\n", words.len(), words.concat());
        let reply = exchange(&self.redis, &request)?;
        ensure!(!reply.starts_with('-'), "{command}: {reply}");
        Ok(reply)
    }

    /// Returns the integer that a Redis command gives.
    pub(crate) fn count(&self, command: &str) -> Result<i64> {
        let reply = self.redis_reply(command)?;
        let line = reply.lines().next().and_then(|it| it.strip_prefix(':'));
        Ok(line
            .with_context(|| format!("{command}: {reply}"))?
            .parse()?)
    }

    /// Returns the bulk strings of the reply.
    pub(crate) fn redis(&self, command: &str) -> Result<Vec<String>> {
        let reply = self.redis_reply(command)?;
        let texts = reply
            .lines()
            .filter(|it| !it.starts_with(['$', '*', '+', ':']));
        Ok(texts.map(str::to_owned).collect())
    }

    /// Sends a request of a version without tagged fields.
    pub(crate) fn kafka(&self, key: u8, version: u8, body: &[&[u8]]) -> Result<Vec<u8>> {
        let request = [&[0, key, 0, version, 0, 0, 0, 1, 0, 0], &body.concat()[..]].concat();
        let (mut stream, mut length) = (connect(self.broker.kafka())?, [0; 4]);
        stream.write_all(&[&(request.len() as u32).to_be_bytes()[..], &request].concat())?;
        stream.read_exact(&mut length)?;
        let mut response = vec![0; u32::from_be_bytes(length) as usize];
        stream.read_exact(&mut response)?;
        Ok(response)
    }

    /// Asks for the metadata of a topic, which creates it.
    pub(crate) fn kafka_look_up(&self, topic: &str) -> Result<()> {
        self.kafka(3, 1, &[ONE, &text(topic)]).map(drop)
    }

    /// Sets or resets one setting. `AlterConfigs` also resets all others.
    pub(crate) fn kafka_alter(
        &self,
        replaces: bool,
        topic: &str,
        name: &str,
        value: Option<&str>,
    ) -> Result<()> {
        let setting = match (replaces, value) {
            (true, Some(value)) => [ONE, &text(name), &text(value)].concat(),
            (true, None) => vec![0; 4],
            (false, Some(value)) => [ONE, &text(name), &[0], &text(value)].concat(),
            (false, None) => [ONE, &text(name), &[1, 0xff, 0xff]].concat(),
        };
        let key = if replaces { 33 } else { 44 };
        succeeded(
            &self.kafka(key, 0, &[ONE, &[2], &text(topic), &setting, &[0]])?,
            12,
        )
    }

    pub(crate) fn kafka_grow(&self, topic: &str, partitions: u32) -> Result<()> {
        let body = [
            ONE,
            &text(topic),
            &partitions.to_be_bytes(),
            &[0xff; 4],
            TIMEOUT,
            &[0],
        ];
        succeeded(&self.kafka(37, 0, &body)?, 14 + topic.len())
    }

    pub(crate) fn kafka_trim(&self, topic: &str, before: u64) -> Result<()> {
        let body = [
            ONE,
            &text(topic),
            ONE,
            &[0; 4],
            &before.to_be_bytes(),
            TIMEOUT,
        ];
        succeeded(&self.kafka(21, 0, &body)?, 30 + topic.len())
    }

    pub(crate) fn kafka_delete(&self, topic: &str) -> Result<()> {
        succeeded(
            &self.kafka(20, 1, &[ONE, &text(topic), TIMEOUT])?,
            14 + topic.len(),
        )
    }

    pub(crate) fn amqp(&self) -> Result<Channel> {
        Channel::open(&self.amqp)
    }
}

pub(crate) const ONE: &[u8] = &[0, 0, 0, 1];
const TIMEOUT: &[u8] = &[0, 0, 0xff, 0xff];

pub(crate) fn text(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat()
}

fn short(text: &str) -> Vec<u8> {
    [&[text.len() as u8], text.as_bytes()].concat()
}

/// Checks the error code at a position of a Kafka response.
fn succeeded(response: &[u8], at: usize) -> Result<()> {
    let code = &response[at..at + 2];
    ensure!(
        code == [0, 0],
        "error {code:?}: {}",
        String::from_utf8_lossy(response)
    );
    Ok(())
}

/// An AMQP channel with publisher confirms.
pub(crate) struct Channel(TcpStream);

impl Channel {
    /// Logs in as the user `a`.
    pub(crate) fn open(address: &str) -> Result<Self> {
        let mut channel = Self(connect(address)?);
        channel.0.write_all(b"AMQP\0\0\x09\x01")?;
        channel.reply()?;
        let login = [
            &[0; 4][..],
            &short("PLAIN"),
            &[0, 0, 0, 4],
            b"\0a\0b",
            &short("en_US"),
        ];
        channel.call(0, [10, 11], &login)?;
        channel.send(0, [10, 31], &[&[0, 1, 0, 2, 0, 0, 0, 0]])?;
        channel.call(0, [10, 40], &[&short("/"), &[0, 0]])?;
        channel.call(1, [20, 10], &[&[0]])?;
        channel.call(1, [85, 10], &[&[0]])?;
        Ok(channel)
    }

    fn frame(&mut self, kind: u8, channel: u8, payload: &[u8]) -> Result<()> {
        let length = (payload.len() as u32).to_be_bytes();
        Ok(self
            .0
            .write_all(&[&[kind, 0, channel][..], &length, payload, &[0xce]].concat())?)
    }

    fn send(&mut self, channel: u8, [class, method]: [u8; 2], fields: &[&[u8]]) -> Result<()> {
        self.frame(
            1,
            channel,
            &[&[0, class, 0, method], &fields.concat()[..]].concat(),
        )
    }

    fn payload(&mut self) -> Result<Vec<u8>> {
        let mut head = [0; 7];
        self.0.read_exact(&mut head)?;
        let [_, _, _, length @ ..] = head;
        let mut rest = vec![0; u32::from_be_bytes(length) as usize + 1];
        self.0.read_exact(&mut rest)?;
        rest.pop();
        Ok(rest)
    }

    fn reply(&mut self) -> Result<Vec<u8>> {
        let reply = self.payload()?;
        if let [0, 10, 0, 50, ..] | [0, 20, 0, 40, ..] | [0, 60, 0, 120, ..] = reply[..] {
            bail!("{}", String::from_utf8_lossy(&reply));
        }
        Ok(reply)
    }

    fn call(&mut self, channel: u8, method: [u8; 2], fields: &[&[u8]]) -> Result<Vec<u8>> {
        self.send(channel, method, fields)?;
        self.reply()
    }

    pub(crate) fn declare(&mut self, queue: &str, arguments: &[(&str, &str)]) -> Result<()> {
        let long = |bytes: &[u8]| [&(bytes.len() as u32).to_be_bytes(), bytes].concat();
        let fields = arguments
            .iter()
            .flat_map(|(name, value)| [short(name), vec![b'S'], long(value.as_bytes())].concat());
        let table = long(&fields.collect::<Vec<_>>());
        self.call(1, [50, 10], &[&[0, 0], &short(queue), &[2], &table])
            .map(drop)
    }

    pub(crate) fn delete(&mut self, queue: &str) -> Result<()> {
        self.call(1, [50, 40], &[&[0, 0], &short(queue), &[0]])
            .map(drop)
    }

    pub(crate) fn publish(&mut self, queue: &str, body: &str) -> Result<()> {
        self.publish_with(queue, &[0, 0], body)
    }

    pub(crate) fn publish_with_user_id(&mut self, queue: &str, body: &str) -> Result<()> {
        self.publish_with(queue, &[&[0, 0x10][..], &short("a")].concat(), body)
    }

    fn publish_with(&mut self, queue: &str, properties: &[u8], body: &str) -> Result<()> {
        self.send(1, [60, 40], &[&[0, 0, 0], &short(queue), &[0]])?;
        let size = (body.len() as u64).to_be_bytes();
        self.frame(2, 1, &[&[0, 60, 0, 0][..], &size, properties].concat())?;
        self.frame(3, 1, body.as_bytes())?;
        self.reply().map(drop)
    }

    /// Takes a message, and acknowledges or rejects it.
    pub(crate) fn get(&mut self, queue: &str, accepts: bool) -> Result<Option<String>> {
        let reply = self.call(1, [60, 70], &[&[0, 0], &short(queue), &[0]])?;
        if reply[3] != 71 {
            return Ok(None);
        }
        self.payload()?;
        let body = String::from_utf8(self.payload()?)?;
        self.send(
            1,
            [60, if accepts { 80 } else { 90 }],
            &[&reply[4..12], &[0]],
        )?;
        Ok(Some(body))
    }

    /// Waits until the settlements are stored.
    pub(crate) fn close(mut self) -> Result<()> {
        self.call(1, [20, 40], &[&[0, 200, 0, 0, 0, 0, 0]])
            .map(drop)
    }
}
