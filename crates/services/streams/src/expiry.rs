//! Ends streams, at their time or before their deletion.
//!
//! The first operation after the time of a stream ends it in the ledger, and deletes its topic. So
//! does the upkeep. The operation then continues as if `DEL` had come before it.

use futures::future::BoxFuture;
use quipu_metadata::{BrokerError, Outcome, Reason, Topic, stream_state_key, validate_change};
use quipu_node::{Owner, StoredBatch};
use quipu_proto::{
    internal::v1::{EntryId, topic_role::Kind},
    peer::v1::{DeleteOwnedTopic, ExpireStream, KeyItem, change_request::Change},
};

use crate::{
    led::Led,
    ledger::Ledger,
    operations::{Operation, Subject, Target},
    streams::{Streams, partition_of},
};

pub(crate) fn deletion_of(topic: &Topic) -> Change {
    Change::DeleteOwnedTopic(DeleteOwnedTopic {
        topic_id: topic.id.as_bytes().to_vec().into(),
        by: Kind::RedisStream.into(),
        reader: String::new(),
    })
}

/// The reply is whether the conditions hold.
impl Operation for ExpireStream {
    type Reply = bool;

    async fn perform(self, at: Target<'_>) -> Result<Self::Reply, BrokerError> {
        let (led, streams) = (at.confirmed().await?, at.streams);
        led.check_space()?;
        streams.node.agreed_time()?;
        if self.expiry.is_some() && led.state.deadline.get().is_none() {
            validate_change(&streams.node.metadata.image(), led.deletion())?;
        }
        let (alone, first_unread) = match self.last_read {
            Some(last) => (
                Some(led.state.appends.write().await),
                led.first_unread(last).await?,
            ),
            None => (None, None),
        };
        let handle = &led.state.ledger.handle;
        let storing = handle
            .call_confirmed(move |it, now, effects| it.expire(self, first_unread, now, effects));
        let is_met = storing.await?.ok_or_else(|| led.expired_error())?;
        drop(alone);
        if led.is_due(streams) {
            // After a failure, the next operation or the upkeep continues.
            let _ = led.end_if_expired(streams).await;
        }
        Ok(is_met)
    }
}

/// The reply has one item, with the time to live if the stream has an expiry.
#[derive(Clone, Debug)]
pub struct TimeToLive;

impl Operation for TimeToLive {
    type Reply = Vec<KeyItem>;

    async fn perform(self, at: Target<'_>) -> Result<Self::Reply, BrokerError> {
        let led = at.led().await?;
        let reading = led.answer(|it, now, _| KeyItem {
            ttl_ms: it.head().expires_ms.map(|at| at.saturating_sub(now).max(0)),
        });
        Ok(vec![reading.await?])
    }
}

/// Makes a stream refuse all further operations. The caller then deletes its topic.
///
/// A leader that is cut off from the metadata does not learn of a deletion. Without this step, it
/// would confirm entries that no client can read.
#[derive(Clone, Debug)]
pub(crate) struct End;

impl Operation for End {
    type Reply = ();

    async fn perform(self, at: Target<'_>) -> Result<Self::Reply, BrokerError> {
        at.streams.led_even_if_due(at.topic).await?.end().await
    }
}

/// Like [`End`], unless the stream has an entry after this id. The reply is whether it has ended.
#[derive(Clone, Debug)]
pub(crate) struct EndAt(pub(crate) EntryId);

impl Operation for EndAt {
    type Reply = bool;

    async fn perform(self, at: Target<'_>) -> Result<Self::Reply, BrokerError> {
        let led = at.streams.led_even_if_due(at.topic).await?;
        let _alone = led.state.appends.write().await;
        if led.first_unread(self.0).await?.is_some() {
            return Ok(false);
        }
        led.end().await.map(|()| true)
    }
}

/// Waits for a deletion that looks for new entries, and fails if the stream has ended.
#[derive(Clone, Debug)]
pub(crate) struct CheckOpen;

impl Operation for CheckOpen {
    type Reply = ();

    async fn perform(self, at: Target<'_>) -> Result<Self::Reply, BrokerError> {
        let led = at.streams.led_even_if_due(at.topic).await?;
        drop(led.state.appends.read().await);
        match led.is_due(at.streams) {
            true => Box::pin(led.end_if_expired(at.streams)).await,
            false => Ok(()),
        }
    }
}

impl Owner for Streams {
    fn confirm<'a>(&'a self, stored: StoredBatch<'a>) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            match self.has_ended(stored.topic).await {
                Ok(false) => Ok(()),
                Ok(true) => {
                    let message = format!(
                        "stream {} has expired or was deleted during the write: write again after XADD or XGROUP CREATE has created it",
                        stored.topic.name
                    );
                    Err(BrokerError::new(Reason::UnknownTopic, message))
                }
                Err(error) => Err(BrokerError::new(Reason::TimedOut, error.message)),
            }
        })
    }
}

impl Streams {
    async fn has_ended(&self, topic: &Topic) -> Result<bool, BrokerError> {
        let (image, ledger) = (
            self.node.metadata.image(),
            stream_state_key(partition_of(topic.id)),
        );
        if image.topic_by_id(topic.id).is_none() {
            return Ok(true);
        }
        // Only a ledger can store an end.
        if image.assignment(ledger).is_none() {
            return Ok(false);
        }
        match self.call(topic.id, Subject::default(), CheckOpen).await {
            Err(error) if error.reason == Reason::UnknownTopic => Ok(true),
            open => open.map(|()| false),
        }
    }

    /// # Errors
    /// Returns the reason for which the metadata keeps the topic of a stream.
    pub fn check_deletion(&self, topic: &Topic) -> Result<(), BrokerError> {
        validate_change(&self.node.metadata.image(), deletion_of(topic)).map(drop)
    }

    /// Like [`Streams::end_before_deletion`], but returns `false` if the stream has an entry
    /// after `last`.
    ///
    /// # Errors
    /// Returns an error if the stream is gone, or has no leader for 15 seconds.
    pub async fn end_at(&self, topic: &Topic, last: EntryId) -> Result<bool, BrokerError> {
        self.call(topic.id, Subject::default(), EndAt(last)).await
    }

    /// Ends a stream whose topic the caller is about to delete. If the caller fails, the leader
    /// deletes the topic.
    ///
    /// # Errors
    /// Returns an error if the stream has no leader for 15 seconds. It may have ended.
    pub async fn end_before_deletion(&self, topic: &Topic) -> Result<(), BrokerError> {
        if topic.assignments.len() != 1 {
            return Ok(());
        }
        match self.call(topic.id, Subject::default(), End).await {
            Err(error) if error.reason == Reason::UnknownTopic => Ok(()),
            result => result,
        }
    }
}

impl Led {
    /// Returns the offset after `last` if the log continues there. The caller excludes appends.
    pub(crate) async fn first_unread(&self, last: EntryId) -> Result<Option<u64>, BrokerError> {
        self.confirm_log().await?;
        let end = self.log.end();
        match self.log.partition.end_offset().get() > end || self.last_id(end).await? > last {
            true => self.log.offset_after(last, end).await.map(Some),
            false => Ok(None),
        }
    }

    async fn end(&self) -> Result<(), BrokerError> {
        // A full disk takes no entries, and the deletion is the way to free it.
        if self.check_space().is_ok() {
            let handle = &self.state.ledger.handle;
            handle.call_confirmed(Ledger::end).await?;
        }
        // Each later leader reads the ledger before its first entry.
        self.confirm_log().await
    }

    /// Returns whether the stream may have expired.
    pub(crate) fn is_due(&self, streams: &Streams) -> bool {
        let deadline = self.state.deadline.get();
        deadline.is_some_and(|it| it <= streams.node.now().get())
    }

    pub(crate) fn deletion(&self) -> Change {
        deletion_of(&self.topic)
    }

    /// The next attempt of the operation finds that the topic is gone.
    pub(crate) fn expired_error(&self) -> BrokerError {
        let message = format!("stream {} is being deleted: retry shortly", self.topic.name);
        BrokerError::new(Reason::CoordinatorLoading, message)
    }

    /// Returns the reason for which the topic must stay.
    async fn objection(&self, streams: &Streams) -> Result<Option<String>, BrokerError> {
        streams.node.controller()?.catch_up().await?;
        if let Err(refusal) = validate_change(&streams.node.metadata.image(), self.deletion()) {
            return Ok(Some(refusal.message));
        }
        let needed = streams.admission.first_unfinished(self.log.partition.key());
        let waits = needed.await.is_some_and(|it| it.get() < self.log.end());
        Ok(waits.then(|| "a share group may wait for its records".to_owned()))
    }

    /// Succeeds if the stream continues. An error means that the operation has not begun.
    pub(crate) async fn end_if_expired(&self, streams: &Streams) -> Result<(), BrokerError> {
        let ending = async {
            let (node, topic) = (&streams.node, &self.topic.name);
            let now = node.agreed_time()?.get();
            let looking = self.peek(move |it| (it.is_due(now), it.awaits_deletion(now)));
            match looking.await? {
                (false, _) => return Ok(()),
                (true, true) => return Err(self.expired_error()),
                (true, false) => {}
            }
            self.check_space()?;
            let objection = self.objection(streams).await?;
            let may_end = objection.is_none();
            let deciding =
                self.answer(move |it, _, effects| it.decide_expiry(now, may_end, effects));
            match deciding.await? {
                None => Ok(()),
                Some(false) => {
                    tracing::warn!(%topic, cause = ?objection.unwrap_or_default(), "a stream cannot be deleted at its time, so it stays without an expiry");
                    Ok(())
                }
                Some(true) => {
                    tracing::info!(%topic, "a stream is deleted, because it has expired or a client has begun to delete it");
                    node.controller()?
                        .delete_owned(self.deletion(), None)
                        .await?;
                    node.propagate().await;
                    Err(self.expired_error())
                }
            }
        };
        ending.await.map_err(|error| BrokerError {
            outcome: Outcome::Definite,
            ..error
        })
    }
}
