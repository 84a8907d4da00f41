//! Reads the local log of the metadata, also its records that are not known to be committed.

use std::{collections::HashMap, ops::ControlFlow};

use bytes::BytesMut;
use prost::Message;
use quipu_model::{NodeId, Offset, batch::split_batches};
use quipu_proto::internal::v1::{
    LogSnapshot, MetadataRecord, NodeRemoved, metadata_record::Record,
};
use quipu_replication::blocking;
use quipu_storage::{PartitionLog, ReadError, Stores};

use crate::{
    error::{BrokerError, Reason},
    image::{ImageError, METADATA_KEY, MetadataImage},
    records::{self, DecodeError, StoredRecord},
};

pub(crate) const READ_BYTES: usize = 1 << 20;

/// The reason why the replay cannot continue.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error("the record at offset {offset} is invalid: {error}")]
    Record { offset: Offset, error: ImageError },
    #[error(
        "the log of the metadata starts at offset {start}, but lacks the snapshot of the earlier records: this node must first copy it from another node"
    )]
    NoSnapshot { start: Offset },
    #[error("the log of the metadata is closed, because the node stops")]
    Closed,
}

impl From<ReplayError> for BrokerError {
    fn from(error: ReplayError) -> Self {
        let reason = match error {
            ReplayError::Read(error) => return error.into(),
            ReplayError::NoSnapshot { .. } => Reason::NotLeader,
            ReplayError::Closed => Reason::ShuttingDown,
            ReplayError::Decode(_) | ReplayError::Record { .. } => Reason::Internal,
        };
        Self::new(reason, error.to_string())
    }
}

/// Calls `read` on a thread that may block.
pub(crate) async fn with_log<T: Send + 'static>(
    stores: &Stores,
    read: impl FnOnce(&PartitionLog) -> Result<T, ReplayError> + Send + 'static,
) -> Result<T, ReplayError> {
    let log = stores.partition(METADATA_KEY).ok_or(ReplayError::Closed)?;
    let reading = blocking(stores.first(), move || read(&log));
    reading.await.unwrap_or(Err(ReplayError::Closed))
}

/// Returns the image after all records of a log that does not run. Blocks.
///
/// # Errors
/// Returns an error if a record cannot be read or applied.
pub fn read_image(log: &PartitionLog) -> Result<MetadataImage, ReplayError> {
    let mut snapshot = read_snapshot(log)?;
    let mut image = take_image(&mut snapshot, &MetadataImage::empty(&[]))?;
    read_records(log, Offset::new(snapshot.next_offset), |it| {
        apply(&mut image, it.offset, it.message).map(ControlFlow::Continue)
    })?;
    Ok(image)
}

/// Returns the addresses of the nodes that register from an offset on. Blocks.
///
/// # Errors
/// Returns an error if a record cannot be read.
pub fn read_addresses(
    log: &PartitionLog,
    from: Offset,
) -> Result<HashMap<NodeId, String>, ReplayError> {
    let mut addresses = HashMap::new();
    read_changes(log, from, |record| {
        match record {
            Record::Node(it) => addresses.insert(NodeId::new(it.node_id), it.address),
            Record::NodeRemoved(it) => addresses.remove(&NodeId::new(it.node_id)),
            _ => None,
        };
    })?;
    Ok(addresses)
}

/// Visits the changes from an offset on. If the log starts later, the records of its snapshot come
/// first, unless the replica is still copying them.
pub(crate) fn read_changes(
    log: &PartitionLog,
    mut from: Offset,
    mut visit: impl FnMut(Record),
) -> Result<(), ReplayError> {
    if from < log.state().start_offset {
        match read_snapshot(log) {
            Ok(snapshot) => {
                from = Offset::new(snapshot.next_offset);
                let image = snapshot.image.unwrap_or_default();
                visit(Record::FeatureLevelUsed(image.used_feature_level));
                let records = image.records.into_iter();
                records.filter_map(|it| it.record).for_each(&mut visit);
                for node_id in image.removed_nodes {
                    visit(Record::NodeRemoved(NodeRemoved { node_id }));
                }
            }
            Err(ReplayError::NoSnapshot { start }) => from = start,
            Err(error) => return Err(error),
        }
    }
    read_records(log, from, |stored| {
        stored.message.record.into_iter().for_each(&mut visit);
        Ok(ControlFlow::Continue(()))
    })
}

/// Returns the state from which the records of the log continue. It is empty if the log is whole.
///
/// The parts need not be committed, because a controller describes only committed records.
pub(crate) fn read_snapshot(log: &PartitionLog) -> Result<LogSnapshot, ReplayError> {
    let start = log.state().start_offset;
    if start == Offset::ZERO {
        return Ok(LogSnapshot::default());
    }
    let (mut bytes, mut parts, mut found) = (BytesMut::new(), 0, None);
    read_records(log, start, |stored| {
        let Some(Record::SnapshotPart(part)) = stored.message.record else {
            return Ok(ControlFlow::Continue(()));
        };
        if part.index == 0 {
            (bytes, parts) = (BytesMut::new(), 0);
        }
        // The log can start within the parts of an earlier snapshot.
        if part.index != parts {
            return Ok(ControlFlow::Continue(()));
        }
        bytes.extend_from_slice(&part.data);
        parts += 1;
        if parts == part.count {
            let offset = stored.offset;
            let snapshot = LogSnapshot::decode(&bytes[..])
                .map_err(|error| DecodeError::Message { offset, error })?;
            found = Some(snapshot).filter(|it| it.next_offset >= start.get());
        }
        Ok(match found {
            Some(_) => ControlFlow::Break(()),
            None => ControlFlow::Continue(()),
        })
    })?;
    found.ok_or(ReplayError::NoSnapshot { start })
}

/// Moves the image out of a snapshot. It succeeds the image `earlier`.
pub(crate) fn take_image(
    snapshot: &mut LogSnapshot,
    earlier: &MetadataImage,
) -> Result<MetadataImage, ReplayError> {
    let offset = Offset::new(snapshot.next_offset);
    let image = earlier.replaced_by(snapshot.image.take().unwrap_or_default());
    image.map_err(|error| ReplayError::Record { offset, error })
}

/// Visits the records from the start of a batch on. Fails if the log starts later.
pub(crate) fn read_records(
    log: &PartitionLog,
    mut next: Offset,
    mut visit: impl FnMut(StoredRecord) -> Result<ControlFlow<()>, ReplayError>,
) -> Result<(), ReplayError> {
    let end = log.state().end_offset;
    // A running replica can truncate its log meanwhile.
    while next < end.min(log.state().end_offset) {
        let read = log.read(next, READ_BYTES, end)?;
        for batch in split_batches(read.bytes) {
            for stored in records::from_batch(&batch.map_err(DecodeError::from)?)? {
                if visit(stored)?.is_break() {
                    return Ok(());
                }
            }
        }
        next = read.next_offset;
    }
    Ok(())
}

pub(crate) fn apply(
    image: &mut MetadataImage,
    offset: Offset,
    record: MetadataRecord,
) -> Result<(), ReplayError> {
    match image.apply(record) {
        Err(error) if error.is_skippable() => {
            tracing::warn!(%offset, %error, "skipped an invalid metadata record");
            Ok(())
        }
        result => result.map_err(|error| ReplayError::Record { offset, error }),
    }
}
