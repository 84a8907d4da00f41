//! Tables, which hold the last value of each key of a topic in memory.
//!
//! Create a [`Table`] with [`Client::table`].

mod follower;
mod rows;

use std::{collections::BTreeMap, fmt, sync::Arc};

use futures::future::{BoxFuture, try_join_all};
use quipu_model::{Cursor, Isolation, Offset, TopicId};
use tokio::{sync::watch, task::JoinSet, time::timeout};

pub use self::follower::TableDecodeError;
use self::follower::{Contents, Follower};
use crate::{
    Assignment, Client, Consumer, ConsumerConfig, ConsumerRecord, ConsumerStatistics, OffsetReset,
    Outcome, PartitionProgress, Result, StartOffset, StatisticsHandle,
    cluster::Cluster,
    consumer::{Lookup, MAX_CONCURRENT_LOOKUPS},
    error::Error,
};

/// The settings of a [`Table`]. The name of a topic converts to the default ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableConfig {
    /// The topic, which is usually compacted.
    pub topic: String,
    /// What to do if records are lost, also before the table starts. By default, the table fails,
    /// because it would lack their keys or keep replaced values.
    pub offset_reset: OffsetReset,
}

impl TableConfig {
    /// Returns the default settings for a topic.
    pub fn new(topic: impl Into<String>) -> Self {
        Self {
            topic: topic.into(),
            offset_reset: OffsetReset::Fail,
        }
    }
}

impl From<&str> for TableConfig {
    fn from(topic: &str) -> Self {
        Self::new(topic)
    }
}

/// The size and the progress of a [`Table`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TableStatistics {
    /// The number of keys that have a value.
    pub keys: u64,
    /// The records that the table has read.
    pub read_records: u64,
    /// The position and the lag in each partition.
    pub partitions: Vec<PartitionProgress>,
}

/// The last committed value of each key of a topic, in memory.
///
/// A table follows its topic in the background, also into added partitions. A record without a
/// value deletes its key, and one without a key is ignored. If a key has records in several
/// partitions, the later timestamp wins. Clones share the contents, and the last one ends the read.
///
/// # Errors
///
/// A table stops at a value that it cannot decode, at lost records, and when its topic is deleted.
/// From then on, each method returns that error. During an outage, the table keeps its contents and
/// falls behind. [`Table::caught_up`] then fails.
///
/// # Example
///
/// ```
/// use quipu_client::Record;
///
/// # #[tokio::main]
/// # async fn main() -> anyhow::Result<()> {
/// # let cluster = quipu_testing::TestCluster::start(1).await?;
/// # cluster.create_topic("prices", 1).await?;
/// # let client = cluster.client();
/// # let producer = client.producer(Default::default()).await?;
/// let prices = client.table("prices", async |it| Ok(it.text()?.parse::<u32>()?)).await?;
/// let stored = producer.send(Record::new("prices").key("loom").value("17")).await?;
/// prices.wait_for(stored.partition, stored.offset).await?;
/// assert_eq!(prices.get("loom")?, Some(17));
/// # Ok(())
/// # }
/// ```
pub struct Table<V> {
    source: Arc<Source>,
    contents: watch::Receiver<Contents<V>>,
    statistics: StatisticsHandle<TableStatistics>,
    /// It aborts the follower when the last clone is dropped.
    follower: Arc<JoinSet<()>>,
}

impl<V: Send + Sync + 'static> Table<V> {
    pub(crate) async fn start<F, Fut>(
        client: &Client,
        config: TableConfig,
        decode: F,
    ) -> Result<Self>
    where
        F: Fn(ConsumerRecord) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<V, TableDecodeError>> + Send + 'static,
    {
        let mut consumer = client.consumer(ConsumerConfig {
            offset_reset: config.offset_reset,
            ..ConsumerConfig::default()
        });
        let source = Source::assign(client.cluster(), config.topic, &mut consumer).await?;
        let (sender, contents) = watch::channel(Contents::new());
        let (reads, keys) = (consumer.statistics_handle(), contents.borrow().key_count());
        let statistics = StatisticsHandle::new(move || {
            let ConsumerStatistics {
                returned_records,
                partitions,
                ..
            } = reads.get();
            TableStatistics {
                keys: keys.get(),
                read_records: returned_records,
                partitions,
            }
        });
        let mut follower = JoinSet::new();
        follower.spawn(Follower::new(consumer, decode, sender).run());
        let table = Self {
            source: Arc::new(source),
            contents,
            statistics,
            follower: Arc::new(follower),
        };
        table.reach_ends().await?;
        Ok(table)
    }

    /// Returns the value of a key. This sends no request.
    ///
    /// # Errors
    /// Returns the error that has stopped the table.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<V>>
    where
        V: Clone,
    {
        Ok(self.read()?.rows.get(key.as_ref()).cloned())
    }

    /// Returns a copy of all keys and their values.
    ///
    /// # Errors
    /// Returns the error that has stopped the table.
    pub fn snapshot(&self) -> Result<BTreeMap<Vec<u8>, V>>
    where
        V: Clone,
    {
        let contents = self.read()?;
        let rows = contents.rows.iter();
        Ok(rows.map(|(key, it)| (key.to_vec(), it.clone())).collect())
    }

    /// Waits until the table has each record that was acknowledged before this call. A quorum
    /// confirms the ends, and open transactions before them delay the result.
    ///
    /// # Errors
    /// Returns the error that has stopped the table, or an error after the request timeout.
    pub async fn caught_up(&self) -> Result<()> {
        self.in_time("the end of the topic", self.reach_ends())
            .await
    }

    /// Waits until the table has the record at an offset, or a later value of its key. Without an
    /// offset, this is [`Table::caught_up`].
    ///
    /// # Errors
    /// Returns the error that has stopped the table, or an error after the request timeout.
    pub async fn wait_for(&self, partition: u32, offset: impl Into<Option<Offset>>) -> Result<()> {
        let Some(offset) = offset.into() else {
            return self.caught_up().await;
        };
        let reached = self.when(|it| (it.position(partition) > offset).then_some(()));
        let goal = format!("offset {offset} of partition {partition}");
        self.in_time(&goal, reached).await
    }

    /// Waits until a key has a value that `is_wanted` accepts, and returns it. The function must
    /// not use the table. It can miss a value that is replaced at once. This has no timeout.
    ///
    /// # Errors
    /// Returns the error that has stopped the table.
    pub async fn wait_until(
        &self,
        key: impl AsRef<[u8]>,
        is_wanted: impl Fn(&V) -> bool,
    ) -> Result<V>
    where
        V: Clone,
    {
        self.when(|it| {
            it.rows
                .get(key.as_ref())
                .filter(|it| is_wanted(it))
                .cloned()
        })
        .await
    }

    /// Waits until the table stops, and returns the reason.
    pub async fn failure(&self) -> Error {
        let Err(error) = self.when(|_| None::<std::convert::Infallible>).await;
        error
    }

    /// Returns the size of the table, and its lag in each partition. This sends no request.
    pub fn statistics(&self) -> TableStatistics {
        self.statistics.get()
    }

    /// Returns a handle for [`Table::statistics`]. Unlike a clone, it does not keep the contents.
    pub fn statistics_handle(&self) -> StatisticsHandle<TableStatistics> {
        self.statistics.clone()
    }

    fn read(&self) -> Result<watch::Ref<'_, Contents<V>>> {
        // A follower that fails notes its error before it ends, so this must be read first.
        let has_ended = self.contents.has_changed().is_err();
        let contents = self.contents.borrow();
        let error = match &contents.failure {
            Some(error) => error.clone(),
            None if has_ended => Error::invalid("its decoder panicked, or its runtime has ended"),
            None => return Ok(contents),
        };
        Err(error.context(format_args!(
            "the table of topic {} has stopped",
            self.source.topic
        )))
    }

    /// Waits until `find` returns something.
    async fn when<T>(&self, find: impl Fn(&Contents<V>) -> Option<T>) -> Result<T> {
        let mut changes = self.contents.clone();
        loop {
            changes.mark_unchanged();
            let found = find(&*self.read()?);
            if let Some(found) = found {
                return Ok(found);
            }
            // If the follower has ended, the next read returns the reason.
            let _ = changes.changed().await;
        }
    }

    async fn reach_ends(&self) -> Result<()> {
        drop(self.read()?);
        let ends = self.source.ends().await?;
        self.when(|contents| {
            let mut ends = (0..).zip(&ends);
            ends.all(|(partition, end)| contents.position(partition) >= *end)
                .then_some(())
        })
        .await
    }

    async fn in_time(&self, goal: &str, waiting: impl Future<Output = Result<()>>) -> Result<()> {
        let (topic, time) = (&self.source.topic, self.source.cluster.request_timeout());
        timeout(time, waiting).await.unwrap_or_else(|_| {
            let message = format_args!(
                "the table of topic {topic} has not reached {goal} within {time:?}: check its lag, `quipu cluster status` and `quipu txn list`"
            );
            Err(Error::timed_out(message, Outcome::Definite))
        })
    }
}

impl<V> Clone for Table<V> {
    fn clone(&self) -> Self {
        Self {
            source: Arc::clone(&self.source),
            contents: self.contents.clone(),
            statistics: self.statistics.clone(),
            follower: Arc::clone(&self.follower),
        }
    }
}

impl<V> fmt::Debug for Table<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Table")
            .field("topic", &self.source.topic)
            .finish_non_exhaustive()
    }
}

/// The topic of a table.
struct Source {
    cluster: Arc<Cluster>,
    topic: String,
    id: Option<TopicId>,
}

impl Source {
    /// Makes the consumer follow the whole topic.
    fn assign(
        cluster: Arc<Cluster>,
        topic: String,
        consumer: &mut Consumer,
    ) -> BoxFuture<'_, Result<Self>> {
        Box::pin(async move {
            let summary = cluster.topic_summary(&topic).await?;
            // Unlike `Earliest`, offset 0 fails if the first records are deleted.
            let start = StartOffset::Cursor(Cursor {
                topic_id: summary.id,
                ..Cursor::default()
            });
            let all = (0..summary.partitions).map(|it| Assignment::new(&topic, it, start));
            consumer.assign(Vec::from_iter(all)).await?;
            consumer.follow(&topic)?;
            let id = summary.id;
            Ok(Self { cluster, topic, id })
        })
    }

    /// Returns the high watermark of each partition, also of those that the table does not read
    /// yet.
    fn ends(&self) -> BoxFuture<'_, Result<Vec<Offset>>> {
        Box::pin(async move {
            let (cluster, topic) = (&self.cluster, &self.topic);
            let summary = cluster.topic_summary(topic).await?;
            if summary.id != self.id {
                return Err(Error::topic_replaced(topic));
            }
            let mut ends = Vec::new();
            for some in Vec::from_iter(0..summary.partitions).chunks(MAX_CONCURRENT_LOOKUPS) {
                let mut lookups = Vec::new();
                for partition in some {
                    let lookup = Lookup::new(cluster, topic, *partition, Isolation::ReadCommitted);
                    lookups.push(lookup.high_watermark());
                }
                ends.extend(try_join_all(lookups).await?);
            }
            Ok(ends)
        })
    }
}
