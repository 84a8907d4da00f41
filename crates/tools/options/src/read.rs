//! The records that `quipu consume` reads.

use anyhow::{Result, bail, ensure};
use clap::{Args, ValueEnum};
use futures::future::BoxFuture;
use quipu_client::{
    Admin, Assignment, Client, ConsumerConfig, EndOffset, Isolation, Offset, OffsetSpec,
    StartOffset,
};

use crate::connect::ConnectArgs;

#[derive(Debug, Args)]
pub struct ReadArgs {
    /// The topic to read, or the name of a queue or a stream
    pub topic: String,
    /// Read only this partition. Can be repeated
    #[arg(long, value_name = "P")]
    pub partition: Vec<u32>,
    /// Start at: earliest, latest, an offset, -N (N offsets before the end of each partition) or
    /// @TIME (@-1h, @2026-11-24, @2026-11-24T10:00:00Z, or seconds or milliseconds since 1970)
    #[arg(
        long,
        value_name = "POSITION",
        default_value = "earliest",
        allow_hyphen_values = true
    )]
    pub from: StartOffset,
    /// Stop before: an offset, latest (the current end) or @TIME
    #[arg(long, value_name = "POSITION")]
    pub to: Option<StartOffset>,
    /// Stop after N records
    #[arg(long, value_name = "N")]
    pub count: Option<u64>,
    /// Wait for new records at the end of the topic
    #[arg(long, short)]
    pub follow: bool,
    /// Which records of transactions to read
    #[arg(long, value_enum, value_name = "LEVEL", default_value = "committed")]
    isolation: IsolationArg,
    /// The client id, which determines the quota
    #[arg(long, value_name = "ID", default_value = "quipu-consume")]
    client_id: String,
    /// Read from the replicas in this rack or availability zone
    #[arg(long, env = "QUIPU_CLIENT_RACK", value_name = "NAME")]
    client_rack: Option<String>,
    #[command(flatten)]
    pub connect: ConnectArgs,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum IsolationArg {
    /// Skip aborted transactions. A partition ends before its oldest open transaction
    Committed,
    /// Read the records of open and aborted transactions too
    Uncommitted,
}

impl ReadArgs {
    /// Connects, and replaces the name of a queue or a stream by the name of its topic.
    pub fn connect(&mut self) -> BoxFuture<'_, Result<Client>> {
        Box::pin(async move {
            let client = self.connect.connect_as(&self.client_id).await?;
            client.set_rack(self.client_rack.as_deref().unwrap_or_default());
            self.topic = client.operations().resolve_topic(&self.topic).await?;
            Ok(client)
        })
    }

    pub fn consumer_config(&self) -> ConsumerConfig {
        let isolation = match self.isolation {
            IsolationArg::Committed => Isolation::ReadCommitted,
            IsolationArg::Uncommitted => Isolation::ReadUncommitted,
        };
        ConsumerConfig {
            isolation,
            ..ConsumerConfig::default()
        }
    }

    /// Returns the offset up to which a partition can be read without waiting.
    pub fn readable_end<'a>(
        &'a self,
        admin: &'a Admin,
        partition: u32,
    ) -> BoxFuture<'a, Result<Offset>> {
        Box::pin(async move {
            let at = match self.isolation {
                IsolationArg::Committed => OffsetSpec::LastStable,
                IsolationArg::Uncommitted => OffsetSpec::Latest,
            };
            // With `--follow`, the end becomes the position from which reading continues.
            let admin = match self.follow {
                true => admin.clone(),
                false => admin.allowing_stale_offsets(),
            };
            Ok(admin.list_offset(&self.topic, partition, at).await?.offset)
        })
    }

    /// Returns the partitions to read.
    pub fn partitions<'a>(&'a self, admin: &'a Admin) -> BoxFuture<'a, Result<Vec<u32>>> {
        Box::pin(async move {
            let known = admin.describe_topic(&self.topic).await?.partitions.len();
            select_partitions(&self.topic, known, &self.partition)
        })
    }

    /// Returns the range to read in each of the partitions.
    pub fn assignments<'a>(
        &'a self,
        admin: &'a Admin,
        partitions: &'a [u32],
    ) -> BoxFuture<'a, Result<Vec<Assignment>>> {
        Box::pin(async move {
            let mut assignments = Vec::new();
            let reads_to_end = matches!(
                self.to,
                None | Some(StartOffset::Latest | StartOffset::Timestamp(_))
            );
            if reads_to_end
                && !self.follow
                && self.count.is_none()
                && matches!(self.isolation, IsolationArg::Committed)
            {
                warn_of_open_transactions(admin, &self.topic, partitions).await;
            }
            for &partition in partitions {
                if let (StartOffset::Offset(offset), false) = (self.from, self.follow) {
                    let nearest = admin
                        .resolve_offset(&self.topic, partition, self.from)
                        .await?;
                    ensure!(
                        offset <= nearest,
                        "--from {offset} is past the end of partition {partition} of topic {:?}, which is {nearest}: use a smaller offset, or --follow to wait",
                        self.topic
                    );
                }
                let end = self.end(admin, partition).await?;
                assignments.push(Assignment::new(&self.topic, partition, self.from).until(end));
            }
            Ok(assignments)
        })
    }

    async fn end(&self, admin: &Admin, partition: u32) -> Result<EndOffset> {
        Ok(match self.to {
            None if self.follow => EndOffset::Never,
            None | Some(StartOffset::Latest) => EndOffset::Latest,
            Some(StartOffset::Timestamp(time)) => EndOffset::Timestamp(time),
            Some(StartOffset::Offset(offset)) if self.follow => EndOffset::Offset(offset),
            Some(StartOffset::Offset(offset)) => {
                // Only `--follow` waits for records that do not exist yet.
                EndOffset::Offset(offset.min(self.readable_end(admin, partition).await?))
            }
            Some(StartOffset::Earliest | StartOffset::FromEnd(_)) => bail!(INVALID_END),
        })
    }
}

/// Prints a warning if an open transaction holds back records in these partitions.
pub fn warn_of_open_transactions<'a>(
    admin: &'a Admin,
    topic: &'a str,
    partitions: &'a [u32],
) -> BoxFuture<'a, ()> {
    const MAX_CONCURRENT_LOOKUPS: usize = 32;
    Box::pin(async move {
        let (admin, mut held) = (&admin.allowing_stale_offsets(), Vec::new());
        for some in partitions.chunks(MAX_CONCURRENT_LOOKUPS) {
            let mut lookups = Vec::new();
            for &partition in some {
                lookups.push(held_back(admin, topic, partition));
            }
            held.extend(
                futures::future::join_all(lookups)
                    .await
                    .into_iter()
                    .flatten(),
            );
        }
        if let Some((partition, offset, _)) = held.first() {
            let offsets: u64 = held.iter().map(|it| it.2).sum();
            eprintln!(
                "warning: an open transaction holds back {offsets} offset(s) in {} partition(s) of topic {topic:?}, such as partition {partition} from offset {offset} on: see `quipu txn list`",
                held.len()
            );
        }
    })
}

/// Returns the partition, its last stable offset, and the number of offsets after it, unless that
/// is 0. Other requests report a partition that does not answer.
async fn held_back(admin: &Admin, topic: &str, partition: u32) -> Option<(u32, Offset, u64)> {
    // In this order, a record that arrives in between does not count.
    let end = admin
        .list_offset(topic, partition, OffsetSpec::Latest)
        .await
        .ok()?;
    let stable = admin
        .list_offset(topic, partition, OffsetSpec::LastStable)
        .await
        .ok()?;
    (stable.offset < end.offset)
        .then(|| (partition, stable.offset, end.offset.since(stable.offset)))
}

pub(crate) const INVALID_END: &str = "--to takes an offset, latest or @TIME";

/// Returns the `wanted` partitions in order, or all partitions if `wanted` is empty. The topic has
/// `known` partitions.
pub fn select_partitions(topic: &str, known: usize, wanted: &[u32]) -> Result<Vec<u32>> {
    let mut partitions = wanted.to_vec();
    partitions.sort_unstable();
    partitions.dedup();
    if partitions.is_empty() {
        partitions = (0..).take(known).collect();
    }
    for partition in &partitions {
        ensure!(
            (*partition as usize) < known,
            "topic {topic:?} has no partition {partition}: its partitions are 0 to {}",
            known.saturating_sub(1)
        );
    }
    Ok(partitions)
}
