//! A broker with the topic `t`, and the directory to which it is exported.

use std::{
    fs::{self, File},
    io::{BufRead, BufReader},
    ops::Range,
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    sync::mpsc::{self, Receiver},
    thread,
    time::{Duration, Instant},
};

use arrow_array::{RecordBatch, cast::AsArray, types::Int64Type};
use parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;
use quipu_tests::{Broker, Launch, quipu, scratch};
use tempfile::TempDir;

const PATIENCE: Duration = Duration::from_secs(120);

pub(crate) struct Fixture {
    pub(crate) broker: Broker,
    pub(crate) dir: TempDir,
}

impl Fixture {
    pub(crate) fn new(partitions: u32) -> Self {
        Self::without_topic().create_topic(partitions)
    }

    pub(crate) fn without_topic() -> Self {
        let dir = scratch().unwrap();
        let broker = Launch::dev(&dir.path().join("data")).start().unwrap();
        Self { broker, dir }
    }

    /// The broker has the directory `bucket` as its bucket.
    pub(crate) fn with_bucket(partitions: u32) -> Self {
        let dir = scratch().unwrap();
        let launch = Launch::dev(&dir.path().join("data")).argument("--bucket");
        let launch = launch.argument(dir.path().join("bucket").to_str().unwrap());
        let broker = launch.start().unwrap();
        let fixture = Self { broker, dir };
        // The broker takes its first point by itself. It must not have the records of a test.
        let deadline = Instant::now() + PATIENCE;
        while fixture.files_in("bucket/points").is_empty() {
            assert!(Instant::now() < deadline, "there is no restore point");
            thread::sleep(Duration::from_millis(20));
        }
        fixture.create_topic(partitions)
    }

    fn create_topic(self, partitions: u32) -> Self {
        self.ok(&format!("topic create t --partitions {partitions}"));
        self
    }

    pub(crate) fn kill_broker(&mut self) {
        self.broker.signal("KILL").unwrap();
        self.broker.wait().unwrap();
    }

    /// Writes the records `{"n": N}`.
    pub(crate) fn produce(&self, partition: u32, numbers: Range<i64>) {
        let lines: String = numbers.map(|n| format!("{{\"n\": {n}}}\n")).collect();
        self.produce_lines(partition, lines.as_bytes());
    }

    pub(crate) fn produce_lines(&self, partition: u32, lines: &[u8]) {
        let arguments = ["produce", "t", "--partition", &partition.to_string()];
        self.broker.client_ok(&arguments, lines).unwrap();
    }

    /// Returns `quipu` with these arguments. It finds the exporter as it would for a user.
    pub(crate) fn command(&self, arguments: &str) -> Command {
        let exporter = Path::new(env!("CARGO_BIN_EXE_quipu-export"));
        let mut command = Command::new(quipu());
        command
            .args(arguments.split_whitespace())
            .current_dir(self.dir.path())
            .env("PATH", exporter.parent().unwrap())
            .env("QUIPU_BROKER", self.broker.grpc());
        command
    }

    pub(crate) fn ok(&self, arguments: &str) -> Output {
        let output = self.command(arguments).output().unwrap();
        assert!(output.status.success(), "{arguments}: {}", stderr(&output));
        output
    }

    /// Runs a command that must fail with a message that contains `advice`.
    pub(crate) fn fails(&self, arguments: &str, advice: &str) -> Output {
        let output = self.command(arguments).output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{}", stderr(&output));
        assert!(stderr(&output).contains(advice), "{}", stderr(&output));
        output
    }

    /// Runs a command that must fail, and then the command that its error names.
    pub(crate) fn follows_advice(&self, arguments: &str, cause: &str) -> Output {
        let error = stderr(&self.fails(arguments, cause));
        self.ok(error
            .split("`quipu ")
            .nth(1)
            .unwrap()
            .split('`')
            .next()
            .unwrap())
    }

    pub(crate) fn spawn(&self, arguments: &str) -> Process {
        let mut command = self.command(arguments);
        let command = command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let stderr = BufReader::new(child.stderr.take().unwrap());
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || {
            let mut lines = stderr.lines().map_while(Result::ok);
            lines.try_for_each(|line| sender.send(line))
        });
        Process { child, lines }
    }

    pub(crate) fn write(&self, name: &str, text: &str) {
        fs::write(self.dir.path().join(name), text).unwrap();
    }

    /// Returns the entries of a directory, in order.
    pub(crate) fn files_in(&self, directory: impl AsRef<Path>) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.dir.path().join(directory));
        let entries = entries.into_iter().flatten();
        let mut files: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
        files.sort();
        files
    }

    /// Returns the Parquet files of a partition in `out`, in order.
    pub(crate) fn files(&self, partition: u32) -> Vec<PathBuf> {
        let mut files = self.files_in(format!("out/t/partition={partition}"));
        files.retain(|path| path.extension().is_some_and(|it| it == "parquet"));
        // A listing can contain a name twice if the file is being replaced.
        files.dedup();
        files
    }

    pub(crate) fn batches(&self, partition: u32) -> Vec<RecordBatch> {
        let read = |path| {
            let reader = ParquetRecordBatchReaderBuilder::try_new(File::open(path).unwrap());
            reader.unwrap().build().unwrap().map(Result::unwrap)
        };
        self.files(partition).into_iter().flat_map(read).collect()
    }

    /// Returns the column `n` of all files of a partition.
    pub(crate) fn numbers(&self, partition: u32) -> Vec<i64> {
        integers(&self.batches(partition), "n")
    }

    /// Waits until the export has the last of the numbers. Then it must have exactly these.
    pub(crate) fn await_numbers(&self, partition: u32, numbers: Range<i64>) {
        let deadline = Instant::now() + PATIENCE;
        while !self.numbers(partition).contains(&(numbers.end - 1)) {
            assert!(Instant::now() < deadline, "{numbers:?} are not exported");
            thread::sleep(Duration::from_millis(20));
        }
        assert!(self.numbers(partition).into_iter().eq(numbers));
    }
}

/// Returns the values of a column, without nulls.
pub(crate) fn integers(batches: &[RecordBatch], column: &str) -> Vec<i64> {
    let columns = batches.iter().filter_map(|it| it.column_by_name(column));
    let values = columns.flat_map(|column| column.as_primitive::<Int64Type>());
    values.flatten().collect()
}

pub(crate) fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// A process that is killed when it is dropped.
pub(crate) struct Process {
    pub(crate) child: Child,
    lines: Receiver<String>,
}

impl Process {
    /// Waits for a line on standard error that contains `text`.
    pub(crate) fn await_line(&self, text: &str) {
        let mut seen = Vec::new();
        while let Ok(line) = self.lines.recv_timeout(PATIENCE) {
            if line.contains(text) {
                return;
            }
            seen.push(line);
        }
        panic!("no line contains {text:?}: {seen:?}");
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Serves HTTP on a free port until the test ends, and returns the URL.
pub(crate) fn serve(router: axum::Router) -> String {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0"));
    let listener = listener.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    thread::spawn(move || runtime.block_on(async { axum::serve(listener, router).await }));
    url
}
