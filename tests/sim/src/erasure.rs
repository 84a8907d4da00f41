//! Checks that no file has a deleted record after `erase_within`, although nodes have crashed while
//! they erased. It searches the bytes, so it also finds what a recycled file has left.

use std::path::{Path, PathBuf};

use quipu_model::{Offset, PartitionKey, batch::BatchHeader};
use quipu_storage::io::{Disk, FaultyDisk};

use crate::{cluster::Cluster, invariants::violated};

/// The places in a frame of the write-ahead log, as `docs/on-disk-format.md` has them.
const BATCH_FRAME: [u8; 4] = [0xA5, 1, 0, 0];
const FRAME_PARTITION: usize = 24;
const FRAME_PAYLOAD: usize = 72;

/// No fault may occur meanwhile, and no record may be deleted.
pub(crate) async fn check(cluster: &Cluster) {
    tokio::time::sleep(cluster.sizes.store_config().erase_within).await;
    for node in cluster.running() {
        let (Some(up), Some(disk)) = (cluster.up(node), cluster.faulty_disk(node)) else {
            continue;
        };
        for key in &cluster.keys {
            let Some(start) = up.store.partition(*key).map(|it| it.state().start_offset) else {
                continue;
            };
            if let Some((path, offset)) = find_deleted(&disk, *key, start) {
                let path = path.display();
                let detail = format!(
                    "{path} of node {node} has offset {offset} of {key}, which starts at {start}"
                );
                cluster.invariants.note(violated("erased", detail));
            }
        }
    }
}

fn find_deleted(disk: &FaultyDisk, key: PartitionKey, start: Offset) -> Option<(PathBuf, Offset)> {
    let dir = PathBuf::from(format!("topics/{}/{}", key.topic, key.partition));
    let is_deleted =
        |it: &BatchHeader| it.next_offset() <= start && it.record_count > 0 && !it.is_control();
    let logged = files(disk, "wal".as_ref(), "wal").map(|(path, it)| (path, logged(&it, key)));
    let stored = files(disk, &dir, "log").map(|(path, it)| (path, stored(&it)));
    logged
        .chain(stored)
        .find_map(|(path, headers)| Some((path, headers.into_iter().find(is_deleted)?.base_offset)))
}

fn files(
    disk: &FaultyDisk,
    dir: &Path,
    extension: &str,
) -> impl Iterator<Item = (PathBuf, Vec<u8>)> {
    let names = disk.list(dir).unwrap_or_default().into_iter();
    let paths = names.map(move |name| dir.join(name));
    let paths = paths.filter(move |path| path.extension().is_some_and(|it| it == extension));
    paths.filter_map(|path| disk.file_bytes(&path).map(|bytes| (path, bytes)))
}

fn logged(bytes: &[u8], key: PartitionKey) -> Vec<BatchHeader> {
    let partition = [
        &key.topic.as_bytes()[..],
        &key.partition.get().to_le_bytes(),
    ]
    .concat();
    let frames = (0..bytes.len().saturating_sub(FRAME_PAYLOAD)).step_by(8);
    frames
        .map(|at| &bytes[at..])
        .filter(|it| it.starts_with(&BATCH_FRAME) && it[FRAME_PARTITION..].starts_with(&partition))
        .filter_map(|it| BatchHeader::parse(&it[FRAME_PAYLOAD..]).ok())
        .collect()
}

fn stored(mut bytes: &[u8]) -> Vec<BatchHeader> {
    let mut headers = Vec::new();
    while let Ok(header) = BatchHeader::parse(bytes) {
        bytes = bytes.get(header.total_len()..).unwrap_or_default();
        headers.push(header);
    }
    headers
}
