//! Keeps a snapshot of the image in the data directory, so that a start replays only the records
//! after it. The log replaces a file that is unusable.

use std::{collections::HashSet, sync::Arc};

use prost::Message;
use quipu_model::{Offset, TopicId};
use quipu_proto::internal::v1::ImageFile;
use quipu_storage::Stores;

use crate::{FEATURE_LEVEL, METADATA_KEY, MetadataImage};

const FILE: &str = "metadata-image";

/// The state of a replay.
#[derive(Clone, Debug)]
pub(crate) struct Replayed {
    pub(crate) image: Arc<MetadataImage>,
    /// The offset after the last applied record.
    pub(crate) next: Offset,
    /// The deleted topics whose files may remain.
    pub(crate) deleted: HashSet<TopicId>,
}

impl Replayed {
    /// Returns the stored state if this feature level has written it. Blocks.
    pub(crate) fn load(stores: &Stores, empty: MetadataImage) -> Option<Self> {
        let file = read(stores)?;
        let next = Offset::new(file.next_offset);
        let snapshot = file.image.filter(|it| it.feature_level == FEATURE_LEVEL)?;
        let deleted = file.deleted_topics.iter().flat_map(|id| id[..].try_into());
        Some(Self {
            image: Arc::new(empty.with_snapshot(snapshot).ok()?),
            next,
            deleted: deleted.map(TopicId::from_bytes).collect(),
        })
    }

    /// Replaces the stored state. Blocks.
    pub(crate) fn save(&self, stores: &Stores) {
        let file = ImageFile {
            image: Some(self.image.to_snapshot()),
            next_offset: self.next.get(),
            last_batch_crc: last_batch_crc(stores, self.next).unwrap_or_default(),
            deleted_topics: self
                .deleted
                .iter()
                .map(|id| id.as_bytes().to_vec().into())
                .collect(),
        };
        if let Err(error) = stores.first().write_cache(FILE, file.encode_to_vec()) {
            tracing::warn!(%error, "could not write {FILE}: the next start replays more metadata");
        }
    }
}

/// Returns the file if it is intact and belongs to the local log. Blocks.
pub(crate) fn read(stores: &Stores) -> Option<ImageFile> {
    let file = ImageFile::decode(&*stores.first().read_cache(FILE)?).ok()?;
    let next = Offset::new(file.next_offset);
    // The snapshot in the log replaces an older file. Until the replica has all of its parts, only
    // the file names the other nodes.
    let is_older = next < stores.partition(METADATA_KEY)?.state().start_offset;
    (is_older || last_batch_crc(stores, next)? == file.last_batch_crc).then_some(file)
}

/// After a crash, the replica may not know yet that the batch is committed.
fn last_batch_crc(stores: &Stores, next: Offset) -> Option<u32> {
    let log = stores.partition(METADATA_KEY)?;
    let last = Offset::new(next.get().checked_sub(1)?);
    let read = log.read(last, 1, log.state().end_offset).ok()?;
    (read.next_offset == next).then(|| crc32fast::hash(&read.bytes))
}
