//! Injects flipped bits and bad sectors, within the limits that Quipu can repair: synced data of a
//! partition, on a minority of its replicas at a time, at different offsets.
//!
//! The corrupted files are segments, seals, indexes and producer tables. The write-ahead log and
//! `raft-state` are never corrupted, because a node does not start if one of them is damaged.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use quipu_model::{NodeId, Offset, PartitionKey, Position, batch::BatchHeader};
use quipu_storage::{
    inspect::verify,
    io::{Disk, FaultyDisk, OpenMode},
};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    cluster::Cluster,
    invariants::repaired::{self, REPAIR_TIMEOUT},
    mutants::Mutant,
    rng::Rng,
    trace::note,
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The positions in a seal file of the segment's length and of the first block checksum.
const SEAL_DATA_BYTES: usize = 48;
const SEAL_CRCS: usize = 64;
const BLOCK_BYTES: u64 = 64 << 10;

/// The injected corruption. Clones share their state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Corruption {
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// The bytes that may not be repaired yet.
    corrupt_bytes: Vec<CorruptByte>,
    corrupted: BTreeSet<(NodeId, PartitionKey)>,
}

/// A corrupted byte.
#[derive(Clone, Debug)]
struct CorruptByte {
    node: NodeId,
    key: PartitionKey,
    path: PathBuf,
    position: u64,
    /// The offsets of the records in the corrupted batch.
    offsets: Range<Offset>,
    repair_check: RepairCheck,
}

/// The condition under which a file counts as repaired.
#[derive(Clone, Debug)]
enum RepairCheck {
    /// The byte has this value.
    Byte(u8),
    /// The file differs from these corrupted contents. A rebuilt file need not be identical to the
    /// original.
    File(Vec<u8>),
}

/// A record batch in a segment file.
#[derive(Clone, Debug)]
struct StoredBatch {
    log: PathBuf,
    sealed: bool,
    position: u64,
    len: u64,
    offsets: Range<Offset>,
}

impl Corruption {
    /// Returns whether a replica has ever been corrupted.
    pub(crate) fn corrupted(&self, node: NodeId, key: PartitionKey) -> bool {
        self.state.lock().corrupted.contains(&(node, key))
    }

    /// Returns the corrupted bytes that are not repaired yet.
    fn corrupt_bytes(&self, cluster: &Cluster) -> Vec<CorruptByte> {
        let mut state = self.state.lock();
        let is_repaired = |corrupt_byte: &CorruptByte| {
            let disk = cluster.faulty_disk(corrupt_byte.node);
            // The segment or the partition may have been deleted.
            let now = disk.and_then(|disk| disk.file_bytes(&corrupt_byte.path));
            now.is_none_or(|now| match &corrupt_byte.repair_check {
                RepairCheck::Byte(before) => now
                    .get(corrupt_byte.position as usize)
                    .is_none_or(|b| b == before),
                RepairCheck::File(corrupted_bytes) => now != *corrupted_bytes,
            })
        };
        state
            .corrupt_bytes
            .retain(|corrupt_byte| !is_repaired(corrupt_byte));
        state.corrupt_bytes.clone()
    }
}

/// Corrupts one byte on a node's disk. The node is either running, and the byte is in a sealed
/// segment, or it is stopped for some time.
pub(crate) async fn inject_corruption(
    cluster: &Cluster,
    node: NodeId,
    duration: Duration,
    number: u64,
) {
    let mut rng = Rng::new(number);
    let runs = rng.per_mille(500) && cluster.mutant != Some(Mutant::HidesCorruption);
    if runs {
        return corrupt_random_byte(cluster, node, true, &mut rng);
    }
    if !cluster.stop(node).await {
        return;
    }
    corrupt_random_byte(cluster, node, false, &mut rng);
    sleep(duration / 4).await;
    // The check of retention by age would report the trimmed records as deleted too early.
    if rng.per_mille(500) && !cluster.deletes_by_age {
        trim_other_replicas(cluster, node).await;
    }
    cluster.start(node).await;
}

/// Deletes the records that are corrupt on a node from the other replicas, so the node can't copy
/// them.
async fn trim_other_replicas(cluster: &Cluster, node: NodeId) {
    let corrupt_bytes = cluster.corruption.corrupt_bytes(cluster);
    for corrupt_byte in corrupt_bytes
        .into_iter()
        .filter(|corrupt_byte| corrupt_byte.node == node)
    {
        // The records of a consumer group must not be deleted.
        if !cluster
            .producer_partitions()
            .any(|key| key == corrupt_byte.key)
        {
            continue;
        }
        if let Some((_, leader)) = cluster.leader(corrupt_byte.key) {
            let part = corrupt_byte.key.partition;
            let deleting = timeout(
                POLL_INTERVAL * 50,
                leader.delete_before(corrupt_byte.offsets.end),
            );
            note!(cluster.trace, "p{part} starts at {:?}", deleting.await);
        }
    }
}

fn corrupt_random_byte(cluster: &Cluster, node: NodeId, runs: bool, rng: &mut Rng) {
    let keys = cluster.keys.iter();
    let held: Vec<_> = keys
        .filter(|key| can_corrupt(cluster, **key, node))
        .collect();
    let Some(disk) = cluster.faulty_disk(node).filter(|_| !held.is_empty()) else {
        return;
    };
    let key = **rng.pick(&held);
    let stored_batches = stored_batches(cluster, &disk, key, runs);
    if stored_batches.is_empty() {
        return;
    }
    let batch = rng.pick(&stored_batches);
    let (ending, bit) = match rng.within(0..16) {
        _ if runs || cluster.mutant == Some(Mutant::HidesCorruption) => ("log", 0),
        0 | 1 => ("seal", 3),
        2 => ("index", 2),
        3 => ("producers", 4),
        4..8 if disk.exists(&batch.log.with_extension("markers")) => ("markers", 1),
        _ => ("log", 5),
    };
    let path = batch.log.with_extension(ending);
    let Some(bytes) = disk.file_bytes(&path).filter(|bytes| !bytes.is_empty()) else {
        return;
    };
    let position = match ending {
        "log" => batch.position + rng.within(0..batch.len),
        _ => rng.within(0..bytes.len() as u64),
    };
    note!(
        cluster.trace,
        "corruption at node {node} in {} at {position}",
        path.display()
    );
    disk.flip_bit(&path, position, bit);
    // Disks report much of their damage as a read error.
    let is_unreadable = cluster
        .mutant
        .map_or(position % 2 == 1, |it| it == Mutant::IgnoresBadSectors);
    if ending == "log" && is_unreadable {
        disk.break_sector(&path, position);
    }
    let repair_check = match ending {
        "log" => RepairCheck::Byte(bytes[position as usize]),
        "seal" => RepairCheck::File(disk.file_bytes(&path).unwrap_or_default()),
        // Indexes and producer tables are rebuilt in memory when they are needed.
        _ => return,
    };
    if cluster.mutant == Some(Mutant::HidesCorruption) {
        update_seal(&disk, &batch.log, position);
    }
    let mut state = cluster.corruption.state.lock();
    state.corrupted.insert((node, key));
    state.corrupt_bytes.push(CorruptByte {
        node,
        key,
        path,
        position,
        offsets: batch.offsets.clone(),
        repair_check,
    });
}

/// Returns whether a node's replica may be corrupted. At most a minority of the current voters and
/// of the assigned replicas may be corrupt, including this one.
fn can_corrupt(cluster: &Cluster, key: PartitionKey, node: NodeId) -> bool {
    let Some(now) = cluster.placement.latest(key) else {
        return false;
    };
    if now.moving {
        let Some((_, leader)) = cluster.leader(key) else {
            return false;
        };
        let members = leader.members().borrow().clone();
        let voters: Vec<NodeId> = members.voters.into_iter().collect();
        if members.changing || !majority_is_intact(cluster, key, &voters, Some(node)) {
            return false;
        }
    }
    now.replicas.contains(&node) && majority_is_intact(cluster, key, &now.replicas, Some(node))
}

/// Returns whether a majority of these replicas are intact, even if `next` is corrupted as well.
pub(crate) fn majority_is_intact(
    cluster: &Cluster,
    key: PartitionKey,
    replicas: &[NodeId],
    next: Option<NodeId>,
) -> bool {
    let corrupt_bytes = cluster.corruption.corrupt_bytes(cluster);
    let corrupted = corrupt_bytes
        .iter()
        .filter(|corrupt_byte| corrupt_byte.key == key);
    let mut corrupted: BTreeSet<NodeId> = corrupted
        .map(|corrupt_byte| corrupt_byte.node)
        .chain(next)
        .collect();
    corrupted.retain(|node| replicas.contains(node));
    corrupted.len() <= replicas.len().saturating_sub(1) / 2
}

/// Returns the batches of a partition on a disk that are committed and retained, and that overlap
/// with no corruption on other replicas.
fn stored_batches(
    cluster: &Cluster,
    disk: &FaultyDisk,
    key: PartitionKey,
    runs: bool,
) -> Vec<StoredBatch> {
    let replicas = cluster.nodes.iter();
    let replicas = replicas.filter_map(|node| cluster.network.partition(*node, key));
    let start = replicas.map(|replica| replica.start_offset()).max();
    let kept = start.unwrap_or_default()..cluster.invariants.read_up_to(key);
    let corrupt_bytes = cluster.corruption.corrupt_bytes(cluster);
    let apart = |batch: &StoredBatch| {
        corrupt_bytes
            .iter()
            .filter(|corrupt_byte| corrupt_byte.key == key)
            .all(|corrupt_byte| {
                corrupt_byte.offsets.end <= batch.offsets.start
                    || batch.offsets.end <= corrupt_byte.offsets.start
            })
    };
    let mut stored_batches = batches(disk, key, &kept);
    stored_batches.retain(|batch| (batch.sealed || !runs) && apart(batch));
    stored_batches
}

fn batches(disk: &FaultyDisk, key: PartitionKey, kept: &Range<Offset>) -> Vec<StoredBatch> {
    let dir = PathBuf::from(format!("topics/{}/{}", key.topic, key.partition));
    // If two segments have the same base offset, use the later one.
    let mut segments = BTreeMap::new();
    for name in disk.list(&dir).unwrap_or_default() {
        let parts = name.strip_suffix(".log").map(|stem| stem.split('-'));
        let numbers = parts.map(|parts| parts.flat_map(str::parse).collect::<Vec<u64>>());
        if let Some([base, later @ ..]) = numbers.as_deref() {
            let newest: &mut (Vec<u64>, PathBuf) = segments.entry(*base).or_default();
            *newest = newest.clone().max((later.to_vec(), dir.join(&name)));
        }
    }
    let mut found = Vec::new();
    for (base, (_, log)) in &segments {
        let sealed = disk.exists(&log.with_extension("seal"));
        let bytes = disk.file_bytes(log).unwrap_or_default();
        let (mut position, mut due) = (0, Offset::new(*base));
        while let Ok(header) = BatchHeader::parse(&bytes[position..])
            && header.base_offset == due
            && header.next_offset() <= kept.end
            && bytes.len() >= position + header.total_len()
            && (position == 0 || !segments.contains_key(&due.get()))
        {
            let len = header.total_len();
            if due >= kept.start {
                found.push(StoredBatch {
                    log: log.clone(),
                    sealed,
                    position: position as u64,
                    len: len as u64,
                    offsets: due..header.next_offset(),
                });
            }
            (position, due) = (position + len, header.next_offset());
        }
    }
    found
}

/// Updates the block checksum in a segment's seal, so that the seal matches the corrupted data.
fn update_seal(disk: &FaultyDisk, log: &Path, position: u64) {
    let path = log.with_extension("seal");
    let (Some(bytes), Some(mut seal)) = (disk.file_bytes(log), disk.file_bytes(&path)) else {
        return;
    };
    let len = seal[SEAL_DATA_BYTES..].first_chunk().copied();
    let len = u64::from_le_bytes(len.unwrap_or_default());
    let start = position / BLOCK_BYTES * BLOCK_BYTES;
    let block = &bytes[start as usize..len.min(start + BLOCK_BYTES) as usize];
    let at = SEAL_CRCS + 4 * (position / BLOCK_BYTES) as usize;
    seal[at..at + 4].copy_from_slice(&crc32fast::hash(block).to_le_bytes());
    let end = seal.len() - 4;
    let crc = crc32fast::hash(&seal[..end]);
    seal[end..].copy_from_slice(&crc.to_le_bytes());
    if let Ok(file) = disk.open(&path, OpenMode::Write) {
        // Errors are ignored: a write to an in-memory disk that needs no more space does not fail.
        let _ = file.write_at(Position::default(), &[&seal]);
        let _ = file.sync();
    }
}

/// Waits until all corruption is repaired.
pub(crate) async fn wait_repaired(cluster: &Cluster) {
    let deadline = Instant::now() + REPAIR_TIMEOUT;
    while !unrepaired(cluster).is_empty() && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
    cluster
        .invariants
        .note(repaired::check_repaired(&unrepaired(cluster)));
}

/// Describes all corruption and all replicas that are still being repaired.
fn unrepaired(cluster: &Cluster) -> Vec<String> {
    let mut unrepaired: Vec<String> = cluster
        .corruption
        .corrupt_bytes(cluster)
        .into_iter()
        .map(|corrupt_byte| format!("{corrupt_byte:?}"))
        .collect();
    for node in &cluster.nodes {
        for key in &cluster.keys {
            let partition = cluster.network.partition(*node, *key);
            let repair_status = partition.and_then(|partition| partition.repair_status());
            unrepaired
                .extend(repair_status.map(|repair_status| format!("node {node}: {repair_status}")));
        }
    }
    unrepaired
}

/// Checks that every node's disk is free of problems.
pub(crate) fn check_disks(cluster: &Cluster) {
    for node in &cluster.nodes {
        let Some(disk) = cluster.faulty_disk(*node) else {
            continue;
        };
        // A copy is not locked by its node.
        let copy: Arc<dyn Disk> = Arc::new(disk.fork(0));
        let found = verify(&copy).map(|report| report.problems);
        cluster.invariants.note(repaired::check_disk(*node, &found));
    }
}
