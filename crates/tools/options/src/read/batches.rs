//! Reads the records that [`ReadArgs`] selects.

use anyhow::Result;
use futures::{
    StreamExt, TryStreamExt,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use quipu_client::{Assignment, Client, Consumer, ConsumerBatch};
use quipu_notation::RangeReader;

use super::{
    ReadArgs, Selector, TimeRange, explain_read_error,
    merge::{self, Merge},
    windows::WindowReader,
};

impl ReadArgs {
    /// Fixes the positions, and returns the records. A batch can be empty, which shows that a
    /// search still makes progress.
    pub fn read<'a>(
        &'a self,
        client: &'a Client,
        partitions: &'a [u32],
        selector: Selector,
    ) -> BoxFuture<'a, Result<BoxStream<'a, Result<ConsumerBatch>>>> {
        Box::pin(async move {
            let order = self.start(client, partitions, selector.stored_key()).await;
            let read = Read {
                selector,
                order: order.map_err(explain_read_error)?,
                left: self.count.unwrap_or(u64::MAX),
            };
            let batches = stream::try_unfold(read, |mut read| async move {
                anyhow::Ok(read.next().await?.map(|batch| (batch, read)))
            });
            Ok(batches.map_err(explain_read_error).boxed())
        })
    }

    /// Starts to read. A read that follows the whole topic also takes up its new partitions.
    pub async fn consumer(&self, client: &Client, ranges: Vec<Assignment>) -> Result<Consumer> {
        let mut consumer = client.consumer(self.consumer_config());
        consumer.assign(ranges).await?;
        if self.follow && self.to.is_none() && self.partition.is_empty() {
            consumer.follow(&self.topic)?;
        }
        Ok(consumer)
    }

    async fn start(
        &self,
        client: &Client,
        partitions: &[u32],
        key: Option<&str>,
    ) -> Result<Order<'_>> {
        let admin = client.admin();
        self.check(&admin, partitions).await?;
        let mut ends = Vec::new();
        for &partition in partitions {
            ends.push((partition, self.end(&admin, partition).await?));
        }
        if !self.merge_by_time {
            let mut by_key =
                RangeReader::new(client, &self.topic, self.consumer_config(), key).await?;
            let is_indexed = by_key.has_index() && !self.follow;
            for (partition, end) in ends.extract_if(.., |_| is_indexed) {
                let config = self.consumer_config();
                let start = admin
                    .start_cursor(&self.topic, partition, self.from, &config)
                    .await?;
                let end = admin
                    .end_offset(&self.topic, partition, end, &config)
                    .await?;
                by_key.add(partition, start, end.unwrap_or_default());
            }
            let range = |(number, end)| Assignment::new(&self.topic, number, self.from).until(end);
            let ranges = ends.into_iter().map(range).collect();
            return Ok(Order::Arrival(Box::new(Arrival {
                by_key,
                times: self.exact_times(),
                others: self.consumer(client, ranges).await?,
            })));
        }
        let share = merge::share(partitions.len());
        let mut reader = WindowReader::new(client, self.consumer_config(), &self.topic, share);
        let windows = reader.resolve(self.from, &ends).await?;
        let merge = Merge::new(reader, &self.topic, self.exact_times(), windows);
        Ok(Order::Time(Box::new(merge)))
    }
}

enum Order<'a> {
    Arrival(Box<Arrival>),
    Time(Box<Merge<'a>>),
}

struct Arrival {
    /// Reads the partition in which the index of keys finds the matches, if there is one.
    by_key: RangeReader,
    times: TimeRange,
    others: Consumer,
}

impl Arrival {
    async fn next(&mut self) -> Result<Option<ConsumerBatch>> {
        let Some(mut batch) = self.by_key.next_batch().await? else {
            return Ok(self.others.next_batch().await.transpose()?);
        };
        self.times.filter(&mut batch.records);
        Ok(Some(batch))
    }
}

struct Read<'a> {
    order: Order<'a>,
    selector: Selector,
    /// The number of records that `--count` still allows.
    left: u64,
}

impl Read<'_> {
    async fn next(&mut self) -> Result<Option<ConsumerBatch>> {
        let batch = match &mut self.order {
            _ if self.left == 0 => {
                if self.selector.has_conditions() {
                    eprintln!("the search has stopped at --count: more records may match");
                }
                return Ok(None);
            }
            Order::Arrival(arrival) => arrival.next().await?,
            Order::Time(merge) => merge.next().await?,
        };
        let Some(mut batch) = batch else {
            self.selector.clear_progress();
            return Ok(None);
        };
        self.selector.select(&mut batch).await?;
        batch
            .records
            .truncate(usize::try_from(self.left).unwrap_or(usize::MAX));
        self.left -= batch.records.len() as u64;
        Ok(Some(batch))
    }
}
