//! Reads the records that [`ReadArgs`] selects, and warns if the result is not the one asked for.

use anyhow::Result;
use futures::{
    StreamExt,
    future::{BoxFuture, try_join_all},
    stream::{self, BoxStream},
};
use quipu_client::{Client, Consumer, ConsumerBatch, Offset, StartOffset};

use super::{
    MAX_CONCURRENT_LOOKUPS, ReadArgs, Selector,
    merge::{self, Merge},
    windows::{WindowReader, Windows},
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
            self.check(&client.admin(), partitions).await?;
            let read = Read {
                args: self,
                client,
                partitions,
                selector,
                held_back: self.transaction_warning(&client.admin(), partitions).await,
                order: self.start(client, partitions).await?,
                left: self.count.unwrap_or(u64::MAX),
            };
            let batches = stream::try_unfold(read, |mut read| async move {
                anyhow::Ok(read.next().await?.map(|batch| (batch, read)))
            });
            Ok(batches.boxed())
        })
    }

    /// Lets a read of a whole topic without an end take up the partitions that are added to it.
    pub fn follow_topic(&self, consumer: &mut Consumer) -> Result<()> {
        if self.follow && self.to.is_none() && self.partition.is_empty() {
            consumer.follow(&self.topic)?;
        }
        Ok(())
    }

    async fn start(&self, client: &Client, partitions: &[u32]) -> Result<Order<'_>> {
        if !self.merge_by_time {
            let mut consumer = client.consumer(self.consumer_config());
            consumer
                .assign(self.assignments(&client.admin(), partitions).await?)
                .await?;
            self.follow_topic(&mut consumer)?;
            return Ok(Order::Arrival(consumer));
        }
        let share = merge::share(partitions.len());
        let mut reader = WindowReader::new(client, self.consumer_config(), &self.topic, share);
        let starts = reader.resolve(partitions, self.from).await?;
        let ends = match self.end() {
            StartOffset::Offset(offset) => {
                let latest = reader.resolve(partitions, StartOffset::Latest).await?;
                latest.into_iter().map(|it| it.min(offset)).collect()
            }
            position => reader.resolve(partitions, position).await?,
        };
        let ranges = starts
            .into_iter()
            .zip(ends)
            .map(|(start, end)| start..end.max(start));
        let windows: Windows = partitions.iter().copied().zip(ranges).collect();
        let merge = Merge::new(reader, &self.topic, self.times(), windows.clone());
        Ok(Order::Time(merge, windows))
    }
}

enum Order<'a> {
    Arrival(Consumer),
    /// The merge, and all offsets that it reads.
    Time(Merge<'a>, Windows),
}

struct Read<'a> {
    args: &'a ReadArgs,
    client: &'a Client,
    partitions: &'a [u32],
    order: Order<'a>,
    selector: Selector,
    /// The warning about open transactions. It applies only if the read reaches its end.
    held_back: Option<String>,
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
            Order::Arrival(consumer) => consumer.next_batch().await.transpose()?,
            Order::Time(merge, _) => merge.next().await?,
        };
        let Some(mut batch) = batch else {
            self.finish().await;
            return Ok(None);
        };
        let times = self.args.times();
        times.filter(&mut batch.records);
        self.selector.select(&mut batch).await?;
        batch
            .records
            .truncate(usize::try_from(self.left).unwrap_or(usize::MAX));
        times.warn_of_surplus(batch.partition, &batch.records);
        self.left -= batch.records.len() as u64;
        Ok(Some(batch))
    }

    async fn finish(&mut self) {
        self.selector.clear_progress();
        if let Some(warning) = &self.held_back {
            eprintln!("{warning}");
        }
        if self.args.times().may_miss()
            && let Err(error) = self.look_for_missing().await
        {
            eprintln!(
                "warning: cannot check whether records of the range follow its end: {error:#}"
            );
        }
    }

    /// Returns the offset at which a partition was left.
    fn end_of(&self, partition: u32) -> Option<Offset> {
        match &self.order {
            Order::Arrival(consumer) => consumer.position(&self.args.topic, partition),
            Order::Time(_, windows) => Some(windows.get(&partition)?.end),
        }
    }

    async fn look_for_missing(&mut self) -> Result<()> {
        let (args, times, admin) = (self.args, self.args.times(), self.client.admin());
        let mut rounds: Vec<Windows> = Vec::new();
        for some in self.partitions.chunks(MAX_CONCURRENT_LOOKUPS) {
            let mut lookups = Vec::new();
            for &partition in some {
                lookups.push(args.readable_end(&admin, partition));
            }
            let ends = try_join_all(lookups).await?;
            for (&partition, latest) in some.iter().zip(ends) {
                let probes = times.probes(self.end_of(partition).unwrap_or(latest)..latest);
                rounds.resize(rounds.len().max(probes.len()), Windows::new());
                for (round, probe) in rounds.iter_mut().zip(probes) {
                    round.insert(partition, probe);
                }
            }
        }
        let limit = times.probe_bytes(self.partitions.len());
        let mut reader = WindowReader::new(self.client, args.consumer_config(), &args.topic, limit);
        for round in rounds {
            let mut has_warned = false;
            let mut examine = |batch: ConsumerBatch| {
                has_warned |= times.warn_of_missing(batch.partition, &batch.records);
            };
            reader.read(&round, &mut examine).await?;
            if has_warned {
                break;
            }
        }
        Ok(())
    }
}
