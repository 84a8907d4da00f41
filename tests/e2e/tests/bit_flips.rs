//! Flips random bits in a data directory. The broker must return exactly the written records or an
//! error, and must never panic.

use std::{
    env, fs,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, bail, ensure};
use quipu_tests::{Broker, Launch, quipu, run, scratch};

const PARTITIONS: u32 = 2;

/// The number of flipped bits, each in a new copy of the data directory. `QUIPU_FLIPS` overrides
/// it.
const FLIPS: usize = 40;

/// An undamaged data directory and the records of its partitions.
struct OriginalData {
    data: PathBuf,
    contents: Vec<String>,
}

#[test]
fn bit_flips_after_kill_are_never_served() -> Result<()> {
    test_bit_flips(|broker| broker.kill())
}

#[test]
fn bit_flips_after_clean_stop_are_never_served() -> Result<()> {
    test_bit_flips(|broker| broker.terminate().map(drop))
}

fn test_bit_flips(stop: impl Fn(Broker) -> Result<()>) -> Result<()> {
    let dir = scratch()?;
    let original = write(dir.path(), stop)?;
    let mut random = Random(42);
    let files = files(&original.data)?;
    let flips = env::var("QUIPU_FLIPS").map_or(Ok(FLIPS), |text| text.parse())?;
    let mut refused = 0;
    for number in 0..flips {
        let file = &files[number % files.len()];
        let Some(position) = random_bit(file, &mut random)? else {
            continue;
        };
        let name = file.strip_prefix(&original.data)?;
        let outcome = flip_and_check(dir.path(), &original, name, position)
            .with_context(|| format!("with bit {position} of {} flipped", name.display()))?;
        refused += usize::from(outcome == Outcome::Refused);
    }
    ensure!(
        refused > 0,
        "no flipped bit was detected: the test has no effect"
    );
    Ok(())
}

/// Writes enough records for several closed segments in each partition.
fn write(dir: &Path, stop: impl Fn(Broker) -> Result<()>) -> Result<OriginalData> {
    let data = dir.join("original");
    let broker = Launch::dev(&data).start()?;
    let partitions = PARTITIONS.to_string();
    broker.client_ok(
        &[
            "topic",
            "create",
            "t",
            "--partitions",
            &partitions,
            "--config",
            "segment.bytes=16384",
        ],
        b"",
    )?;
    for part in 0..10 {
        let lines: String = (0..200)
            .map(|n| format!("k{n}\tvalue {part} {n} {:060}\n", n * part))
            .collect();
        broker.client_ok(&["produce", "t", "--key-separator", "\t"], lines.as_bytes())?;
    }
    let contents = (0..PARTITIONS)
        .map(|p| consume(&broker, p)?.context("an intact partition is not available"))
        .collect::<Result<_>>()?;
    stop(broker)?;
    Ok(OriginalData { data, contents })
}

/// Returns the records of a partition, or `None` if the client reports an error.
fn consume(broker: &Broker, partition: u32) -> Result<Option<String>> {
    let mut command = Command::new("timeout");
    command
        .arg("100")
        .arg(quipu())
        .args([
            "consume",
            "t",
            "--from",
            "earliest",
            "--format",
            "json",
            "--partition",
        ])
        .arg(partition.to_string())
        .env("QUIPU_BROKER", broker.grpc());
    let output = run(&mut command, b"")?;
    match output.status.code() {
        Some(0) => Ok(Some(String::from_utf8(output.stdout)?)),
        Some(1) if !output.stderr.is_empty() => Ok(None),
        _ => bail!(
            "the client ended with {}: {}",
            output.status,
            String::from_utf8_lossy(&output.stderr)
        ),
    }
}

#[derive(PartialEq)]
enum Outcome {
    Served,
    Refused,
}

fn flip_and_check(dir: &Path, original: &OriginalData, name: &Path, bit: u64) -> Result<Outcome> {
    let copy = dir.join("copy");
    if copy.exists() {
        fs::remove_dir_all(&copy)?;
    }
    let status = Command::new("cp")
        .args(["-r", "--sparse=always"])
        .arg(&original.data)
        .arg(&copy)
        .status()?;
    ensure!(status.success(), "copying failed");
    let (file, mut byte) = (copy.join(name), [0]);
    let file = fs::File::options().read(true).write(true).open(file)?;
    file.read_exact_at(&mut byte, bit / 8)?;
    file.write_all_at(&[byte[0] ^ (1 << (bit % 8))], bit / 8)?;

    let mut broker = match Launch::dev(&copy).start() {
        Ok(broker) => broker,
        Err(refusal) => {
            let refusal = refusal.to_string();
            ensure!(!refusal.contains("panicked"), "{refusal}");
            ensure!(refusal.contains("exit status: 1"), "{refusal}");
            return Ok(Outcome::Refused);
        }
    };
    let mut outcome = Outcome::Served;
    for (partition, content) in (0..).zip(&original.contents) {
        match consume(&broker, partition)? {
            Some(found) => ensure!(
                &found == content,
                "partition {partition} returned other records"
            ),
            None => outcome = Outcome::Refused,
        }
    }
    let log = broker.log()?;
    ensure!(!log.contains("panicked"), "{log}");
    ensure!(!broker.has_ended()?, "the broker ended: {log}");
    Ok(outcome)
}

fn files(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(files(&path)?);
        } else {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

/// Returns a random bit of a file: near its start, near its last non-zero byte, or anywhere in
/// between. Returns `None` if the file contains only zeros.
fn random_bit(file: &Path, random: &mut Random) -> Result<Option<u64>> {
    let bytes = fs::read(file)?;
    // A write-ahead log ends with many megabytes of zeros, which this build would search slowly.
    let mut bytes = bytes.as_slice();
    while let Some(rest) = bytes.strip_suffix(&[0; 4096]) {
        bytes = rest;
    }
    let Some(last) = bytes.iter().rposition(|b| *b != 0) else {
        return Ok(None);
    };
    let end = last as u64 + 1;
    let byte = match random.below(4) {
        0 => random.below(end.min(64)),
        1 => end - 1 - random.below(end.min(64)),
        _ => random.below(end),
    };
    Ok(Some(byte * 8 + random.below(8)))
}

/// A random number generator with a fixed seed, so that all runs are equal.
struct Random(u64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % end
    }
}
