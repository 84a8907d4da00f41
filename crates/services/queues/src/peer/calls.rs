//! The messages of operations and their replies.

use futures::future::BoxFuture;
use quipu_coordinator::{group::GroupId, queue::Retries};
use quipu_metadata::BrokerError;
use quipu_model::{NodeId, Offset, PartitionKey};
use quipu_proto::{
    peer::v1::{
        self as peer, QueueCall, QueueReply, queue_call::Operation as Call,
        queues_client::QueuesClient,
    },
    v1,
};

use crate::{
    messages::{BatchSource, Cron, QueueProgress},
    operations::{
        Append, Claim, Delete, Delivery, Describe, ListPending, Open, Operation, Place, Purge,
        Settle, Take, UpdateSchedules, Wait,
    },
    queues::Queues,
    wire::{decode_pending, encode_pending, encode_settlement},
};

/// An operation that a node can send to another one.
pub(crate) trait Remote: Operation {
    /// Returns the group, if the operation has one, and the message.
    fn encode(&self) -> (Option<&GroupId>, Call);
    fn decode_reply(&self, reply: QueueReply) -> Result<Self::Reply, BrokerError>;
    fn encode_reply(reply: Self::Reply) -> QueueReply;
}

impl Queues {
    /// Sends an operation to another node once.
    pub(crate) async fn on_peer<O: Remote>(
        &self,
        key: PartitionKey,
        leader: Option<NodeId>,
        at: Place<'_>,
        operation: &O,
    ) -> Result<O::Reply, BrokerError> {
        let (group, call) = operation.encode();
        let queue = v1::QueueName {
            topic: at.topic.to_owned(),
            group: group.map_or("", GroupId::as_str).to_owned(),
        };
        let call = QueueCall {
            queue: Some(queue),
            partition: at.partition.get(),
            operation: Some(call),
            topic_id: key.topic.as_bytes().to_vec().into(),
        };
        operation.decode_reply(self.call(key, leader, call).await?)
    }

    fn call(
        &self,
        key: PartitionKey,
        leader: Option<NodeId>,
        call: QueueCall,
    ) -> BoxFuture<'_, Result<QueueReply, BrokerError>> {
        Box::pin(async move {
            let send = |channel| async {
                QueuesClient::new(channel)
                    .max_decoding_message_size(usize::MAX)
                    .call(call)
                    .await
            };
            let mut reply = self.node.call_leader(key, leader, send).await?;
            reply
                .error
                .take()
                .map_or(Ok(reply), |error| Err(error.into()))
        })
    }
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

impl Remote for Open<'_> {
    fn encode(&self) -> (Option<&GroupId>, Call) {
        let start_offset = self.start.map(Offset::get);
        (
            Some(self.group),
            Call::Open(peer::OpenQueue { start_offset }),
        )
    }

    fn decode_reply(&self, _: QueueReply) -> Result<Self::Reply, BrokerError> {
        Ok(())
    }

    fn encode_reply((): Self::Reply) -> QueueReply {
        QueueReply::default()
    }
}

impl Remote for Take<'_> {
    fn encode(&self) -> (Option<&GroupId>, Call) {
        let take = peer::TakeMessages {
            member: Some(self.member.into()),
            max_messages: self.max_messages,
            withholds_retries: self.retries == Retries::Withheld,
            held_last_attempt: self.held_last_attempt,
        };
        (Some(&self.member.queue.group), Call::Take(take))
    }

    fn decode_reply(&self, reply: QueueReply) -> Result<Self::Reply, BrokerError> {
        Ok(Delivery {
            messages: reply.messages.into_iter().map(Into::into).collect(),
            progress: reply.progress.map(decode_progress),
            holds_last_attempt: reply.holds_last_attempt,
        })
    }

    fn encode_reply(reply: Self::Reply) -> QueueReply {
        QueueReply {
            messages: reply.messages.into_iter().map(Into::into).collect(),
            progress: reply.progress.map(encode_progress),
            holds_last_attempt: reply.holds_last_attempt,
            ..QueueReply::default()
        }
    }
}

impl Remote for Wait {
    fn encode(&self) -> (Option<&GroupId>, Call) {
        (None, Call::Wait(encode_progress(self.seen)))
    }

    fn decode_reply(&self, _: QueueReply) -> Result<Self::Reply, BrokerError> {
        Ok(())
    }

    fn encode_reply((): Self::Reply) -> QueueReply {
        QueueReply::default()
    }
}

impl Remote for Settle<'_> {
    fn encode(&self) -> (Option<&GroupId>, Call) {
        let request = v1::SettleRequest {
            queue: None,
            member_id: self.member.as_str().to_owned(),
            settlements: self
                .settlements
                .iter()
                .cloned()
                .map(encode_settlement)
                .collect(),
        };
        (Some(self.group), Call::Settle(request))
    }

    fn decode_reply(&self, mut reply: QueueReply) -> Result<Self::Reply, BrokerError> {
        let result = |index| {
            reply
                .settle_errors
                .remove(&index)
                .map_or(Ok(()), |it| Err(it.into()))
        };
        Ok((0..).take(self.settlements.len()).map(result).collect())
    }

    fn encode_reply(results: Self::Reply) -> QueueReply {
        let errors = (0..)
            .zip(results)
            .filter_map(|(index, it)| Some((index, it.err()?.into())));
        QueueReply {
            settle_errors: errors.collect(),
            ..QueueReply::default()
        }
    }
}

impl Remote for Claim<'_> {
    fn encode(&self) -> (Option<&GroupId>, Call) {
        // The leader takes the partition from the call.
        let claim = v1::ClaimRequest {
            member: Some(self.member.into()),
            partition: 0,
            offset: self.offset.get(),
        };
        (Some(&self.member.queue.group), Call::Claim(claim))
    }

    fn decode_reply(&self, mut reply: QueueReply) -> Result<Self::Reply, BrokerError> {
        Ok(reply.messages.pop().map(Into::into))
    }

    fn encode_reply(message: Self::Reply) -> QueueReply {
        QueueReply {
            messages: message.into_iter().map(Into::into).collect(),
            ..QueueReply::default()
        }
    }
}

impl Remote for ListPending<'_> {
    fn encode(&self) -> (Option<&GroupId>, Call) {
        (Some(self.group), Call::ListPending(self.from.get()))
    }

    fn decode_reply(&self, reply: QueueReply) -> Result<Self::Reply, BrokerError> {
        reply.pending.into_iter().map(decode_pending).collect()
    }

    fn encode_reply(pending: Self::Reply) -> QueueReply {
        QueueReply {
            pending: pending.into_iter().map(encode_pending).collect(),
            ..QueueReply::default()
        }
    }
}

impl Remote for Describe<'_> {
    fn encode(&self) -> (Option<&GroupId>, Call) {
        (self.only, Call::Describe(self.only.is_none()))
    }

    fn decode_reply(&self, reply: QueueReply) -> Result<Self::Reply, BrokerError> {
        let lengths = reply.lengths.into_iter();
        lengths
            .map(|(group, length)| Ok((GroupId::new(&group)?, length.into())))
            .collect()
    }

    fn encode_reply(lengths: Self::Reply) -> QueueReply {
        let lengths = lengths
            .into_iter()
            .map(|(group, length)| (group.to_string(), length.into()));
        QueueReply {
            lengths: lengths.collect(),
            ..QueueReply::default()
        }
    }
}

impl Remote for Purge<'_> {
    fn encode(&self) -> (Option<&GroupId>, Call) {
        (Some(self.group), Call::Purge(false))
    }

    fn decode_reply(&self, _: QueueReply) -> Result<Self::Reply, BrokerError> {
        Ok(())
    }

    fn encode_reply((): Self::Reply) -> QueueReply {
        QueueReply::default()
    }
}

impl Remote for Delete<'_> {
    fn encode(&self) -> (Option<&GroupId>, Call) {
        (Some(self.group), Call::Purge(true))
    }

    fn decode_reply(&self, _: QueueReply) -> Result<Self::Reply, BrokerError> {
        Ok(())
    }

    fn encode_reply((): Self::Reply) -> QueueReply {
        QueueReply::default()
    }
}

impl Remote for Append {
    fn encode(&self) -> (Option<&GroupId>, Call) {
        let append = peer::AppendBatch {
            batch: self.batch.clone(),
            is_forwarded: self.source == BatchSource::Forwarded,
        };
        (None, Call::Append(append))
    }

    fn decode_reply(&self, reply: QueueReply) -> Result<Self::Reply, BrokerError> {
        Ok(Offset::new(reply.base_offset))
    }

    fn encode_reply(offset: Self::Reply) -> QueueReply {
        QueueReply {
            base_offset: offset.get(),
            ..QueueReply::default()
        }
    }
}

impl Remote for UpdateSchedules<'_> {
    fn encode(&self) -> (Option<&GroupId>, Call) {
        let delete = self.delete.clone();
        (
            Some(self.group),
            Call::UpdateSchedules(peer::UpdateSchedules { delete }),
        )
    }

    fn decode_reply(&self, reply: QueueReply) -> Result<Self::Reply, BrokerError> {
        let decode = |v1::Cron { name, expression }| Cron { name, expression };
        Ok(reply.schedules.into_iter().map(decode).collect())
    }

    fn encode_reply(schedules: Self::Reply) -> QueueReply {
        let encode = |Cron { name, expression }| v1::Cron { name, expression };
        QueueReply {
            schedules: schedules.into_iter().map(encode).collect(),
            ..QueueReply::default()
        }
    }
}
