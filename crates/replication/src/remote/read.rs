//! Reads evicted records from the bucket.

use std::sync::Arc;

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use quipu_model::Offset;
use quipu_remote::{
    AbortedTransaction, Block, BucketError, BucketErrorKind, Footer, Object, RemoteLog,
    batch_places,
};
use quipu_storage::{ReadBatches, ReadError};

use crate::{
    Partition,
    remote_store::{
        Place,
        cache::{Item, Key, Wanted},
    },
};

/// The maximum number of blocks that a sequential reader downloads ahead.
const MAX_AHEAD_BLOCKS: u32 = 32;

type Downloading = BoxFuture<'static, Result<Item, BucketError>>;

/// Reads the objects of one list through the cache.
pub(super) struct ObjectReader<'a> {
    partition: &'a Partition,
    list: &'a RemoteLog,
    place: Place,
}

impl Partition {
    /// Returns batches of one block, and the aborted transactions that have records in them.
    pub(crate) fn read_evicted(
        &self,
        from: Offset,
        max_bytes: usize,
        up_to: Offset,
    ) -> BoxFuture<'_, Result<(ReadBatches, Vec<AbortedTransaction>), ReadError>> {
        Box::pin(async move {
            let (key, list) = (self.key(), self.log().remote());
            if from < list.start() {
                let (offset, start, end) = (from, list.start(), up_to);
                return Err(ReadError::OutOfRange {
                    key,
                    offset,
                    start,
                    end,
                });
            }
            let reading = async {
                ObjectReader::new(self, &list)?
                    .read(from, max_bytes, up_to)
                    .await
            };
            reading
                .await
                .map_err(|error| ReadError::Bucket { key, error })
        })
    }
}

impl<'a> ObjectReader<'a> {
    pub(super) fn new(partition: &'a Partition, list: &'a RemoteLog) -> Result<Self, BucketError> {
        Ok(Self {
            partition,
            list,
            place: partition.place()?,
        })
    }

    async fn read(
        &self,
        from: Offset,
        max_bytes: usize,
        up_to: Offset,
    ) -> Result<(ReadBatches, Vec<AbortedTransaction>), BucketError> {
        let objects = self.list.objects_from(from);
        let object = objects.first().ok_or_else(|| {
            let message = "this replica has not applied the newest list of objects";
            BucketError::new(BucketErrorKind::Unavailable, message)
        })?;
        let footer = self.footer(object).await?;
        let number = footer.block_of(from);
        let block = &footer.blocks[number];
        let read = select(
            &self.block(object, number, block).await?,
            from,
            max_bytes,
            up_to,
        );
        let (cache, key) = (
            &self.partition.inner().remote.cache,
            self.key(object, Some(number)),
        );
        let is_at_end = read.next_offset == block.next;
        let mut streak = cache.note_read(key, is_at_end);
        if number == 0 {
            streak = streak.max(cache.note_read(self.key(object, None), true));
        }
        if is_at_end || streak > 0 {
            self.read_ahead(objects, number + 1, streak + 1);
        }
        let aborted = block.aborted_in(&read.bytes);
        Ok((read, aborted))
    }

    /// Starts the downloads from block `first` of the first object on. Their number doubles with
    /// each block that the reader finishes, so scattered reads download little.
    fn read_ahead(&self, objects: &[Object], mut first: usize, streak: u32) {
        let (cache, tasks) = (&self.partition.inner().remote.cache, self.partition.tasks());
        let mut left = 2_u32.saturating_pow(streak - 1).min(MAX_AHEAD_BLOCKS);
        for object in objects.iter().take(MAX_AHEAD_BLOCKS as usize) {
            let Ok(download) = cache.request(&self.wanted_footer(object, true), tasks) else {
                return;
            };
            let Some(Ok(Item::Footer(footer))) = download.peek() else {
                // The footer counts as a block, so that small objects overlap too.
                cache.set_streak(self.key(object, None), streak);
                left -= 1;
                first = 0;
                if left == 0 { return } else { continue }
            };
            for (number, block) in footer
                .blocks
                .iter()
                .enumerate()
                .skip(std::mem::take(&mut first))
            {
                let wanted = self.wanted_block(object, number, block, true);
                let is_started = cache.request(&wanted, tasks).is_ok();
                cache.set_streak(wanted.key, streak);
                left -= 1;
                if !is_started || left == 0 {
                    return;
                }
            }
        }
    }

    pub(super) async fn footer(&self, object: &Object) -> Result<Arc<Footer>, BucketError> {
        match self.load(object, self.wanted_footer(object, false)).await? {
            Item::Footer(footer) => Ok(footer),
            Item::Block(_) => unreachable!("the key of a footer has a block"),
        }
    }

    pub(super) async fn block(
        &self,
        object: &Object,
        number: usize,
        block: &Block,
    ) -> Result<Bytes, BucketError> {
        match self
            .load(object, self.wanted_block(object, number, block, false))
            .await?
        {
            Item::Block(bytes) => Ok(bytes),
            Item::Footer(_) => unreachable!("the key of a block has a footer"),
        }
    }

    async fn load(
        &self,
        object: &Object,
        wanted: Wanted<impl Fn() -> Downloading>,
    ) -> Result<Item, BucketError> {
        let (cache, tasks) = (&self.partition.inner().remote.cache, self.partition.tasks());
        let result = loop {
            match cache.request(&wanted, tasks) {
                Ok(download) => break download.await.map_err(|(error, _)| error),
                Err(Some(other)) => drop(other.await),
                Err(None) => tokio::task::yield_now().await,
            }
        };
        result.inspect_err(|error| self.partition.note_damage(object, error))
    }

    fn key(&self, object: &Object, block: Option<usize>) -> Key {
        Key {
            partition: self.partition.key(),
            object: (object.base, object.random),
            block,
        }
    }

    fn wanted_footer(&self, object: &Object, is_ahead: bool) -> Wanted<impl Fn() -> Downloading> {
        let start = move || {
            let (object, bucket) = (*object, Arc::clone(&self.place.bucket));
            let path = self.list.path(&self.place.directory, &object);
            async move {
                Ok(Item::Footer(
                    Footer::read(&*bucket, &path, &object).await?.into(),
                ))
            }
            .boxed()
        };
        Wanted {
            key: self.key(object, None),
            bytes: object.footer_bytes as usize,
            is_ahead,
            start,
        }
    }

    fn wanted_block(
        &self,
        object: &Object,
        number: usize,
        block: &Block,
        is_ahead: bool,
    ) -> Wanted<impl Fn() -> Downloading> {
        let start = move || {
            let (block, bucket) = (block.clone(), Arc::clone(&self.place.bucket));
            let path = self.list.path(&self.place.directory, object);
            let is_adopted = object.base < self.list.adopted_end();
            async move {
                let bytes = block.read(&*bucket, &path).await?;
                Ok(Item::Block(if is_adopted {
                    Block::reset_epochs(bytes)
                } else {
                    bytes
                }))
            }
            .boxed()
        };
        Wanted {
            key: self.key(object, Some(number)),
            bytes: block.bytes as usize,
            is_ahead,
            start,
        }
    }
}

/// Selects batches of a block by the rules of a read from the disk.
fn select(block: &Bytes, from: Offset, max_bytes: usize, up_to: Offset) -> ReadBatches {
    let (mut read, mut range) = (ReadBatches::empty(from), None::<std::ops::Range<usize>>);
    for (header, place) in batch_places(block).skip_while(|it| it.0.next_offset() <= from) {
        let start = range.as_ref().map_or(place.start, |it| it.start);
        if header.last_offset() >= up_to || (range.is_some() && place.end - start > max_bytes) {
            break;
        }
        range = Some(start..place.end);
        read.next_offset = header.next_offset();
        read.has_transactions |= header.is_transactional();
    }
    ReadBatches {
        bytes: block.slice(range.unwrap_or_default()),
        ..read
    }
}
