//! Reads evicted records from the bucket.

use std::{
    cell::RefCell,
    ops::Range,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use bytes::Bytes;
use futures::{FutureExt, TryFutureExt, future::BoxFuture};
use quipu_model::Offset;
use quipu_remote::{
    AbortedTransaction, Block, BucketError, BucketErrorKind, Footer, Object, RemoteLog,
    batch_places,
};
use quipu_storage::{EvictedBlock, ReadBatches, ReadError};

use super::run::{RUN_BLOCKS, Run};
use crate::{
    Partition,
    remote_store::{
        Place,
        cache::{Item, Key, Wanted},
    },
};

/// The number of blocks that a sequential reader downloads ahead, before rounding to whole runs.
const MAX_AHEAD_BLOCKS: usize = 32;
/// The number of objects whose footers such a reader downloads before it needs their blocks.
const AHEAD_FOOTERS: usize = 3;

type Downloading = BoxFuture<'static, Result<Item, BucketError>>;
type BlockDownload = BoxFuture<'static, Result<Bytes, BucketError>>;

/// Reads the objects of one list through the cache.
pub(super) struct ObjectReader<'a> {
    partition: &'a Partition,
    list: &'a RemoteLog,
    place: Place,
}

impl Partition {
    /// Announces a reader that returns to records in no order. The node then also keeps this
    /// replica's downloads on its disk, because they would displace each other from the memory.
    pub fn expect_scattered_reads(&self) {
        let flag = &self.inner().uploads().has_scattered_reads;
        flag.store(true, Relaxed);
    }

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

    /// Returns the whole block that has an evicted offset, and downloads nothing ahead.
    pub(crate) async fn evicted_block(&self, offset: Offset) -> Result<EvictedBlock, ReadError> {
        let (key, list) = (self.key(), self.log().remote());
        if offset < list.start() {
            let (start, end) = (list.start(), self.end_offset());
            return Err(ReadError::OutOfRange {
                key,
                offset,
                start,
                end,
            });
        }
        let reading = async { ObjectReader::new(self, &list)?.block_with(offset).await };
        reading
            .await
            .map_err(|error| ReadError::Bucket { key, error })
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
        let object = objects.first().ok_or_else(outdated_list)?;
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

    async fn block_with(&self, offset: Offset) -> Result<EvictedBlock, BucketError> {
        let objects = self.list.objects_from(offset);
        let object = objects.first().ok_or_else(outdated_list)?;
        let footer = self.footer(object).await?;
        let number = footer.block_of(offset);
        let (earlier, block) = (footer.blocks[..number].last(), &footer.blocks[number]);
        Ok(EvictedBlock {
            offsets: earlier.map_or(object.base.min(offset), |it| it.next)..block.next,
            bytes: self.block(object, number, block).await?,
        })
    }

    /// Starts the downloads from block `first` of the first object on. Their number doubles with
    /// each block that the reader finishes, so scattered reads download little.
    fn read_ahead(&self, objects: &[Object], mut first: usize, streak: u32) {
        let (cache, tasks) = (&self.partition.inner().remote.cache, self.partition.tasks());
        let mut left = 2_usize.saturating_pow(streak - 1).min(MAX_AHEAD_BLOCKS);
        // A wide window moves by whole runs. Otherwise, each request would have one block.
        let step = if left < RUN_BLOCKS { 1 } else { RUN_BLOCKS };
        if left == MAX_AHEAD_BLOCKS {
            // Otherwise, downloads would pause for a round trip at the start of each object.
            for object in objects.iter().skip(1).take(AHEAD_FOOTERS) {
                let _may_lack_room = cache.request(&self.wanted_footer(object, true), tasks);
            }
        }
        for object in objects.iter().take(MAX_AHEAD_BLOCKS) {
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
            let (first, count) = (std::mem::take(&mut first), footer.blocks.len());
            let numbers = first..(first + left).next_multiple_of(step).min(count);
            left = left.saturating_sub(numbers.len());
            if !self.download_ahead(object, footer, numbers, streak) || left == 0 {
                return;
            }
        }
    }

    /// Starts the downloads of the blocks that the cache lacks. Returns whether all had room.
    fn download_ahead(
        &self,
        object: &Object,
        footer: &Footer,
        mut numbers: Range<usize>,
        streak: u32,
    ) -> bool {
        let (cache, tasks) = (&self.partition.inner().remote.cache, self.partition.tasks());
        let path = self.list.path(&self.place.directory, object);
        let run = RefCell::new(Run::new(Arc::clone(&self.place.bucket), path));
        let has_room = numbers.all(|number| {
            let (block, before) = (&footer.blocks[number], run.borrow().len());
            let key = self.key(object, Some(number));
            let wanted = Wanted {
                key,
                bytes: block.bytes as usize,
                is_ahead: true,
                start: || match self.partition.inner().remote.spill.contains(key) {
                    true => self.fetch_block(object, key, block),
                    false => self.prepare(object, self.spill(key, run.borrow_mut().push(block))),
                },
            };
            let has_room = cache.request(&wanted, tasks).is_ok();
            cache.set_streak(wanted.key, streak);
            let mut run = run.borrow_mut();
            if run.len() == before || run.len() == RUN_BLOCKS {
                run.start(tasks);
            }
            has_room
        });
        run.into_inner().start(tasks);
        has_room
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
            .load(object, self.wanted_block(object, number, block))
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
    ) -> Wanted<impl Fn() -> Downloading> {
        let key = self.key(object, Some(number));
        Wanted {
            key,
            bytes: block.bytes as usize,
            is_ahead: false,
            start: move || self.fetch_block(object, key, block),
        }
    }

    /// Reads a block from the disk if that has it, and otherwise with a request of its own.
    fn fetch_block(&self, object: &Object, key: Key, block: &Block) -> Downloading {
        let (own, bucket) = (block.clone(), Arc::clone(&self.place.bucket));
        let path = self.list.path(&self.place.directory, object);
        let download = self.spill(key, async move { own.read(&*bucket, &path).await }.boxed());
        let (block, spill) = (
            block.clone(),
            Arc::clone(&self.partition.inner().remote.spill),
        );
        self.prepare(object, async move {
            match spill.read(key, block.bytes as usize).await {
                Some(bytes) if block.matches(&bytes) => Ok(bytes),
                _ => download.await,
            }
        })
    }

    /// Lets a download also write its block to the disk, if the reads are scattered.
    fn spill(&self, key: Key, download: BlockDownload) -> BlockDownload {
        let inner = self.partition.inner();
        if !inner.uploads().has_scattered_reads.load(Relaxed) {
            return download;
        }
        let spill = Arc::clone(&inner.remote.spill);
        Box::pin(async move {
            let bytes = download.await?;
            spill.write(key, bytes.clone()).await;
            Ok(bytes)
        })
    }

    /// Turns the download of a block into its entry in the cache.
    fn prepare(
        &self,
        object: &Object,
        download: impl Future<Output = Result<Bytes, BucketError>> + Send + 'static,
    ) -> Downloading {
        let is_adopted = object.base < self.list.adopted_end();
        let item = move |bytes| match is_adopted {
            true => Item::Block(Block::reset_epochs(bytes)),
            false => Item::Block(bytes),
        };
        download.map_ok(item).boxed()
    }
}

fn outdated_list() -> BucketError {
    let message = "this replica has not applied the newest list of objects";
    BucketError::new(BucketErrorKind::Unavailable, message)
}

/// Selects batches of a block by the rules of a read from the disk.
fn select(block: &Bytes, from: Offset, max_bytes: usize, up_to: Offset) -> ReadBatches {
    let (mut read, mut range) = (ReadBatches::empty(from), None::<Range<usize>>);
    for (header, place) in batch_places(block).skip_while(|it| it.0.next_offset() <= from) {
        let start = range.as_ref().map_or(place.start, |it| it.start);
        if header.last_offset() >= up_to || (range.is_some() && place.end - start > max_bytes) {
            break;
        }
        range = Some(start..place.end);
        read.include(&header);
    }
    ReadBatches {
        bytes: block.slice(range.unwrap_or_default()),
        ..read
    }
}
