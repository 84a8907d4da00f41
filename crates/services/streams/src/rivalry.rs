//! Keeps a new stream from sharing its key with a value.
//!
//! The two are created in different logs, so both creators can find the key free. The value wins:
//! its write is acknowledged at once, while a stream has nothing to lose before its first
//! operation. The leader of the stream therefore asks the keyspace before that operation.

use bytes::Bytes;
use quipu_metadata::{BrokerError, Reason, Topic, stream_names::key_of, validate_change};
use quipu_model::{PartitionKey, REDIS_STREAM};
use quipu_node::{LeaderCall, PeerChannel, PeerReply};
use quipu_proto::{
    internal::v1::EntryId,
    peer::v1::{
        KeyCall, WaitAppliedRequest, controller_client::ControllerClient, key_call::Action,
    },
};
use tokio::time::Instant;

use crate::{
    led::Led,
    ledger::Ledger,
    operations::Subject,
    peer::{Call, TIMEOUT},
    streams::{KEYS, Streams},
};

/// The settings of the topic that `XADD` or `MKSTREAM` creates.
pub const NEW_STREAM_SETTINGS: [(&str, &str); 4] = [
    (REDIS_STREAM, "true"),
    ("message.timestamp.type", "LogAppendTime"),
    ("retention.ms", "-1"),
    ("segment.bytes", "67108864"),
];

/// A topic that an operator has configured is not ours to delete, even if it is empty.
fn has_settings_of_new_stream(topic: &Topic) -> bool {
    let has =
        |(name, value): &(&str, &str)| topic.settings.get(*name).is_some_and(|it| it == value);
    NEW_STREAM_SETTINGS.iter().all(has)
}

/// A call that the leader performs only after it has applied the metadata up to `offset`.
struct Informed<C> {
    call: C,
    offset: u64,
}

impl<C: LeaderCall> LeaderCall for Informed<C> {
    type Reply = C::Reply;

    async fn perform(&self, key: PartitionKey) -> Result<C::Reply, BrokerError> {
        self.call.perform(key).await
    }

    async fn send(&self, key: PartitionKey, channel: PeerChannel) -> PeerReply<C::Reply> {
        let request = WaitAppliedRequest {
            offset: self.offset,
            ..WaitAppliedRequest::default()
        };
        let mut controller = ControllerClient::new(channel.clone());
        if controller.wait_applied(request).await?.get_ref().is_behind {
            let message = "the leader of the keyspace lacks the newest metadata: retry shortly";
            return Ok(Err(BrokerError::new(Reason::CoordinatorLoading, message)));
        }
        self.call.send(key, channel).await
    }
}

impl Streams {
    /// Returns whether a value has the key of a stream that this node knows. If not, none gets it
    /// later: the present leader of the keyspace knows the stream, and each later one catches up
    /// with the metadata before its first write.
    async fn has_rival(&self, key: Bytes) -> Result<bool, BrokerError> {
        // A keyspace that is created after the stream starts with that knowledge.
        if !self.knows_keyspace() {
            return Ok(false);
        }
        let read = KeyCall {
            keys: vec![key],
            action: Some(Action::Read(false)),
        };
        let call = Informed {
            call: Call::new(self, Subject::default(), read),
            offset: self.node.metadata.applied().borrow().get(),
        };
        let asking = self.node.on_leader(KEYS, call, Instant::now() + TIMEOUT);
        Ok(asking.await?.iter().any(|it| it.ttl_ms.is_some()))
    }
}

impl Led {
    /// Deletes a stream that has never been used if a value has its key. The operation then
    /// continues as if the stream were missing. An error means that it has not begun.
    pub(crate) async fn yield_to_value(&self, streams: &Streams) -> Result<(), BrokerError> {
        let (node, topic) = (&streams.node, &self.topic.name);
        let Some(key) = key_of(topic).filter(|_| has_settings_of_new_stream(&self.topic)) else {
            return Ok(());
        };
        let yielding = async {
            // No other operation may pass this check and use the stream while this one decides.
            let _alone = self.state.appends.write().await;
            if self.log.partition.end_offset().get() > 0
                || self.peek(|it| it.group_count()).await? > 0
                || !streams.has_rival(key.into()).await?
                // The producers of other protocols are not held back.
                || self.first_unread(EntryId::default()).await?.is_some()
            {
                return Ok(());
            }
            if let Err(refusal) = validate_change(&node.metadata.image(), self.deletion()) {
                let message = format!(
                    "a value has the key of the empty stream {topic}: delete one of them ({})",
                    refusal.message
                );
                return Err(BrokerError::new(Reason::InvalidRequest, message));
            }
            // Without a stored end, a late deletion could meet a stream that is in use.
            self.check_space()?;
            self.state.ledger.handle.call_confirmed(Ledger::end).await?;
            tracing::info!(%topic, "a new stream is deleted, because a value has its key");
            node.controller()?
                .delete_owned(self.deletion(), None)
                .await?;
            node.propagate().await;
            Err(self.expired_error())
        };
        yielding
            .await
            .map_err(|it: BrokerError| BrokerError::new(it.reason, it.message))
    }
}
