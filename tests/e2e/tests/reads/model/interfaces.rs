//! One reader for each of Quipu's own interfaces, with its default settings.

use std::{fs, process::Command};

use anyhow::{Result, ensure};
use parquet::{file::reader::SerializedFileReader, record::Field};
use quipu_client::{Assignment, Client, ConsumerConfig, EndOffset, StartOffset, TimestampMs};
use quipu_proto::v1::{ReadRequest, read_request::Start, records_client::RecordsClient};
use quipu_tests::{quipu, run, scratch};
use serde_json::Value;
use tempfile::TempDir;

use crate::roles::fronts::http;

#[derive(Clone, Copy, Debug)]
pub(super) enum Interface {
    Rust,
    Records,
    Http,
    CommandLine,
    Export,
}

pub(super) const INTERFACES: [Interface; 5] = [
    Interface::Rust,
    Interface::Records,
    Interface::Http,
    Interface::CommandLine,
    Interface::Export,
];

#[derive(Clone, Copy)]
pub(super) enum Query {
    /// Each read continues the last one.
    All,
    Times {
        from: i64,
        to: i64,
    },
}

/// The node that a read asks.
pub(super) struct Target {
    pub(super) client: Client,
    pub(super) grpc: String,
    pub(super) http: String,
}

pub(super) struct Reader {
    pub(super) interface: Interface,
    topic: &'static str,
    query: Query,
    cursor: Option<String>,
    /// It has the export, and names the group of the command line.
    directory: TempDir,
    /// The offsets of all records that it has received.
    pub(super) offsets: Vec<u64>,
}

impl Reader {
    pub(super) fn new(interface: Interface, topic: &'static str, query: Query) -> Result<Self> {
        Ok(Self {
            interface,
            topic,
            query,
            cursor: None,
            directory: scratch()?,
            offsets: Vec::new(),
        })
    }

    /// Reads up to the end of the partition.
    pub(super) async fn read(&mut self, target: &Target) -> Result<()> {
        match self.interface {
            Interface::Rust => self.consume(target).await,
            Interface::Records => self.read_records(target).await,
            Interface::Http => self.get(target),
            Interface::CommandLine => self.print(target),
            Interface::Export => self.export(target),
        }
    }

    /// Takes a record from an interface whose reads have no end.
    fn receive(&mut self, offset: u64, time: i64) {
        if !matches!(self.query, Query::Times { to, .. } if time >= to) {
            self.offsets.push(offset);
        }
    }

    async fn consume(&mut self, target: &Target) -> Result<()> {
        let (start, end) = match (self.query, &self.cursor) {
            (Query::Times { from, to }, _) => (
                StartOffset::Timestamp(TimestampMs::new(from)),
                EndOffset::Timestamp(TimestampMs::new(to)),
            ),
            (Query::All, Some(stored)) => (StartOffset::Cursor(stored.parse()?), EndOffset::Latest),
            (Query::All, None) => (StartOffset::Earliest, EndOffset::Latest),
        };
        let mut consumer = target.client.consumer(ConsumerConfig::default());
        let range = Assignment::new(self.topic, 0, start).until(end);
        consumer.assign([range]).await?;
        while let Some(record) = consumer.recv().await {
            self.offsets.push(record?.offset.get());
        }
        self.cursor = consumer.cursor(self.topic, 0).map(|it| it.to_string());
        Ok(())
    }

    async fn read_records(&mut self, target: &Target) -> Result<()> {
        let mut client = RecordsClient::connect(format!("http://{}", target.grpc)).await?;
        loop {
            let start = match (self.cursor.clone(), self.query) {
                (Some(cursor), _) => Some(Start::Cursor(cursor)),
                (None, Query::Times { from, .. }) => Some(Start::TimestampMs(from)),
                (None, Query::All) => None,
            };
            let request = ReadRequest {
                topic: self.topic.to_owned(),
                start,
                max_bytes: 3000,
                ..ReadRequest::default()
            };
            let read = client.read(request).await?.into_inner();
            for record in &read.records {
                self.receive(record.offset, record.timestamp_ms());
            }
            self.cursor = Some(read.cursor);
            if read.next_offset >= read.end_offset {
                return Ok(());
            }
        }
    }

    fn get(&mut self, target: &Target) -> Result<()> {
        loop {
            let start = match (&self.cursor, self.query) {
                (Some(cursor), _) => format!("&cursor={cursor}"),
                (None, Query::Times { from, .. }) => format!("&from=@{from}"),
                (None, Query::All) => String::new(),
            };
            let line = format!("GET /api/v1/topics/{}/records?limit=20{start}", self.topic);
            let page = http(&target.http, &line, "", &Value::Null)?;
            let records = page["records"].as_array().unwrap();
            for it in records {
                self.receive(
                    it["offset"].as_u64().unwrap(),
                    it["timestamp"].as_i64().unwrap(),
                );
            }
            self.cursor = page["cursor"].as_str().map(str::to_owned);
            if records.is_empty() {
                return Ok(());
            }
        }
    }

    fn run(&self, target: &Target, command: &mut Command) -> Result<String> {
        if let Query::Times { from, to } = self.query {
            command.args([format!("--from=@{from}"), format!("--to=@{to}")]);
        }
        let output = run(command.env("QUIPU_BROKER", &target.grpc), b"")?;
        ensure!(output.status.success(), String::from_utf8(output.stderr)?);
        Ok(String::from_utf8(output.stdout)?)
    }

    fn print(&mut self, target: &Target) -> Result<()> {
        let mut command = Command::new(quipu());
        command.args(["consume", self.topic, "--format", "json"]);
        if let Query::All = self.query {
            command
                .arg("--group")
                .arg(self.directory.path().file_name().unwrap());
        }
        for line in self.run(target, &mut command)?.lines() {
            let record: Value = serde_json::from_str(line)?;
            self.offsets.push(record["offset"].as_u64().unwrap());
        }
        Ok(())
    }

    fn export(&mut self, target: &Target) -> Result<()> {
        let mut command = Command::new(quipu());
        command
            .args(["export", self.topic, "--out"])
            .arg(self.directory.path());
        self.run(target, &mut command)?;
        self.offsets.clear();
        let files = self.directory.path().join(self.topic).join("partition=0");
        for file in fs::read_dir(files).into_iter().flatten() {
            let path = file?.path();
            if path.extension().is_none_or(|it| it != "parquet") {
                continue;
            }
            for row in SerializedFileReader::try_from(path.as_path())? {
                for (name, field) in row?.get_column_iter() {
                    if let ("_offset", Field::Long(offset)) = (name.as_str(), field) {
                        self.offsets.push(offset.unsigned_abs());
                    }
                }
            }
        }
        self.offsets.sort_unstable();
        Ok(())
    }
}
