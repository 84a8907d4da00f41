//! Performs the operations of the queue API on the leader of a partition.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use quipu_coordinator::{
    group::{GroupId, MemberId},
    queue::{OffsetRange, QueueError, Retries, Settle},
};
use quipu_model::{Offset, PartitionId, TimestampMs};
use quipu_proto::{
    peer::v1::{self as peer, AppendBatch, QueueReply, queue_call::Operation},
    v1,
};
use quipu_replication::Acks;

use super::{LedQueue, QueueProgress, loading_error};
use crate::{
    core::{Core, Payload, Produce},
    error::BrokerError,
    queues::{QueueLength, QueueName, Settlement, encode_pending, record_bytes},
};

/// The maximum time for which a request waits for records before it checks the partition again.
const MAX_WAIT: Duration = Duration::from_secs(5);
const MAX_PENDING_RANGES: usize = 1000;

impl Core {
    /// Performs an operation in a partition that this node leads.
    ///
    /// # Errors
    /// Returns an error if the operation fails or this node is not the leader.
    pub(crate) fn perform<'a>(
        self: &'a Arc<Self>,
        name: &'a QueueName,
        partition: PartitionId,
        operation: Operation,
    ) -> BoxFuture<'a, Result<QueueReply, BrokerError>> {
        Box::pin(async move {
            let (topic, group) = (name.topic.as_str(), &name.group);
            self.check_metadata(name, partition, &operation)?;
            let led = || self.led_queue(topic, partition);
            let mut reply = QueueReply::default();
            match operation {
                Operation::Open(open) => {
                    led()
                        .await?
                        .open(group, open.start_offset.map(Offset::new))
                        .await?
                }
                Operation::Take(take) => {
                    let (led, member) = (led().await?, take.member.unwrap_or_default().try_into()?);
                    let QueueProgress {
                        high_watermark,
                        available,
                    } = led.progress();
                    let retries = match take.withholds_retries {
                        true => Retries::Withheld,
                        false => Retries::Separated,
                    };
                    let taken = led.take(&member, take.max_messages, retries).await?;
                    let has_retries = taken.iter().flatten().any(|it| it.failures > 0);
                    if has_retries || take.held_last_attempt {
                        // An error must not discard the messages, which are locked.
                        let holds = led.holds_last_attempt(&member).await;
                        reply.holds_last_attempt = holds.unwrap_or(false);
                    }
                    if let Some(messages) = taken {
                        let sizes = messages.iter().map(|it| record_bytes(&it.record));
                        led.traffic.fetched(sizes.sum());
                        reply.messages = messages.into_iter().map(Into::into).collect();
                        reply.progress = Some(peer::QueueProgress {
                            high_watermark: high_watermark.get(),
                            available,
                        });
                    }
                }
                Operation::Wait(seen) => {
                    let seen = QueueProgress {
                        high_watermark: Offset::new(seen.high_watermark),
                        available: seen.available,
                    };
                    let _ = tokio::time::timeout(
                        MAX_WAIT,
                        self.queue_changed(topic, partition, Some(seen)),
                    )
                    .await;
                }
                Operation::Settle(request) => {
                    reply.settle_errors = led().await?.settle(group.clone(), request).await?
                }
                Operation::Claim(claim) => {
                    let member = claim.member.unwrap_or_default().try_into()?;
                    let claimed = led()
                        .await?
                        .claim(member, Offset::new(claim.offset))
                        .await?;
                    reply.messages = claimed.into_iter().map(Into::into).collect();
                }
                Operation::ListPending(from) => {
                    reply.pending = led()
                        .await?
                        .pending(group.clone(), Offset::new(from))
                        .await?
                }
                Operation::Describe(all) => {
                    let lengths = led()
                        .await?
                        .lengths(Some(group).filter(|_| !all))
                        .await?
                        .into_iter();
                    reply.lengths = lengths
                        .map(|(group, length)| (group.as_str().to_owned(), length.into()))
                        .collect();
                }
                Operation::Purge(deletes) => led().await?.purge(group.clone(), deletes).await?,
                Operation::Append(append) => {
                    reply.base_offset = self.append_here(topic, partition, append).await?.get()
                }
                Operation::UpdateSchedules(update) => {
                    reply.schedules = led().await?.update_schedules(group, update.delete).await?
                }
            }
            Ok(reply)
        })
    }

    /// Checks that this node has applied the metadata that the sender of an operation has seen.
    fn check_metadata(
        &self,
        name: &QueueName,
        partition: PartitionId,
        operation: &Operation,
    ) -> Result<(), BrokerError> {
        let image = self.metadata.image();
        let is_queue = || {
            image
                .topic(&name.topic)
                .is_some_and(|topic| image.group_configs.is_queue(topic.id, &name.group))
        };
        let is_current = match operation {
            Operation::Open(_) => image.group_configs.contains(&name.group),
            Operation::Take(_) => is_queue(),
            Operation::Purge(true) => !is_queue(),
            _ => true,
        };
        is_current
            .then_some(())
            .ok_or_else(|| loading_error(name.topic.as_str(), partition))
    }

    async fn append_here(
        self: &Arc<Self>,
        topic: &str,
        partition: PartitionId,
        append: AppendBatch,
    ) -> Result<Offset, BrokerError> {
        let payload = match append.is_forwarded {
            true => Payload::Forwarded(append.batch),
            false => Payload::Encoded(append.batch),
        };
        let prepared = self.prepare(Produce {
            topic,
            partition,
            acks: Acks::All,
            timeout: None,
            payload,
        })?;
        Ok(prepared.append().await?.base_offset.unwrap_or_default())
    }
}

impl LedQueue<'_> {
    /// Returns the errors by the index of the settlement.
    async fn settle(
        &self,
        group: GroupId,
        request: v1::SettleRequest,
    ) -> Result<HashMap<u32, v1::Error>, BrokerError> {
        let member = MemberId::new(&request.member_id)?;
        let mut requests = Vec::with_capacity(request.settlements.len());
        for settlement in request.settlements {
            let Settlement { receipt, action } = settlement.try_into()?;
            requests.push(Settle {
                offset: receipt.offset,
                delivery: receipt.delivery,
                action,
            });
        }
        let settling = self.queue.call(move |queues, now, effects| {
            queues.settle(now, &group, &member, &requests, effects)
        });
        let results = (0..).zip(settling.await??);
        Ok(results
            .filter_map(|(index, result)| Some((index, BrokerError::from(result.err()?).into())))
            .collect())
    }

    async fn pending(
        &self,
        group: GroupId,
        from: Offset,
    ) -> Result<Vec<v1::PendingRange>, BrokerError> {
        let listing = self
            .queue
            .call(move |queues, now, _| queues.pending(now, &group, from, MAX_PENDING_RANGES));
        // The group does not exist in a partition that no member has read.
        Ok(listing
            .await?
            .unwrap_or_default()
            .into_iter()
            .map(encode_pending)
            .collect())
    }

    async fn purge(&self, group: GroupId, deletes: bool) -> Result<(), BrokerError> {
        let data = self.data.clone();
        let purging = self.queue.call(move |queues, now, effects| {
            let end = *data.high_watermark().borrow();
            if deletes && queues.describe(&group)?.dead > 0 {
                return Err(QueueError::DeadLettersPending(group));
            }
            queues.purge(now, &group, OffsetRange::new(Offset::ZERO, end), effects)?;
            if deletes {
                queues.delete(now, &group, effects)?;
            }
            Ok(())
        });
        match purging.await? {
            Err(QueueError::UnknownGroup(_)) => Ok(()),
            purged => Ok(purged?),
        }
    }

    /// Returns the groups of the partition. If the partition was added to a topic with queues,
    /// creates their groups first.
    pub(super) async fn groups(&self) -> Result<Vec<GroupId>, BrokerError> {
        let (metadata, topic, start) = (
            Arc::clone(&self.core.metadata),
            self.topic.id,
            self.data.start_offset(),
        );
        let listing = self.queue.prepare(move |queues, now, effects| {
            for group in metadata.image().group_configs.queues_of(topic) {
                queues.create(now, group, start, effects)?;
            }
            Ok(queues.groups().map(|(id, _)| id.clone()).collect())
        });
        listing.await?
    }

    /// Returns the length of one group, or of all groups.
    pub(super) async fn lengths(
        &self,
        only: Option<&GroupId>,
    ) -> Result<Vec<(GroupId, QueueLength)>, BrokerError> {
        let mut lengths = Vec::new();
        for group in self.groups().await? {
            if only.is_some_and(|only| *only != group) {
                continue;
            }
            self.catch_up(&group).await?;
            self.core.skip_gaps(&self.data, &self.queue, &group).await?;
            let own = group.clone();
            let Ok(view) = self
                .queue
                .call(move |queues, _, _| queues.describe(&own))
                .await?
            else {
                continue;
            };
            let end = self.readable_end(&group);
            let rest = [OffsetRange::new(
                view.oldest.max(self.data.start_offset()),
                end,
            )];
            let oldest = self
                .core
                .queues
                .pages
                .read(&self.data, self.isolation(&group), &rest, 0)
                .await?
                .records
                .pop();
            let oldest = oldest
                .map(|record| record.timestamp)
                .filter(|it| *it != TimestampMs::NONE);
            lengths.push((
                group,
                QueueLength {
                    oldest,
                    ..QueueLength::of(&view, end)
                },
            ));
        }
        Ok(lengths)
    }
}
