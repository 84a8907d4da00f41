//! Receives the messages of a queue from all partitions of its topic.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    sync::Arc,
    time::Duration,
};

use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use quipu_coordinator::queue::{Retries, SettleAction, Settlement};
use quipu_metadata::{BrokerError, Reason, Traffic};
use quipu_model::{PartitionId, PartitionKey};
use quipu_node::{ClientMemory, MemoryPermit, QuotaClient, is_transient};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::task::AbortOnDropHandle;

use crate::{
    acquire::MAX_TAKE_BYTES,
    led::STATE_POLL_INTERVAL,
    messages::{QueueMember, QueueMessage, QueueProgress, check_lock_duration},
    operations::{Delivery, Take, Wait},
    pages::record_bytes,
    peer::QueueCall,
    queues::Queues,
};

/// The maximum number of messages that a member takes at once.
const MAX_MESSAGES: u32 = 4096;
/// The time after which a receiver gives up if no partition can be reached.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Messages of one partition.
#[derive(Debug, Default)]
pub struct Taken {
    pub messages: Vec<QueueMessage>,
    /// The memory of the response. Keep it until the messages are sent.
    pub memory: Option<MemoryPermit>,
    /// Set without messages, if a corrupt partition may have some.
    damage: Option<BrokerError>,
}

impl Taken {
    /// # Errors
    /// Returns an error if the queue only looks empty, because one of its partitions is corrupt.
    pub fn unless_damaged(mut self) -> Result<Self, BrokerError> {
        let damage = self.damage.take();
        damage.map_or(Ok(self), Err)
    }
}

/// Locks messages for one member. It visits the partitions in turn, whichever nodes lead them.
pub struct QueueReceiver {
    queues: Arc<Queues>,
    member: QueueMember,
    client: QuotaClient,
    memory: ClientMemory,
    partitions: u32,
    /// The partitions that may have messages.
    candidates: VecDeque<PartitionId>,
    /// The other partitions. Each future resolves when its partition may have messages again.
    idle: FuturesUnordered<BoxFuture<'static, PartitionId>>,
    /// The partition in which the member holds a message on its last attempt.
    last_attempt_in: Option<PartitionId>,
    throttled_until: Instant,
    /// The time since which all requests have failed.
    failing_since: Option<Instant>,
    /// The partitions whose last request found their only copy corrupt.
    damaged: BTreeMap<PartitionId, BrokerError>,
}

impl fmt::Debug for QueueReceiver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QueueReceiver")
            .field("member", &self.member)
            .finish_non_exhaustive()
    }
}

impl QueueReceiver {
    pub fn new(
        queues: Arc<Queues>,
        member: QueueMember,
        client: QuotaClient,
        memory: ClientMemory,
    ) -> Result<Self, BrokerError> {
        check_lock_duration(member.lock_duration)?;
        let throttled_until =
            Instant::now() + queues.fetcher.quotas.throttle_time(&client, Traffic::Fetch);
        let mut receiver = Self {
            queues,
            member,
            client,
            memory,
            partitions: 0,
            candidates: VecDeque::new(),
            idle: FuturesUnordered::new(),
            last_attempt_in: None,
            throttled_until,
            failing_since: None,
            damaged: BTreeMap::new(),
        };
        receiver.find_partitions()?;
        // Short-lived receivers must not all prefer the first partition.
        receiver.candidates.rotate_left(rand::random_range(
            0..=receiver.candidates.len().saturating_sub(1),
        ));
        Ok(receiver)
    }

    fn find_partitions(&mut self) -> Result<(), BrokerError> {
        let queue = &self.member.queue;
        let topic = self.queues.queue_topic(queue)?;
        let partitions = topic.assignments.len() as u32;
        if !self
            .queues
            .node
            .metadata
            .image()
            .group_configs
            .is_queue(topic.id, &queue.group)
        {
            return Err(queue.unknown_error());
        }
        self.candidates
            .extend((self.partitions..partitions).map(PartitionId::new));
        self.partitions = partitions;
        Ok(())
    }

    /// Resolves when [`QueueReceiver::take`] may find messages. This method is cancel safe.
    pub async fn ready(&mut self) {
        if self.throttled_until > Instant::now() {
            sleep_until(self.throttled_until).await;
        }
        if self.candidates.is_empty() {
            self.candidates.extend(self.idle.next().await);
        }
        while let Some(Some(partition)) = self.idle.next().now_or_never() {
            self.candidates.push_front(partition);
        }
    }

    /// Locks messages in the next partition that has any, and charges them to the client's quota.
    /// Does not wait for messages. If the future is dropped, messages may stay locked until their
    /// locks expire.
    ///
    /// # Errors
    /// Returns an error if the queue no longer exists, or if all its partitions are corrupt or have
    /// been unreachable for 10 seconds.
    pub async fn take(&mut self, max_messages: u32) -> Result<Taken, BrokerError> {
        self.find_partitions()?;
        // Locks must not expire while the response waits for memory.
        drop(
            self.memory
                .reserve_for_response(MAX_TAKE_BYTES.min(self.memory.response_room()))
                .await?,
        );
        // The partition stays a candidate during the request, because the future may be dropped.
        while let Some(&partition) = self.candidates.front() {
            let held_last_attempt = self.last_attempt_in == Some(partition);
            let take = Take {
                member: &self.member,
                max_messages: max_messages.min(MAX_MESSAGES),
                retries: if self.last_attempt_in.is_some() && !held_last_attempt {
                    Retries::Withheld
                } else {
                    Retries::Separated
                },
                held_last_attempt,
            };
            let (node, topic) = (&self.queues.node, &self.member.queue.topic);
            let key = node.partition_key(topic.as_str(), partition.get())?;
            let started = Instant::now();
            let reply = match node.try_on_leader(key, QueueCall(&self.queues, take)).await {
                Ok(reply) => {
                    self.failing_since = None;
                    self.damaged.remove(&partition);
                    reply
                }
                Err(error) => {
                    self.pass_over(partition, started, error)?;
                    Delivery::default()
                }
            };
            if reply.holds_last_attempt {
                self.last_attempt_in = Some(partition);
            } else if held_last_attempt {
                self.end_last_attempt();
            }
            if !reply.messages.is_empty() {
                self.candidates.rotate_left(1);
                return self.charge(reply.messages, started).await;
            }
            let changed = self.changed(key, reply.progress);
            self.candidates.pop_front();
            self.idle.push(changed.map(move |()| partition).boxed());
        }
        Ok(Taken {
            damage: self.damaged.values().next().cloned(),
            ..Taken::default()
        })
    }

    /// Notes that the first candidate has failed, which must not stop the other partitions.
    ///
    /// # Errors
    /// Returns the error if the client must learn of it.
    fn pass_over(
        &mut self,
        partition: PartitionId,
        started: Instant,
        error: BrokerError,
    ) -> Result<(), BrokerError> {
        let may_continue = if error.reason == Reason::PartitionDamaged {
            self.damaged.insert(partition, error.clone());
            self.damaged.len() < self.partitions as usize
        } else {
            is_transient(&error)
        };
        if may_continue && self.failing_since.get_or_insert(started).elapsed() < OUTAGE_TIMEOUT {
            return Ok(());
        }
        self.candidates.rotate_left(1);
        Err(error)
    }

    /// Makes all partitions candidates, because they may have withheld messages.
    fn end_last_attempt(&mut self) {
        self.idle.clear();
        let first = self.last_attempt_in.take().unwrap_or_default().get();
        let partitions = (first..self.partitions).chain(0..first);
        self.candidates = partitions.map(PartitionId::new).collect();
    }

    /// Returns messages that were not sent, so that they do not count as failed deliveries.
    pub async fn requeue(&mut self, taken: Taken) {
        let settlements = taken.messages.iter().map(|message| Settlement {
            receipt: message.receipt,
            action: SettleAction::Requeue,
        });
        // After an error, the locks expire.
        self.queues
            .settle(&self.member.queue, &self.member.id, settlements.collect())
            .await;
    }

    async fn charge(
        &mut self,
        messages: Vec<QueueMessage>,
        started: Instant,
    ) -> Result<Taken, BrokerError> {
        let bytes: usize = messages
            .iter()
            .map(|message| record_bytes(&message.record))
            .sum();
        self.queues
            .fetcher
            .metrics
            .fetched(started.elapsed(), bytes as u64);
        self.throttled_until = Instant::now()
            + self
                .queues
                .fetcher
                .quotas
                .charge(&self.client, Traffic::Fetch, bytes);
        let memory = self
            .memory
            .reserve_for_response(bytes.min(MAX_TAKE_BYTES))
            .await?;
        Ok(Taken {
            messages,
            memory: Some(memory),
            damage: None,
        })
    }

    /// Returns a future that resolves when a partition may have more messages. All receivers of the
    /// node share one request to the leader.
    fn changed(&self, key: PartitionKey, seen: Option<QueueProgress>) -> BoxFuture<'static, ()> {
        let Some(seen) = seen else {
            return sleep(STATE_POLL_INTERVAL).boxed();
        };
        let queues = Arc::clone(&self.queues);
        let mut waits = self.queues.waits.lock();
        let known = waits.get(&key).filter(|(progress, _)| *progress == seen);
        if let Some(wait) = known
            .and_then(|(_, wait)| wait.upgrade())
            .filter(|wait| wait.peek().is_none())
        {
            return wait.boxed();
        }
        let wait = async move {
            let call = QueueCall(&queues, Wait { seen });
            // The next `take` reports the error.
            if queues.node.try_on_leader(key, call).await.is_err() {
                sleep(STATE_POLL_INTERVAL).await;
            }
        };
        // If the client has no credit, the receiver stops polling this future. The request
        // therefore runs in its own task.
        let wait = AbortOnDropHandle::new(tokio::spawn(wait))
            .map(drop)
            .boxed()
            .shared();
        if waits.len() == waits.capacity() {
            waits.retain(|_, (_, wait)| wait.upgrade().is_some());
        }
        waits.extend(wait.downgrade().map(|wait| (key, (seen, wait))));
        wait.boxed()
    }
}
