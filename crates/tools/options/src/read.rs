//! The records that `quipu consume` reads.

mod batches;
mod completeness;
mod merge;
mod selector;
mod times;
mod transactions;
mod windows;

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};
use futures::future::BoxFuture;
use quipu_client::{Admin, Client, ConsumerConfig, EndOffset, Isolation, Offset, StartOffset};

pub use self::{
    completeness::{CompletenessArgs, explain_read_error},
    selector::Selector,
    times::TimeRange,
    transactions::{open_transaction_warning, warn_of_open_transactions},
};
use crate::{connect::ConnectArgs, decode::DecodeArgs};

const MAX_CONCURRENT_LOOKUPS: usize = 32;

#[derive(Clone, Debug, Args)]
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
    #[command(flatten)]
    pub completeness: CompletenessArgs,
    /// Merge the partitions by timestamp. Each partition keeps its order
    #[arg(long, conflicts_with = "follow")]
    merge_by_time: bool,
    /// Select records, such as key=ada, header.source=web or 'order.amount>=100'. The operators are
    /// = != < <= > >= and ~ for a regular expression. Can be repeated, and all must hold
    #[arg(long = "where", value_name = "CONDITION")]
    conditions: Vec<String>,
    /// Stop after N records
    #[arg(long, short = 'n', value_name = "N")]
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
    /// Skip aborted transactions, and wait for open ones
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

    pub fn selector(&self, client: &Client, decode: &DecodeArgs) -> Result<Selector> {
        Selector::new(&self.conditions, client, decode, self.follow)
    }

    pub fn consumer_config(&self) -> ConsumerConfig {
        let isolation = match self.isolation {
            IsolationArg::Committed => Isolation::ReadCommitted,
            IsolationArg::Uncommitted => Isolation::ReadUncommitted,
        };
        ConsumerConfig {
            isolation,
            ..self.completeness.consumer_config()
        }
    }

    /// Returns the offset at which a read up to `latest` ends.
    pub fn readable_end<'a>(
        &'a self,
        admin: &'a Admin,
        partition: u32,
    ) -> BoxFuture<'a, Result<Offset>> {
        Box::pin(async move {
            let config = self.consumer_config();
            let end = admin.end_offset(&self.topic, partition, EndOffset::Latest, &config);
            Ok(end.await?.unwrap_or_default())
        })
    }

    /// Returns the partitions to read.
    pub fn partitions<'a>(&'a self, admin: &'a Admin) -> BoxFuture<'a, Result<Vec<u32>>> {
        Box::pin(async move {
            let known = admin.describe_topic(&self.topic).await?.partitions.len();
            select_partitions(&self.topic, known, &self.partition)
        })
    }

    /// Returns the times by which records are selected.
    fn exact_times(&self) -> TimeRange {
        match self.completeness.approximate_times {
            true => TimeRange::default(),
            false => TimeRange::new(self.from, self.to.unwrap_or(StartOffset::Latest)),
        }
    }

    /// Fails if the options describe no range of these partitions.
    async fn check(&self, admin: &Admin, partitions: &[u32]) -> Result<()> {
        self.exact_times().check()?;
        ensure!(
            !matches!(
                self.to,
                Some(StartOffset::Earliest | StartOffset::FromEnd(_) | StartOffset::Cursor(_))
            ),
            INVALID_END
        );
        let (Some(offset), false) = (self.from.cursor().map(|it| it.offset), self.follow) else {
            return Ok(());
        };
        let admin = match self.completeness.allow_stale {
            true => &admin.allowing_stale_offsets(),
            false => admin,
        };
        for &partition in partitions {
            let nearest = admin.resolve_offset(&self.topic, partition, self.from);
            let nearest = nearest.await?;
            ensure!(
                offset <= nearest,
                "--from {offset} is past the end of partition {partition} of topic {:?}, which is {nearest}: use a smaller offset, or --follow to wait",
                self.topic
            );
        }
        Ok(())
    }

    /// Returns the position at which reading stops in a partition.
    async fn end(&self, admin: &Admin, partition: u32) -> Result<EndOffset> {
        Ok(match self.to {
            None if self.follow => EndOffset::Never,
            Some(StartOffset::Timestamp(time)) => EndOffset::Timestamp(time),
            Some(StartOffset::Offset(offset)) if self.follow => EndOffset::Offset(offset),
            // Only `--follow` waits for records that do not exist yet.
            Some(StartOffset::Offset(offset)) => {
                EndOffset::Offset(offset.min(self.readable_end(admin, partition).await?))
            }
            _ => EndOffset::Latest,
        })
    }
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
