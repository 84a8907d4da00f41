//! Delivers the messages of one push subscription from the partitions that this node leads.
//!
//! The node acts as an ordinary member of the queue, so the queue provides the locks, retries and
//! dead letters. Subscriptions share no slots and no connections.

use std::{
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use futures::future::BoxFuture;
use http::StatusCode;
use parking_lot::Mutex;
use quipu_coordinator::{
    group::{GroupId, MemberId},
    queue::{Retries, SettleAction, Settlement},
};
use quipu_metadata::{BrokerError, PushTarget, Topic};
use quipu_model::PartitionId;
use quipu_proto::peer::v1::{AlterGroup, change_request::Change};
use quipu_transport::tls::HttpEndpoint;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, sleep, sleep_until},
};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{
    messages::{QueueMember, QueueMessage, QueueName, QueueProgress},
    push_failures::PushFailures,
    push_pause::{MAX_RETRY_AFTER, Pause},
    queues::Queues,
    webhook::webhook_headers,
};

/// The maximum number of concurrent requests of a subscription on one node.
const MAX_REQUESTS: usize = 16;
/// The delay before a partition that is starting or unavailable is tried again.
const RETRY_BACKOFF: Duration = Duration::from_millis(250);
/// How long a stopping node waits for a response before it requeues the message.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node sends nothing after status 410. The metadata disables the subscription sooner,
/// unless it cannot be changed.
const GONE_PAUSE: Duration = Duration::from_secs(60);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct Pusher {
    queues: Arc<Queues>,
    /// Only its name and its id are used, so it may be outdated.
    topic: Arc<Topic>,
    pub(crate) queue: QueueName,
    member: MemberId,
    pub target: Arc<PushTarget>,
    endpoint: HttpEndpoint,
    slots: Arc<Semaphore>,
    pause: Mutex<Pause>,
    warned_at: Mutex<Option<Instant>>,
    pub(crate) failures: Arc<PushFailures>,
}

/// The result of a search for messages.
enum Search {
    Delivering,
    /// There were no messages. `None` means that the search is incomplete.
    Empty(Option<QueueProgress>),
}

impl Pusher {
    pub(crate) fn new(
        queues: &Arc<Queues>,
        topic: &Arc<Topic>,
        group: &GroupId,
        target: &Arc<PushTarget>,
        replaced: Option<&Self>,
    ) -> Self {
        let cluster_ca = queues.cluster_ca.clone();
        Self {
            queues: Arc::clone(queues),
            topic: Arc::clone(topic),
            queue: QueueName {
                topic: topic.name.clone(),
                group: group.clone(),
            },
            member: MemberId::generate(&format!("push-{}", queues.node.id)),
            target: Arc::clone(target),
            endpoint: HttpEndpoint::new(target.url.clone(), cluster_ca),
            // The requests of the replaced pusher continue, so they still count.
            slots: replaced.map_or_else(
                || Arc::new(Semaphore::new(MAX_REQUESTS)),
                |it| Arc::clone(&it.slots),
            ),
            pause: Mutex::default(),
            warned_at: Mutex::default(),
            failures: Arc::default(),
        }
    }

    /// Takes messages from a partition until the guard is dropped. Requests in flight continue.
    pub(crate) fn start(self: &Arc<Self>, partition: PartitionId) -> DropGuard {
        let stop = self.queues.push_stop.child_token();
        self.spawn(Box::pin(Arc::clone(self).run(partition, stop.clone())));
        stop.drop_guard()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        let owned = self.queues.node.tasks.own("push subscription", task);
        self.queues.push_tasks.spawn(owned);
    }

    async fn run(self: Arc<Self>, partition: PartitionId, stop: CancellationToken) {
        let topic = self.queue.topic.as_str();
        while let Some(Some(slots)) = stop.run_until_cancelled(self.free_slots(partition)).await {
            // This must not be cancelled, because messages would stay locked.
            match Box::pin(self.take(partition, slots)).await {
                Ok(Search::Delivering) => {}
                Ok(Search::Empty(seen)) => {
                    let changed = self.queues.queue_changed(topic, partition, seen);
                    stop.run_until_cancelled(changed).await;
                }
                Err(error) => {
                    tracing::debug!(topic, %partition, group = %self.queue.group, %error, "a push subscription waits for its partition");
                    stop.run_until_cancelled(sleep(RETRY_BACKOFF)).await;
                }
            }
        }
    }

    /// Waits until this node leads the partition and has a free slot. Returns all free slots.
    async fn free_slots(&self, partition: PartitionId) -> Option<OwnedSemaphorePermit> {
        while self.wait_for_leadership(partition).await.is_none() {
            sleep(RETRY_BACKOFF).await;
        }
        let mut slots = Arc::clone(&self.slots).acquire_owned().await.ok()?;
        let paused_until = || self.pause.lock().until();
        while let Some(until) = paused_until() {
            // The slots are shared with the pusher of the subscription's next URL.
            drop(slots);
            sleep_until(until).await;
            slots = Arc::clone(&self.slots).acquire_owned().await.ok()?;
        }
        while let Ok(slot) = Arc::clone(&self.slots).try_acquire_owned() {
            slots.merge(slot);
        }
        Some(slots)
    }

    /// Returns `None` if the replica has not started, or if it stops.
    async fn wait_for_leadership(&self, partition: PartitionId) -> Option<()> {
        let found = self
            .queues
            .node
            .find(self.queue.topic.as_str(), partition)
            .ok()?;
        let (mut leadership, node) = (found.running.partition.leadership(), self.queues.node.id);
        let leading = async {
            let led = leadership.wait_for(|now| now.leader == Some(node)).await;
            led.ok().map(drop)
        };
        found.running.stopped.run_until_cancelled(leading).await?
    }

    /// Locks at most one message for each slot, and starts to deliver them.
    async fn take(
        self: &Arc<Self>,
        partition: PartitionId,
        mut slots: OwnedSemaphorePermit,
    ) -> Result<Search, BrokerError> {
        let led = self.queues.led_queue(self.topic.key(partition)).await?;
        let lock = self
            .queues
            .group_config(&self.queue.group)
            .queue
            .lock_duration;
        let member = QueueMember {
            queue: self.queue.clone(),
            id: self.member.clone(),
            lock_duration: Some(lock),
            batch_keys: false,
        };
        let progress = led.progress();
        let messages = match led
            .take(&member, slots.num_permits() as u32, Retries::Together)
            .await?
        {
            Some(messages) if !messages.is_empty() => messages,
            complete => return Ok(Search::Empty(complete.map(|_| progress))),
        };
        for message in messages {
            let (pusher, slot) = (Arc::clone(self), slots.split(1));
            self.spawn(Box::pin(async move {
                // The other half of the lock is left for the settlement.
                pusher.deliver(message, lock / 2).await;
                drop(slot);
            }));
        }
        Ok(Search::Delivering)
    }

    async fn deliver(&self, message: QueueMessage, limit: Duration) {
        let draining = async {
            self.queues.push_stop.cancelled().await;
            sleep(DRAIN_TIMEOUT).await;
        };
        let action = tokio::select! {
            action = self.post(&message, limit) => action,
            () = draining => SettleAction::Requeue,
        };
        let receipt = message.receipt;
        // After an error, the lock expires and the message is delivered again.
        self.queues
            .settle(
                &self.queue,
                &self.member,
                vec![Settlement { receipt, action }],
            )
            .await;
    }

    /// The cause of a failure contains neither the URL nor the body of the response, because the
    /// readers of dead letters may have no right to them.
    async fn post(&self, message: &QueueMessage, limit: Duration) -> SettleAction {
        let now = self.queues.node.now();
        let data = self.queues.node.table.replica(quipu_model::PartitionKey {
            topic: self.topic.id,
            partition: message.receipt.partition,
        });
        let headers = webhook_headers(
            &self.topic,
            data.as_ref(),
            message,
            &self.target.secret,
            now,
        );
        let body = message.record.value.clone().unwrap_or_default();
        let now = UNIX_EPOCH + Duration::from_millis(now.get().unsigned_abs());
        let posted = self.endpoint.post(&headers, &body, limit, now).await;
        if let Ok(posted) = posted {
            self.pause.lock().on_response(posted);
        }
        let (cause, requested) = match posted {
            Ok(posted) if posted.status.is_success() => {
                self.failures.clear();
                return SettleAction::Accept;
            }
            Ok(posted) if posted.status == StatusCode::GONE => {
                self.disable().await;
                return SettleAction::Requeue;
            }
            Ok(posted) => (
                format!("the endpoint responded with HTTP status {}", posted.status),
                posted.retry_after,
            ),
            Err(error) => (format!("the request to the endpoint failed: {error}"), None),
        };
        self.failures.count(&self.queue, &cause);
        let mut warned_at = self.warned_at.lock();
        if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *warned_at = Some(Instant::now());
            tracing::warn!(topic = %self.queue.topic, group = %self.queue.group, error = %cause, "a push subscription could not deliver a message");
        }
        let config = self.queues.group_config(&self.queue.group);
        let mut backoff = config
            .queue
            .backoff
            .iter()
            .take(usize::from(message.failures) + 1);
        let backoff = backoff.next_back().copied().unwrap_or_default();
        let delay = requested.map(|delay| delay.min(MAX_RETRY_AFTER));
        let delay = delay.filter(|delay| *delay > backoff);
        SettleAction::Retry { delay, cause }
    }

    /// Stops the subscription on all nodes, because its endpoint is gone. The messages stay.
    async fn disable(&self) {
        {
            let mut pause = self.pause.lock();
            let is_first = pause.until().is_none();
            pause.extend(GONE_PAUSE);
            if !is_first {
                return;
            }
        }
        let (topic, group) = (&self.queue.topic, self.queue.group.as_str());
        tracing::warn!(%topic, group, "a push subscription is disabled, because its endpoint responded with HTTP status 410: enable it with `quipu push create`, or delete it");
        let change = Change::AlterGroup(AlterGroup {
            group: self.queue.group.to_string(),
            set: self.target.disabled(self.topic.id),
            reset: Vec::new(),
        });
        if let Ok(controller) = self.queues.node.controller() {
            // After an error, the next response with this status repeats the change.
            let _ = controller.change(change).await;
        }
    }
}
