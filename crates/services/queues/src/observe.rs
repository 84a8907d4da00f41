//! Reports the state of queues to producers, retention and metrics.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::{BoxFuture, join_all};
use quipu_coordinator::{
    group::GroupId,
    queue::{FullAt, Lack, Outcomes},
};
use quipu_metadata::{BrokerError, Reason, queue_state_key};
use quipu_model::{Offset, PartitionKey, TopicName};
use quipu_node::{Admission, LogEnds, Rest, retention_ratio};
use quipu_replication::Partition;
use tokio::time::{Instant, timeout, timeout_at};

use crate::{
    led::LedQueue,
    messages::{QueueLength, QueueName},
    partition::Measured,
    queues::Queues,
    router::Discarded,
};

/// How long retention and metrics wait for a coordinator.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The groups whose unfinished messages a deletion of records spares. It always spares the dead
/// letters that are not forwarded yet.
#[derive(Clone, Copy, Debug)]
pub enum Spared {
    /// Those with `quipu.share.retain.unfinished`.
    Retaining,
    /// The retention period of an SQS queue applies to its own messages.
    AllButSqs,
    All,
}

/// The figures of a queue in one partition.
#[derive(Clone, Debug)]
pub struct QueueFigures {
    pub length: QueueLength,
    pub retention_ratio: f64,
    /// The outcomes since the previous measurement.
    pub outcomes: Outcomes,
    pub completeness: Completeness,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Completeness {
    Whole,
    /// The numbers are known, but the oldest message could not be read in time.
    WithoutAge,
    /// The coordinator has not answered.
    Unknown,
}

impl Admission for Queues {
    /// Checks that no queue of a partition is full.
    fn admit(&self, topic: &TopicName, data: &Partition) -> Result<(), BrokerError> {
        let queue = self.partition(data.key());
        let limit = queue.and_then(|it| it.reached_limit(*data.high_watermark().borrow()));
        let Some(FullAt { group, lack, .. }) = limit.filter(|_| data.is_leader()) else {
            return Ok(());
        };
        let place = format!("partition {} of {topic}", data.key().partition);
        let message = match lack {
            Lack::Length => format!(
                "the queue of group {group} is full in {place}: retry after consumers have caught up, or raise quipu.share.max.length"
            ),
            Lack::Memory => format!(
                "the queue of group {group} has no memory for more message ids or delayed messages in {place}: retry later, shorten quipu.share.dedup.window.ms, or raise the broker's --memory"
            ),
        };
        Err(BrokerError::new(Reason::QueueFull, message))
    }

    fn first_unfinished(&self, key: PartitionKey) -> BoxFuture<'_, Option<Offset>> {
        Box::pin(self.first_needed(key, Spared::All))
    }
}

impl Queues {
    /// Returns the first offset that queues need to keep.
    pub async fn first_needed(&self, key: PartitionKey, spared: Spared) -> Option<Offset> {
        let image = self.node.metadata.image();
        image.assignment(queue_state_key(key))?;
        // If the state is unavailable, any record may be needed.
        let Some(queue) = self.partition(key) else {
            return Some(Offset::ZERO);
        };
        let asking = queue.call(move |queues, _, _| {
            let configs = &image.group_configs;
            let is_spared = |group| match (spared, configs.config(group)) {
                (Spared::Retaining, config) => config.retains_unfinished,
                (Spared::AllButSqs, config) => config.retains_unfinished || !config.is_sqs_queue,
                (Spared::All, _) => true,
            };
            let needed = queues
                .groups()
                .filter_map(|(group, view)| match is_spared(group) {
                    true => Some(view.start),
                    false => view.first_dead,
                });
            let mut new = configs.queues_of(key.topic).filter(|it| is_spared(it));
            let has_unopened = new.any(|it| queues.describe(it).is_err());
            needed.chain(has_unopened.then_some(Offset::ZERO)).min()
        });
        match timeout(TIMEOUT, asking).await {
            Ok(Ok(first)) => first,
            _ => Some(Offset::ZERO),
        }
    }

    /// Returns the figures of each queue in each partition that this node leads. The outcomes are
    /// those since the previous call.
    pub async fn measure_queues(self: &Arc<Self>) -> Vec<(QueueName, QueueFigures)> {
        let deadline = Instant::now() + TIMEOUT;
        let (mut figures, mut measuring) = (Vec::new(), Vec::new());
        for key in self.keys() {
            tokio::task::coop::consume_budget().await;
            if !self
                .node
                .table
                .replica(key)
                .is_some_and(|it| it.is_leader())
            {
                continue;
            }
            let Ok(Ok(led)) = timeout_at(deadline, self.led_queue(key)).await else {
                figures.extend(self.unknown_figures(key));
                continue;
            };
            let state = self.node.table.replica(queue_state_key(key));
            let rest = state.and_then(|state| Rest::of(&led.data, &state));
            match led.recall(rest) {
                Some(known) => figures.extend(known),
                None => measuring.push(async move {
                    let measured = led.measure(rest, deadline).await;
                    measured.unwrap_or_else(|| self.unknown_figures(key))
                }),
            }
        }
        figures.extend(join_all(measuring).await.into_iter().flatten());
        figures
    }

    /// Marks the queues of a partition, so that its messages do not count as none.
    fn unknown_figures(&self, key: PartitionKey) -> Vec<(QueueName, QueueFigures)> {
        let image = self.node.metadata.image();
        let unknown = |group: &GroupId| {
            let (topic, group) = (image.topic_by_id(key.topic)?.name.clone(), group.clone());
            let figures = QueueFigures {
                length: QueueLength::default(),
                retention_ratio: 0.0,
                outcomes: Outcomes::default(),
                completeness: Completeness::Unknown,
            };
            Some((QueueName { topic, group }, figures))
        };
        let groups = image.group_configs.queues_of(key.topic);
        groups.filter_map(unknown).collect()
    }
}

impl LedQueue<'_> {
    /// Returns the figures of a resting queue without an event in its coordinator.
    fn recall(&self, rest: Option<Rest>) -> Option<Vec<(QueueName, QueueFigures)>> {
        let image = self.queues.node.metadata.image();
        let recalled = self.queue.measured.read(rest, |it| {
            let is_same = image.group_configs.has_version(&it.settings);
            let must_free = it.holds_memory && self.queues.limits.memory.is_short();
            (is_same && !must_free).then(|| self.figures(it, BTreeMap::new()))
        });
        recalled.flatten()
    }

    async fn measure(
        &self,
        rest: Option<Rest>,
        deadline: Instant,
    ) -> Option<Vec<(QueueName, QueueFigures)>> {
        let configs = Arc::clone(&self.queues.node.metadata.image().group_configs);
        // An empty queue needs only this one event.
        let (ends, own) = (LogEnds::of(&self.data), Arc::clone(&configs));
        let reading = self.queue.prepare(move |queues, now, effects| {
            let end = |group: &GroupId| ends.readable(own.config(group).isolation);
            let holds_memory = queues.free_memory(now, end, effects);
            let views = queues.groups().map(|(id, view)| (id.clone(), view));
            let views: BTreeMap<_, _> = views.collect();
            (views, queues.take_outcomes(), holds_memory)
        });
        let (views, outcomes, holds_memory) = timeout_at(deadline, reading).await.ok()?.ok()?;
        for (group, outcomes) in &outcomes {
            self.note(group, Discarded::Dropped(*outcomes));
        }
        let end = self.high_watermark();
        let is_empty = views.values().all(|view| view.lag(end) == 0)
            && (configs.queues_of(self.topic.id)).all(|it| views.contains_key(it));
        let mut lengths: BTreeMap<_, _> = views
            .iter()
            .map(|(group, view)| (group.clone(), QueueLength::of(view, end).without_age()))
            .collect();
        let mut is_exact = is_empty;
        if !is_empty && let Ok(Ok(exact)) = timeout_at(deadline, Box::pin(self.lengths(None))).await
        {
            lengths.extend(exact);
            is_exact = true;
        }
        // Time alone ends a delay, and a bucket that fails hides the age of a message.
        let lasts = |it: &QueueLength| it.delayed == 0 && (it.waiting == 0 || it.oldest.is_some());
        let rest = rest.filter(|_| is_exact && lengths.values().all(lasts));
        let oldest = |group| views.get(group).map_or(Offset::ZERO, |view| view.oldest);
        let measured = Measured {
            settings: configs.version(self.topic.id, lengths.keys().cloned()),
            lengths: lengths.iter().map(|(id, it)| (*it, oldest(id))).collect(),
            holds_memory,
        };
        let figures = self.figures(&measured, outcomes.into_iter().collect());
        self.queue.measured.set(rest, || measured);
        Some(figures)
    }

    fn figures(
        &self,
        measured: &Measured,
        mut outcomes: BTreeMap<GroupId, Outcomes>,
    ) -> Vec<(QueueName, QueueFigures)> {
        let all = measured.settings.groups().zip(&measured.lengths);
        let figures = all.map(|(group, &(length, oldest))| {
            let figures = QueueFigures {
                length,
                retention_ratio: self.retention_ratio(group, oldest, length),
                outcomes: outcomes.remove(group).unwrap_or_default(),
                completeness: match length.is_age_unknown {
                    true => Completeness::WithoutAge,
                    false => Completeness::Whole,
                },
            };
            let (topic, group) = (self.topic.name.clone(), group.clone());
            (QueueName { topic, group }, figures)
        });
        figures.collect()
    }

    fn retention_ratio(&self, group: &GroupId, oldest: Offset, length: QueueLength) -> f64 {
        if length.waiting + length.locked == 0 {
            return 0.0;
        }
        let expires = !self.queues.group_config(group).retains_unfinished;
        let timestamp = length.first_written.filter(|_| expires);
        let age = timestamp.map(|timestamp| self.queues.node.now().since(timestamp));
        retention_ratio(&self.topic.config, &self.data, oldest, age)
    }
}
