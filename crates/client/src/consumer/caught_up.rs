//! Waits until a consumer has reached the present ends of its partitions.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use futures::future::{BoxFuture, try_join_all};
use quipu_model::{Isolation, Offset};
use tokio::sync::watch;

use super::{Consumer, MAX_CONCURRENT_LOOKUPS, lookup::Lookup, partition::AssignedPartition};
use crate::{Error, Result, cluster::Cluster};

type TopicPartition = (Arc<str>, u32);

/// How far a consumer has come in each partition. `None` is the end of a range.
pub(super) type Reached = HashMap<TopicPartition, Result<Option<Offset>>>;

/// The partitions that a member must read, or `None` while it joins.
type Granted = watch::Receiver<Option<HashSet<TopicPartition>>>;

impl Consumer {
    /// Returns a future that resolves when the application has handled each record that was
    /// acknowledged before the future was first polled. A record counts when the application asks
    /// for the next one, so run the future beside the reads: in `select!`, or in another task.
    ///
    /// A quorum confirms the ends. Open transactions and paused partitions delay the result.
    ///
    /// # Errors
    /// The future fails if a partition fails, if its end is not known within the request timeout,
    /// or if the consumer is dropped.
    ///
    /// # Example
    ///
    /// ```
    /// use quipu_client::{Assignment, ConsumerConfig, StartOffset};
    ///
    /// # #[tokio::main]
    /// # async fn main() -> anyhow::Result<()> {
    /// # let cluster = quipu_testing::TestCluster::start(1).await?;
    /// # cluster.create_topic("prices", 1).await?;
    /// # let client = cluster.client();
    /// # let producer = client.producer(Default::default()).await?;
    /// # producer.send(quipu_client::Record::new("prices").value("17")).await?;
    /// let mut consumer = client.consumer(ConsumerConfig::default());
    /// consumer.assign([Assignment::new("prices", 0, StartOffset::Earliest)]).await?;
    /// let (mut prices, mut caught_up) = (Vec::new(), consumer.caught_up());
    /// loop {
    ///     tokio::select! {
    ///         Some(record) = consumer.recv() => prices.push(record?),
    ///         result = &mut caught_up => break result?,
    ///     }
    /// }
    /// assert_eq!(prices.len(), 1);
    /// # Ok(())
    /// # }
    /// ```
    pub fn caught_up(&self) -> BoxFuture<'static, Result<()>> {
        self.caught_up_with(watch::channel(Some(HashSet::new())).1)
    }

    /// Like [`Self::caught_up`], but also waits for the granted partitions that are only starting.
    pub(crate) fn caught_up_with(&self, granted: Granted) -> BoxFuture<'static, Result<()>> {
        let reached = self.reached.subscribe();
        self.publish_positions();
        Box::pin(wait(Arc::clone(&self.cluster), reached, granted))
    }

    /// Tells the waiting futures how far the application has come.
    pub(super) fn publish_positions(&self) {
        if self.reached.receiver_count() > 0 {
            let entry = |it: &AssignedPartition| (it.name(), it.reached());
            let reached: Reached = self.partitions.iter().map(entry).collect();
            self.reached.send_replace(reached);
        }
    }
}

async fn wait(
    cluster: Arc<Cluster>,
    mut reached: watch::Receiver<Reached>,
    mut granted: Granted,
) -> Result<()> {
    let mut ends: HashMap<TopicPartition, Offset> = HashMap::new();
    loop {
        let mut unknown: Vec<TopicPartition> = Vec::new();
        let is_complete = {
            let (reached, granted) = (reached.borrow_and_update(), granted.borrow_and_update());
            let has_started =
                |all: &HashSet<TopicPartition>| all.iter().all(|it| reached.contains_key(it));
            let mut is_complete = granted.as_ref().is_some_and(has_started);
            for (name, position) in reached.iter() {
                match (position.clone()?, ends.get(name)) {
                    (None, _) => {}
                    (Some(position), Some(end)) => is_complete &= position >= *end,
                    (Some(_), None) => unknown.push(name.clone()),
                }
            }
            is_complete
        };
        for some in unknown.chunks(MAX_CONCURRENT_LOOKUPS) {
            let mut lookups = Vec::new();
            for (topic, partition) in some {
                let lookup = Lookup::new(&cluster, topic, *partition, Isolation::ReadUncommitted);
                lookups.push(lookup.high_watermark());
            }
            ends.extend(some.iter().cloned().zip(try_join_all(lookups).await?));
        }
        match unknown.is_empty() {
            true if is_complete => return Ok(()),
            true => tokio::select! {
                changed = reached.changed() => changed.map_err(|_| {
                    Error::invalid("the consumer was dropped before it caught up")
                })?,
                Ok(()) = granted.changed() => {}
            },
            false => {}
        }
    }
}
