//! Finds the leaders of partitions. Brokers that do not respond do not delay the result.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use futures::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use quipu_model::LeaderEpoch;
use quipu_proto::v1;
use tokio::time::{Instant, sleep, sleep_until};

use crate::{
    cluster::{Cluster, LEADER_WAIT_TIMEOUT, LOOKUP_TIMEOUT},
    error::{Error, ErrorKind, ErrorReason, Result},
    topics::{CachedTopic, NO_EPOCH, PartitionLeader, TopicMetadata, TopicSummary},
};

/// How long the client waits for one broker before it also queries the next one.
const HEDGING_DELAY: Duration = Duration::from_millis(25);
/// The most that one of several slow brokers may take to describe a topic.
const MAX_LOOKUP_TIMEOUT: Duration = Duration::from_secs(16);
/// How long the client waits for a better response after the first one.
const GRACE_PERIOD: Duration = Duration::from_millis(250);
/// The minimum age of cached metadata at which a task that waits for a new leader refreshes it.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(50);
/// The part of the interval between two searches for a newer leader that each partition adds.
const SEARCH_INTERVAL_PER_PARTITION: Duration = Duration::from_micros(500);
/// How long a leader may be silent before the client queries other brokers for a new leader. A
/// healthy leader responds much faster.
pub(crate) const LEADER_SILENCE_TIMEOUT: Duration = Duration::from_millis(500);
/// The bounds of the delay between two queries for a leader. The delay is an eighth of the time
/// since the first query.
const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// How long the client waits for a leader if a broker reported why there is none, for example a
/// lost quorum.
const REPORTED_OUTAGE_TIMEOUT: Duration = Duration::from_secs(1);

/// The error for a partition without a leader. `reason` is the broker's explanation, or empty.
fn no_leader(topic: &str, partition: u32, reason: &str) -> Error {
    if reason.is_empty() {
        return Error::unreachable(format_args!(
            "partition {partition} of topic {topic:?} has no leader at the moment"
        ));
    }
    Error::from_proto(v1::Error {
        reason: ErrorReason::NotLeader.into(),
        message: format!("partition {partition} of topic {topic:?} is not available: {reason}"),
        retryable: true,
        outcome: v1::Outcome::Definite.into(),
        leader: None,
        conflict_offset: None,
    })
}

/// The error for a partition that no broker knows.
fn unknown_partition(topic: &str, partition: u32, partitions: usize) -> Error {
    Error::from_proto(v1::Error {
        reason: ErrorReason::UnknownPartition.into(),
        message: format!(
            "topic {topic:?} has no partition {partition}: it has {partitions} partition(s)"
        ),
        retryable: false,
        outcome: v1::Outcome::Definite.into(),
        leader: None,
        conflict_offset: None,
    })
}

/// Returns the delay before the next query, if the first one was sent at `since`.
fn poll_backoff(since: Instant) -> Duration {
    let full = (since.elapsed() / 8).clamp(MIN_BACKOFF, MAX_BACKOFF);
    full.mul_f64(rand::random_range(0.5..=1.0))
}

/// Returns the minimum time between two queries about the silent leaders of a topic. Each response
/// describes all partitions, and a leader that is only overloaded is silent for all of its own.
fn search_interval(partitions: usize) -> Duration {
    let partitions = u32::try_from(partitions).unwrap_or(u32::MAX);
    (SEARCH_INTERVAL_PER_PARTITION * partitions).clamp(MIN_REFRESH_INTERVAL, MAX_BACKOFF)
}

impl Cluster {
    /// Requests the summary of a topic. A cached one may be out of date.
    pub(crate) fn topic_summary<'a>(
        &'a self,
        topic: &'a str,
    ) -> BoxFuture<'a, Result<TopicSummary>> {
        self.cached_summary(topic, Some(Instant::now()))
    }

    /// Returns the summary of a topic. Uses cached metadata unless it is older than `not_before`.
    pub(crate) fn cached_summary<'a>(
        &'a self,
        topic: &'a str,
        not_before: Option<Instant>,
    ) -> BoxFuture<'a, Result<TopicSummary>> {
        Box::pin(async move {
            let cached = self.cached_topic(topic);
            let mut cached = cached.lock().await;
            let metadata = self
                .topic_metadata(&mut cached, topic, not_before, None, |_| true)
                .await?;
            Ok(metadata.summary())
        })
    }

    /// Returns the leader of a partition. Uses cached metadata unless it is older than
    /// `not_before`.
    async fn leader(
        &self,
        topic: &str,
        partition: u32,
        not_before: Option<Instant>,
    ) -> Result<PartitionLeader> {
        let cached = self.cached_topic(topic);
        let mut cached = cached.lock().await;
        let is_missing = |metadata: &TopicMetadata| partition as usize >= metadata.partitions();
        let not_before = match cached.as_ref().is_some_and(is_missing) {
            // The partition may have been added since.
            true => Some(Instant::now()),
            false => not_before,
        };
        let is_sufficient = |metadata: &TopicMetadata| metadata.leader(partition).is_some();
        let metadata = self.topic_metadata(&mut cached, topic, not_before, None, is_sufficient);
        let metadata = metadata.await?;
        if is_missing(metadata) {
            return Err(unknown_partition(topic, partition, metadata.partitions()));
        }
        metadata
            .leader(partition)
            .ok_or_else(|| no_leader(topic, partition, metadata.reason(partition)))
    }

    /// Like [`Cluster::leader`], but waits for an election to finish. The wait is short if a broker
    /// reports why there is no leader.
    pub(crate) fn await_leader<'a>(
        &'a self,
        topic: &'a str,
        partition: u32,
        mut not_before: Option<Instant>,
    ) -> BoxFuture<'a, Result<PartitionLeader>> {
        Box::pin(async move {
            let began = Instant::now();
            loop {
                let error = match self.leader(topic, partition, not_before).await {
                    Err(error) if error.is_retryable() => error,
                    result => return result,
                };
                let timeout = match error.is(ErrorReason::NotLeader) {
                    true => REPORTED_OUTAGE_TIMEOUT,
                    false => LEADER_WAIT_TIMEOUT,
                };
                if began.elapsed() > timeout {
                    return Err(error);
                }
                sleep(poll_backoff(began)).await;
                not_before = Instant::now().checked_sub(MIN_REFRESH_INTERVAL);
            }
        })
    }

    /// Waits until another node leads the partition in a newer epoch than `current_epoch`. The node
    /// at `silent`, which did not respond, is not queried.
    pub(crate) fn await_newer_leader<'a>(
        &'a self,
        topic: &'a str,
        partition: u32,
        silent: &'a str,
        current_epoch: LeaderEpoch,
    ) -> BoxFuture<'a, PartitionLeader> {
        Box::pin(async move {
            let is_newer = |leader: &PartitionLeader| {
                leader.epoch > current_epoch && &*leader.address != silent
            };
            let is_sufficient = |metadata: &TopicMetadata| {
                metadata
                    .leader(partition)
                    .is_some_and(|leader| is_newer(&leader))
            };
            let began = Instant::now();
            loop {
                let asked_at = Instant::now();
                let found = {
                    let cached = self.cached_topic(topic);
                    let mut cached = cached.lock().await;
                    let partitions = cached.as_ref().map_or(0, TopicMetadata::partitions);
                    let not_before = asked_at.checked_sub(search_interval(partitions));
                    let metadata = self.topic_metadata(
                        &mut cached,
                        topic,
                        not_before,
                        Some(silent),
                        is_sufficient,
                    );
                    metadata
                        .await
                        .ok()
                        .and_then(|metadata| metadata.leader(partition))
                };
                if let Some(leader) = found.filter(is_newer) {
                    return leader;
                }
                sleep(poll_backoff(began)).await;
            }
        })
    }

    /// Returns the newest known leader epoch of a partition.
    pub(crate) async fn known_epoch(&self, topic: &str, partition: u32) -> LeaderEpoch {
        let cached = self.cached_topic(topic);
        let metadata = cached.lock().await;
        metadata
            .as_ref()
            .map_or(NO_EPOCH, |metadata| metadata.epoch(partition))
    }

    /// Returns the address of a broker that can serve reads of a partition.
    ///
    /// This is the leader, if it is known. Otherwise, each attempt returns another broker, because
    /// every replica serves the records that it knows to be committed.
    pub(crate) fn read_replica<'a>(
        &'a self,
        topic: &'a str,
        partition: u32,
        not_before: Option<Instant>,
        attempt: u32,
    ) -> BoxFuture<'a, Result<Box<str>>> {
        Box::pin(async move {
            match self.leader(topic, partition, not_before).await {
                Ok(leader) => Ok(leader.address),
                Err(error) if error.is_retryable() => {
                    let brokers = self.brokers();
                    let any = brokers.get(attempt as usize % brokers.len().max(1));
                    any.map(|broker| broker.as_str().into()).ok_or(error)
                }
                Err(error) => Err(error),
            }
        })
    }

    /// Removes a topic from the cache, unless its metadata is new or being requested.
    pub(crate) fn doubt_leaders(&self, topic: &str) {
        let is_old = |it: &TopicMetadata| it.fetched_at.elapsed() >= MAX_BACKOFF;
        if let Ok(mut cached) = self.cached_topic(topic).try_lock() {
            cached.take_if(|it| is_old(it));
        }
    }

    /// Removes a topic from the cache.
    pub(crate) fn invalidate_topic(&self, topic: &str) {
        self.topics.lock().remove(topic);
    }

    fn cached_topic(&self, topic: &str) -> CachedTopic {
        let mut topics = self.topics.lock();
        match topics.get(topic) {
            Some(cached) => Arc::clone(cached),
            None => Arc::clone(topics.entry(topic.into()).or_default()),
        }
    }

    /// Returns the metadata in `cached`, and refreshes it if it is older than `not_before`.
    async fn topic_metadata<'a>(
        &self,
        cached: &'a mut Option<TopicMetadata>,
        topic: &str,
        not_before: Option<Instant>,
        silent: Option<&str>,
        is_sufficient: impl Fn(&TopicMetadata) -> bool,
    ) -> Result<&'a TopicMetadata> {
        let known = cached.as_ref();
        let fresh = known.is_some_and(|metadata| {
            not_before.is_none_or(|instant| metadata.fetched_at >= instant)
        });
        if !fresh {
            // Discard leaders that are older than the cached ones, so that a stale response does
            // not end the query.
            let discard_stale = |mut metadata: TopicMetadata| {
                if let Some(known) = known {
                    metadata.discard_stale_leaders(known);
                }
                metadata
            };
            let queried = self.query_brokers(topic, silent, discard_stale, is_sufficient);
            let metadata = match queried.await {
                Ok(metadata) => metadata,
                Err(error) => {
                    if known.is_none() {
                        // Do not keep entries for topics that do not exist.
                        self.invalidate_topic(topic);
                    }
                    return Err(error);
                }
            };
            self.add_discovered(metadata.leaders());
            *cached = Some(metadata);
        }
        cached
            .as_ref()
            .ok_or_else(|| Error::malformed("the topic's metadata is missing"))
    }

    /// Queries the brokers one after another, without waiting for a slow one. Returns when the
    /// combined responses are sufficient, when all brokers have responded, or [`GRACE_PERIOD`]
    /// after the first response.
    ///
    /// A broker may not know a new topic yet, so the topic counts as missing only if no broker
    /// knows it.
    async fn query_brokers(
        &self,
        topic: &str,
        silent: Option<&str>,
        discard_stale: impl Fn(TopicMetadata) -> TopicMetadata,
        is_sufficient: impl Fn(&TopicMetadata) -> bool,
    ) -> Result<TopicMetadata> {
        let mut candidates: VecDeque<_> = self.brokers_to_try().into();
        candidates.retain(|(_, address)| Some(address.as_str()) != silent);
        let mut responses = FuturesUnordered::new();
        let mut best: Option<TopicMetadata> = None;
        let mut unknown_topic = None;
        let mut last_error = Error::unreachable(
            "no other broker is known: add the addresses of other brokers to the client's configuration",
        );
        let (mut next_at, mut give_up_at) = (Instant::now(), None);
        let (time, mut slowest) = (*self.lookup_timeout.lock(), None::<Duration>);
        loop {
            if Instant::now() >= next_at
                && let Some((index, address)) = candidates.pop_front()
            {
                let fetched_at = Instant::now();
                responses.push(async move {
                    let description = self.describe_at(&address, topic, time).await;
                    (
                        index,
                        fetched_at.elapsed(),
                        description.map(|description| TopicMetadata::new(fetched_at, description)),
                    )
                });
                next_at = Instant::now() + HEDGING_DELAY;
            }
            if candidates.is_empty() && responses.is_empty() {
                break;
            }
            let grace_ends_at = candidates.is_empty().then_some(give_up_at).flatten();
            tokio::select! {
                Some((index, taken, description)) = responses.next() => {
                    if !description.as_ref().is_err_and(|it| it.kind() == ErrorKind::Unreachable) {
                        slowest = slowest.max(Some(taken));
                    }
                    // If this response is not sufficient, query the next broker without delay.
                    next_at = Instant::now();
                    match description.map(&discard_stale) {
                        Ok(metadata) => {
                            give_up_at.get_or_insert(next_at + GRACE_PERIOD);
                            match &mut best {
                                Some(best) => best.merge(metadata),
                                None => best = Some(metadata),
                            }
                            if best.as_ref().is_some_and(&is_sufficient) {
                                self.prefer_broker(index);
                                break;
                            }
                        }
                        Err(error) if error.is(ErrorReason::UnknownTopic) => {
                            give_up_at.get_or_insert(next_at + GRACE_PERIOD);
                            unknown_topic = Some(error);
                        }
                        Err(error) if error.is_retryable() || best.is_some() => last_error = error,
                        // Another address may still lead to the client's cluster.
                        Err(error) if error.is(ErrorReason::OtherCluster) => last_error = error,
                        Err(error) => return Err(error),
                    }
                }
                () = sleep_until(next_at), if !candidates.is_empty() => {}
                () = sleep_until(grace_ends_at.unwrap_or(next_at)), if grace_ends_at.is_some() => break,
            }
        }
        if let Some(slowest) = slowest {
            *self.lookup_timeout.lock() = (2 * slowest).clamp(LOOKUP_TIMEOUT, MAX_LOOKUP_TIMEOUT);
        }
        best.ok_or_else(|| unknown_topic.unwrap_or(last_error))
    }
}

#[cfg(test)]
mod tests {
    use super::search_interval;

    #[test]
    fn only_a_large_topic_is_searched_less_often() {
        let millis = [0, 100, 1000, usize::MAX].map(|it| search_interval(it).as_millis());
        assert_eq!(millis, [50, 50, 500, 1000]);
    }
}
