//! Corrupts data on the disks of a cluster. Clients must never receive corrupt data, the cluster
//! must stay available, and the replicas must repair themselves.

use std::{
    fs,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use quipu_tests::{Cluster, quipu, run, scratch};
use serde_json::Value;

const REPAIR_TIMEOUT: Duration = Duration::from_secs(60);

fn produce(cluster: &Cluster, parts: std::ops::Range<u32>) -> Result<()> {
    for part in parts {
        let lines: String = (0..50).map(|n| format!("value {part} {n:060}\n")).collect();
        cluster.client_ok(&["produce", "orders"], lines.as_bytes())?;
    }
    Ok(())
}

fn check_records(cluster: &Cluster, parts: u32) -> Result<()> {
    let text = cluster.client_ok(&["consume", "orders", "--format", "raw"], b"")?;
    let due = (0..parts).flat_map(|part| (0..50).map(move |n| format!("value {part} {n:060}")));
    ensure!(text.lines().eq(due), "the broker returned other records");
    Ok(())
}

/// Returns the files with this extension in the partition with the most segments, oldest first.
fn files(data: &Path, ending: &str) -> Result<Vec<PathBuf>> {
    let mut most = Vec::new();
    for topic in fs::read_dir(data.join("topics"))? {
        for partition in fs::read_dir(topic?.path())? {
            let entries = fs::read_dir(partition?.path())?;
            let mut found: Vec<_> = entries
                .filter_map(|entry| Some(entry.ok()?.path()))
                .filter(|path| path.extension().is_some_and(|end| end == ending))
                .filter(|path| path.file_name().is_some_and(|name| name != "next.log"))
                .collect();
            found.sort();
            if found.len() > most.len() {
                most = found;
            }
        }
    }
    Ok(most)
}

/// A corrupted file and its previous contents.
struct DamagedFile {
    path: PathBuf,
    before: Vec<u8>,
}

/// Flips a bit in place, because the broker may have the file open and mapped.
fn flip_bit(path: &Path, byte: u64) -> Result<DamagedFile> {
    let before = fs::read(path)?;
    let file = fs::OpenOptions::new().write(true).open(path)?;
    let flipped = before.get(byte as usize).context("there is no such byte")? ^ 4;
    file.write_all_at(&[flipped], byte)?;
    file.sync_all()?;
    Ok(DamagedFile {
        path: path.to_owned(),
        before,
    })
}

impl DamagedFile {
    /// Returns whether the log of another replica has replaced this one. The names of its files
    /// contain a generation. This happens if the other replicas do not know yet that the corrupt
    /// data is committed.
    fn is_replaced(&self) -> Result<bool> {
        let dir = self.path.parent().context("there is no directory")?;
        let names = fs::read_dir(dir)?.flatten().map(|entry| entry.file_name());
        let mut names = names.filter_map(|name| name.into_string().ok());
        let copied = names.any(|name| name.ends_with(".log") && name.matches('-').count() == 2);
        Ok(copied && !self.path.exists())
    }

    /// Waits until the file has its previous contents again. Zeros after the data are ignored.
    fn wait_repaired(&self) -> Result<()> {
        let data = |bytes: &[u8]| {
            bytes
                .iter()
                .rposition(|byte| *byte != 0)
                .map_or(0, |at| at + 1)
        };
        let due = &self.before[..data(&self.before)];
        let deadline = Instant::now() + REPAIR_TIMEOUT;
        loop {
            // The file does not exist for a moment while it is replaced.
            let now = fs::read(&self.path).unwrap_or_default();
            if now.get(..due.len()) == Some(due) || self.is_replaced()? {
                return Ok(());
            }
            ensure!(
                Instant::now() < deadline,
                "{} is still corrupt; next to it: {:?}",
                self.path.display(),
                fs::read_dir(self.path.parent().context("there is no directory")?)?
                    .flatten()
                    .map(|entry| entry.file_name())
                    .collect::<Vec<_>>()
            );
            thread::sleep(Duration::from_millis(50));
        }
    }
}

/// Waits until node 1 leads. Another leader would give way to it, and might serve no read before.
fn preferred_leader(cluster: &Cluster) -> Result<u64> {
    let deadline = Instant::now() + REPAIR_TIMEOUT;
    loop {
        let described = cluster.client_ok(&["topic", "describe", "orders", "--json"], b"")?;
        let topic: Value = serde_json::from_str(&described)?;
        if topic["partition_states"][0]["leader"]["id"] == 1 {
            return Ok(1);
        }
        ensure!(
            Instant::now() < deadline,
            "node 1 does not lead: {described}"
        );
        thread::sleep(Duration::from_millis(50));
    }
}

/// Waits until `quipu cluster status` reports no problems.
fn wait_healthy(cluster: &Cluster) -> Result<()> {
    let deadline = Instant::now() + REPAIR_TIMEOUT;
    loop {
        let status = cluster.client(&["cluster", "status"], b"")?;
        if status.status.success() {
            return Ok(());
        }
        let text = String::from_utf8_lossy(&status.stdout).into_owned();
        ensure!(Instant::now() < deadline, "{text}");
        thread::sleep(Duration::from_millis(100));
    }
}

/// Stops all nodes, which seals the closed segments, calls `then`, and restarts the nodes.
fn with_stopped_cluster(
    cluster: &mut Cluster,
    then: impl FnOnce(&Cluster) -> Result<()>,
) -> Result<()> {
    for node in 1..=Cluster::INITIAL_NODES {
        cluster.take(node)?.terminate()?;
    }
    then(cluster)?;
    for node in 1..=Cluster::INITIAL_NODES {
        cluster.spawn(node)?;
    }
    for node in 1..=Cluster::INITIAL_NODES {
        cluster.wait_ready(node)?;
    }
    wait_healthy(cluster)
}

fn verify(data: &Path) -> Result<()> {
    let output = run(Command::new(quipu()).args(["log", "verify"]).arg(data), b"")?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    ensure!(output.status.success(), "{}: {text}", data.display());
    Ok(())
}

#[test]
fn corruption_is_repaired_under_load() -> Result<()> {
    let dir = scratch()?;
    let mut cluster = Cluster::start(dir.path().to_owned())?;
    let config = ["--partitions", "1", "--config", "segment.bytes=16384"];
    cluster.client_ok(&[&["topic", "create", "orders"], &config[..]].concat(), b"")?;
    let pin = ["orders", "--partition", "0", "--replicas", "1,2,3"];
    cluster.client_ok(&[&["cluster", "reassign"], &pin[..]].concat(), b"")?;
    produce(&cluster, 0..20)?;
    with_stopped_cluster(&mut cluster, |_| Ok(()))?;

    // Corrupt the oldest segment of the running leader. A consumer finds the corruption.
    let first = preferred_leader(&cluster)?;
    let segments = files(&cluster.data(first), "log")?;
    ensure!(segments.len() > 3, "too few segments: {segments:?}");
    let damaged = flip_bit(&segments[0], 1000)?;
    check_records(&cluster, 20)?;
    produce(&cluster, 20..22)?;
    damaged.wait_repaired()?;
    let aside = segments[0].with_added_extension("damaged");
    ensure!(aside.exists(), "the corrupt bytes were not kept");
    wait_healthy(&cluster)?;
    check_records(&cluster, 22)?;

    // Corrupt two stopped nodes at different offsets: an unsealed segment, a sealed one, and a
    // seal.
    let mut damaged = Vec::new();
    with_stopped_cluster(&mut cluster, |cluster| {
        let newest = files(&cluster.data(2), "log")?;
        let newest = newest.last().context("there is no segment")?;
        damaged.push(flip_bit(newest, 100)?);
        damaged.push(flip_bit(&files(&cluster.data(3), "log")?[1], 5000)?);
        let seal = files(&cluster.data(3), "seal")?;
        flip_bit(&seal[2], 30).map(drop)
    })?;
    for damaged in &damaged {
        damaged.wait_repaired()?;
    }
    // Corrupt the active segment of the running leader. It has no records in memory yet.
    wait_healthy(&cluster)?;
    let segments = files(&cluster.data(preferred_leader(&cluster)?), "log")?;
    let damaged = flip_bit(segments.last().context("there is no segment")?, 200)?;
    check_records(&cluster, 22)?;
    damaged.wait_repaired()?;
    produce(&cluster, 22..24)?;
    check_records(&cluster, 24)?;
    // The scrub reads all data soon after a start.
    wait_healthy(&cluster)?;
    for node in 1..=Cluster::INITIAL_NODES {
        cluster.take(node)?.terminate()?;
        verify(&cluster.data(node))?;
    }
    Ok(())
}

#[test]
fn corrupt_metadata_is_repaired_on_start() -> Result<()> {
    let dir = scratch()?;
    let mut cluster = Cluster::start(dir.path().to_owned())?;
    let mut damaged = Vec::new();
    with_stopped_cluster(&mut cluster, |cluster| {
        let data = cluster.data(2);
        let topics = fs::read_dir(data.join("topics"))?.count();
        ensure!(topics == 1, "{topics} topics instead of only the metadata");
        let logs = files(&data, "log")?;
        damaged.push(flip_bit(logs.last().context("there is no segment")?, 100)?);
        Ok(())
    })?;
    for damaged in &damaged {
        damaged.wait_repaired()?;
        let aside = damaged.path.with_added_extension("damaged");
        ensure!(aside.exists(), "the corrupt bytes were not kept");
    }
    cluster.client_ok(&["topic", "create", "orders", "--partitions", "1"], b"")?;
    produce(&cluster, 0..2)?;
    check_records(&cluster, 2)?;
    // With node 1 down, the metadata needs the repaired replica for a quorum.
    cluster.take(1)?.kill()?;
    cluster.client_ok(&["topic", "create", "others", "--partitions", "1"], b"")?;
    let described = cluster
        .node(2)?
        .client_ok(&["topic", "describe", "others"], b"")?;
    ensure!(described.contains("others"), "{described}");
    check_records(&cluster, 2)
}
