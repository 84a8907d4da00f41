//! Keeps a new stream from sharing its key with a value.
//!
//! The two are created in different logs, so both creators can find the key free. The value wins:
//! its write is acknowledged at once, while a stream has nothing to lose before its first
//! operation. The leader of the stream therefore asks the keyspace before that operation.

use quipu_metadata::{BrokerError, Reason, Topic, stream_names::key_of, validate_change};
use quipu_model::REDIS_STREAM;
use quipu_proto::internal::v1::EntryId;

use crate::{led::Led, ledger::Ledger, streams::Streams};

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
                || !streams.keys.has_rival(key.into()).await?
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
