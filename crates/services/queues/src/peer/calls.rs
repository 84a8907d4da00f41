//! The messages of operations and their replies.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use quipu_coordinator::{
    group::GroupId,
    queue::{PendingRecords, Retries},
};
use quipu_metadata::BrokerError;
use quipu_model::{Offset, PartitionKey, RecordBatch, batch::Record};
use quipu_node::{LeaderCall, Payload, PeerChannel, PeerReply, PeerService, Remote, WireReply};
use quipu_proto::{
    peer::v1::{
        self as peer, QueueReply, queue_call::Operation as Call, queues_client::QueuesClient,
    },
    v1,
};

use crate::{
    messages::{Cron, Finished, QueueLength, QueueMessage, QueueProgress, StoredCron},
    operations::{
        CancelScheduled, Claim, Delete, Delivery, Describe, ListFinished, ListPending,
        ListScheduled, Open, Operation, Purge, RedriveLetters, Remove, Settle, Take,
        UpdateSchedules, Wait,
    },
    queues::Queues,
    wire::{
        decode_pending, decode_range, encode_pending, encode_range, encode_record,
        encode_settlement,
    },
};

impl PeerService for Queues {
    /// It lacks the topic and the partition.
    type Call = peer::QueueCall;
    type Reply = QueueReply;

    fn take_error(reply: &mut QueueReply) -> Option<v1::Error> {
        reply.error.take()
    }
}

fn message(group: Option<&GroupId>, call: Call) -> peer::QueueCall {
    peer::QueueCall {
        queue: Some(v1::QueueName {
            topic: String::new(),
            group: group.map_or("", GroupId::as_str).to_owned(),
        }),
        operation: Some(call),
        ..peer::QueueCall::default()
    }
}

/// An operation for the leader of a partition.
pub(crate) struct QueueCall<'a, O>(pub &'a Arc<Queues>, pub O);

impl<O: Operation> LeaderCall for QueueCall<'_, O> {
    type Reply = O::Reply;
    const IS_IDEMPOTENT: bool = O::IS_IDEMPOTENT;

    async fn perform(&self, key: PartitionKey) -> Result<O::Reply, BrokerError> {
        self.1.perform(&self.0.led_queue(key).await?).await
    }

    async fn send(&self, key: PartitionKey, channel: PeerChannel) -> PeerReply<O::Reply> {
        let reply = send(self.0, key, self.1.encode(), channel).await?;
        Ok(reply.and_then(O::Reply::receive))
    }

    fn after_unknown_attempt(reply: O::Reply) -> O::Reply {
        O::after_unknown_attempt(reply)
    }
}

/// Appends the batch of an idempotent producer. The reply is the offset of its first record.
pub(crate) struct Append<'a> {
    pub queues: &'a Queues,
    pub batch: RecordBatch,
    /// Whether the batch has copies of stored records, which must not be refused for their size.
    pub is_forwarded: bool,
}

impl LeaderCall for Append<'_> {
    type Reply = Offset;

    async fn perform(&self, key: PartitionKey) -> Result<Offset, BrokerError> {
        let payload = match self.is_forwarded {
            true => Payload::Forwarded(self.batch.clone()),
            false => Payload::Built(self.batch.clone()),
        };
        let appending = self.queues.appender.append_to(key, payload, self.queues);
        Ok(appending.await?.base_offset.unwrap_or_default())
    }

    async fn send(&self, key: PartitionKey, channel: PeerChannel) -> PeerReply<Offset> {
        let call = Call::Append(peer::AppendBatch {
            batch: self.batch.bytes().clone(),
            is_forwarded: self.is_forwarded,
        });
        let reply = send(self.queues, key, message(None, call), channel).await?;
        Ok(reply.and_then(<Offset as WireReply<Queues>>::receive))
    }
}

async fn send(
    queues: &Queues,
    key: PartitionKey,
    mut call: peer::QueueCall,
    channel: PeerChannel,
) -> PeerReply<QueueReply> {
    let Some(topic) = queues.node.topic_name(key.topic) else {
        return Ok(Err(BrokerError::unknown_topic(&key.topic.to_string())));
    };
    call.queue.get_or_insert_default().topic = topic.to_string();
    call.topic_id = key.topic.as_bytes().to_vec().into();
    call.partition = key.partition.get();
    let mut client = QueuesClient::new(channel).max_decoding_message_size(usize::MAX);
    Ok(Ok(client.call(call).await?.into_inner()))
}

fn encode_progress(progress: QueueProgress) -> peer::QueueProgress {
    peer::QueueProgress {
        high_watermark: progress.high_watermark.get(),
        available: progress.available,
    }
}

pub(super) fn decode_progress(progress: peer::QueueProgress) -> QueueProgress {
    QueueProgress {
        high_watermark: Offset::new(progress.high_watermark),
        available: progress.available,
    }
}

impl Remote<Queues> for Open<'_> {
    fn encode(&self) -> peer::QueueCall {
        let start_offset = self.start.map(Offset::get);
        let open = peer::OpenQueue { start_offset };
        message(Some(self.group), Call::Open(open))
    }
}

impl Remote<Queues> for Take<'_> {
    fn encode(&self) -> peer::QueueCall {
        let take = peer::TakeMessages {
            member: Some(self.member.into()),
            max_messages: self.max_messages,
            withholds_retries: self.retries == Retries::Withheld,
            held_last_attempt: self.held_last_attempt,
        };
        message(Some(&self.member.queue.group), Call::Take(take))
    }
}

impl Remote<Queues> for Wait {
    fn encode(&self) -> peer::QueueCall {
        message(None, Call::Wait(encode_progress(self.seen)))
    }
}

impl Remote<Queues> for Settle<'_> {
    fn encode(&self) -> peer::QueueCall {
        let settlements = self.settlements.iter().cloned();
        let request = v1::SettleRequest {
            queue: None,
            member_id: self.member.as_str().to_owned(),
            settlements: settlements.map(encode_settlement).collect(),
        };
        message(Some(self.group), Call::Settle(request))
    }
}

impl Remote<Queues> for Claim<'_> {
    fn encode(&self) -> peer::QueueCall {
        // The leader takes the partition from the call.
        let claim = v1::ClaimRequest {
            member: Some(self.member.into()),
            partition: 0,
            offset: self.offset.get(),
        };
        message(Some(&self.member.queue.group), Call::Claim(claim))
    }
}

impl Remote<Queues> for ListPending<'_> {
    fn encode(&self) -> peer::QueueCall {
        message(Some(self.group), Call::ListPending(self.from.get()))
    }
}

impl Remote<Queues> for ListFinished<'_> {
    fn encode(&self) -> peer::QueueCall {
        message(Some(self.group), Call::ListFinished(true))
    }
}

impl Remote<Queues> for Remove<'_> {
    fn encode(&self) -> peer::QueueCall {
        let remove = v1::RemoveMessagesRequest {
            ranges: self.ranges.iter().copied().map(encode_range).collect(),
            ..v1::RemoveMessagesRequest::default()
        };
        message(Some(self.group), Call::Remove(remove))
    }
}

impl Remote<Queues> for RedriveLetters<'_> {
    fn encode(&self) -> peer::QueueCall {
        let redrive = v1::RedriveRequest {
            letters: self.letters.iter().cloned().map(Into::into).collect(),
            ..v1::RedriveRequest::default()
        };
        message(Some(self.group), Call::Redrive(redrive))
    }
}

impl Remote<Queues> for Describe<'_> {
    fn encode(&self) -> peer::QueueCall {
        message(self.only, Call::Describe(self.only.is_none()))
    }
}

impl Remote<Queues> for Purge<'_> {
    fn encode(&self) -> peer::QueueCall {
        let resume = self.end.map(|it| Call::ResumePurge(it.get()));
        message(Some(self.group), resume.unwrap_or(Call::Purge(false)))
    }
}

impl Remote<Queues> for Delete<'_> {
    fn encode(&self) -> peer::QueueCall {
        message(Some(self.group), Call::Purge(true))
    }
}

impl Remote<Queues> for UpdateSchedules<'_> {
    fn encode(&self) -> peer::QueueCall {
        let delete = self.delete.clone();
        let update = peer::UpdateSchedules { delete };
        message(Some(self.group), Call::UpdateSchedules(update))
    }
}

impl Remote<Queues> for ListScheduled<'_> {
    fn encode(&self) -> peer::QueueCall {
        message(Some(self.group), Call::ListScheduled(self.from.get()))
    }
}

impl Remote<Queues> for CancelScheduled<'_> {
    fn encode(&self) -> peer::QueueCall {
        message(Some(self.group), Call::CancelScheduled(self.offset.get()))
    }
}

impl WireReply<Queues> for () {
    fn encode(self, _: &mut QueueReply) {}

    fn decode(_: QueueReply) -> Result<Self, BrokerError> {
        Ok(())
    }
}

impl WireReply<Queues> for Offset {
    fn encode(self, reply: &mut QueueReply) {
        reply.base_offset = self.get();
    }

    fn decode(reply: QueueReply) -> Result<Self, BrokerError> {
        Ok(Self::new(reply.base_offset))
    }
}

impl WireReply<Queues> for Option<Offset> {
    fn encode(self, reply: &mut QueueReply) {
        reply.resume_offset = self.map(Offset::get);
    }

    fn decode(reply: QueueReply) -> Result<Self, BrokerError> {
        Ok(reply.resume_offset.map(Offset::new))
    }
}

impl WireReply<Queues> for u64 {
    fn encode(self, reply: &mut QueueReply) {
        reply.removed = self;
    }

    fn decode(reply: QueueReply) -> Result<Self, BrokerError> {
        Ok(reply.removed)
    }
}

impl WireReply<Queues> for Vec<bool> {
    fn encode(self, reply: &mut QueueReply) {
        reply.redriven = self;
    }

    fn decode(reply: QueueReply) -> Result<Self, BrokerError> {
        Ok(reply.redriven)
    }
}

impl WireReply<Queues> for Finished {
    fn encode(self, reply: &mut QueueReply) {
        reply.base_offset = self.high_watermark.get();
        reply.finished = self.ranges.into_iter().map(encode_range).collect();
    }

    fn decode(reply: QueueReply) -> Result<Self, BrokerError> {
        Ok(Self {
            ranges: reply.finished.into_iter().map(decode_range).collect(),
            high_watermark: Offset::new(reply.base_offset),
        })
    }
}

impl WireReply<Queues> for Delivery {
    fn encode(self, reply: &mut QueueReply) {
        reply.messages = self.messages.into_iter().map(Into::into).collect();
        reply.progress = self.progress.map(encode_progress);
        reply.holds_last_attempt = self.holds_last_attempt;
    }

    fn decode(reply: QueueReply) -> Result<Self, BrokerError> {
        Ok(Self {
            messages: reply.messages.into_iter().map(Into::into).collect(),
            progress: reply.progress.map(decode_progress),
            holds_last_attempt: reply.holds_last_attempt,
        })
    }
}

impl WireReply<Queues> for BTreeMap<usize, BrokerError> {
    fn encode(self, reply: &mut QueueReply) {
        let errors = self
            .into_iter()
            .map(|(index, error)| (index as u32, error.into()));
        reply.settle_errors = errors.collect();
    }

    fn decode(reply: QueueReply) -> Result<Self, BrokerError> {
        let errors = reply.settle_errors.into_iter();
        Ok(errors
            .map(|(index, error)| (index as usize, error.into()))
            .collect())
    }
}

impl WireReply<Queues> for Option<QueueMessage> {
    fn encode(self, reply: &mut QueueReply) {
        reply.messages = self.into_iter().map(Into::into).collect();
    }

    fn decode(mut reply: QueueReply) -> Result<Self, BrokerError> {
        Ok(reply.messages.pop().map(Into::into))
    }
}

impl WireReply<Queues> for Vec<PendingRecords> {
    fn encode(self, reply: &mut QueueReply) {
        reply.pending = self.into_iter().map(encode_pending).collect();
    }

    fn decode(reply: QueueReply) -> Result<Self, BrokerError> {
        reply.pending.into_iter().map(decode_pending).collect()
    }
}

impl WireReply<Queues> for Vec<(GroupId, QueueLength)> {
    fn encode(self, reply: &mut QueueReply) {
        let loaded_for = self.iter().filter_map(|it| it.1.loaded_for).min();
        reply.loaded_for_ms = loaded_for.map(|it| it.as_millis() as u64);
        reply.waiting_bytes = self.iter().map(|it| it.1.waiting_bytes).sum();
        let lengths = self.into_iter().map(|it| (it.0.to_string(), it.1.into()));
        reply.lengths = lengths.collect();
    }

    fn decode(reply: QueueReply) -> Result<Self, BrokerError> {
        let decode = |length: v1::QueueLength| QueueLength {
            waiting_bytes: reply.waiting_bytes,
            loaded_for: reply.loaded_for_ms.map(Duration::from_millis),
            ..length.into()
        };
        let lengths = reply.lengths.into_iter();
        lengths
            .map(|(group, length)| Ok((GroupId::new(&group)?, decode(length))))
            .collect()
    }
}

impl WireReply<Queues> for Vec<StoredCron> {
    fn encode(self, reply: &mut QueueReply) {
        for StoredCron { cron, digest } in self {
            let Cron { name, expression } = cron;
            reply
                .schedule_digests
                .extend(digest.map(|it| (name.clone(), it)));
            reply.schedules.push(v1::Cron { name, expression });
        }
    }

    fn decode(reply: QueueReply) -> Result<Self, BrokerError> {
        let decode = |v1::Cron { name, expression }| StoredCron {
            digest: reply.schedule_digests.get(&name).copied(),
            cron: Cron { name, expression },
        };
        Ok(reply.schedules.into_iter().map(decode).collect())
    }
}

impl WireReply<Queues> for Vec<Record> {
    fn encode(self, reply: &mut QueueReply) {
        let encode = |record: Record| v1::QueueMessage {
            receipt: Some(v1::Receipt {
                offset: record.offset.get(),
                ..v1::Receipt::default()
            }),
            record: Some(encode_record(record)),
            ..v1::QueueMessage::default()
        };
        reply.messages = self.into_iter().map(encode).collect();
    }

    fn decode(reply: QueueReply) -> Result<Self, BrokerError> {
        let messages = reply.messages.into_iter();
        Ok(messages.map(|it| QueueMessage::from(it).record).collect())
    }
}
