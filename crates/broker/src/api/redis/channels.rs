//! The subscriptions of Redis clients, with their rights.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use quipu_keys::{Delivery, Interest, SubscriptionCount};
use quipu_metadata::BrokerError;
use quipu_model::acl::{Operation, ResourceType};

use super::RedisCalls;
use crate::{
    access::{Caller, channel_resource},
    api::Resource,
};

/// Gets each message of its subscriptions once and in order, until it gets an error.
#[derive(Debug)]
pub struct Subscriber {
    inner: quipu_keys::Subscriber,
    caller: Arc<Caller>,
}

impl<'a> RedisCalls<'a> {
    /// Returns a subscriber without subscriptions.
    pub fn subscriber(self) -> Subscriber {
        Subscriber {
            inner: quipu_keys::Subscriber::new(&self.services().keys),
            caller: Arc::clone(self.session.caller()),
        }
    }

    /// Counts the subscribers of some channels on all nodes, or of all channels and patterns for an
    /// empty list. Omits those without subscribers, and those that the client may not describe.
    pub fn count_subscriptions(
        self,
        channels: Vec<Bytes>,
    ) -> BoxFuture<'a, Result<Vec<SubscriptionCount>, BrokerError>> {
        Box::pin(async move {
            self.session.caller().check_authenticated()?;
            let mut counts = self.services().keys.count_subscriptions(channels).await?;
            counts.retain(|it| {
                self.session
                    .may_describe(Resource::Key(&channel_resource(&it.name)))
            });
            Ok(counts)
        })
    }
}

impl Subscriber {
    fn check(&self, channel: &[u8]) -> Result<(), BrokerError> {
        if self.caller.evaluate(|_| false)? {
            return Ok(());
        }
        let (name, enforcement) = (channel_resource(channel), self.caller.enforcement());
        let named = (ResourceType::Topic, name.as_str());
        self.caller.authorize(
            Operation::Read,
            named,
            None,
            &format_args!("{name:?}"),
            enforcement,
        )
    }

    pub fn interests(&self) -> impl ExactSizeIterator<Item = &Interest> {
        self.inner.interests()
    }

    pub fn has(&self, interest: &Interest) -> bool {
        self.inner.has(interest)
    }

    /// Resolves when each later `PUBLISH` on any node reaches the subscriber. ACLs treat a pattern
    /// as the name of a channel.
    pub fn subscribe(
        &mut self,
        interests: Vec<Interest>,
    ) -> BoxFuture<'_, Result<(), BrokerError>> {
        match interests.iter().try_for_each(|it| self.check(it.name())) {
            Ok(()) => self.inner.subscribe(interests),
            refused => Box::pin(std::future::ready(refused)),
        }
    }

    /// Returns the messages that precede the end of the subscriptions.
    pub fn unsubscribe(
        &mut self,
        interests: Vec<Interest>,
    ) -> BoxFuture<'_, Result<Vec<Delivery>, BrokerError>> {
        Box::pin(async move {
            let mut earlier = self.inner.unsubscribe(interests).await?;
            earlier.retain(|it| self.check(&it.channel).is_ok());
            Ok(earlier)
        })
    }

    /// Returns a message that has arrived. A pattern omits the channels that are forbidden.
    ///
    /// # Errors
    /// Returns an error if the subscriber may have missed a message, or has lost the right to a
    /// subscription. It must not be used any further.
    pub fn try_next(&mut self) -> Result<Option<Delivery>, BrokerError> {
        while let Some(delivery) = self.inner.try_next()? {
            self.check(delivery.pattern.as_ref().unwrap_or(&delivery.channel))?;
            if delivery.pattern.is_none() || self.check(&delivery.channel).is_ok() {
                return Ok(Some(delivery));
            }
        }
        Ok(None)
    }

    /// Waits for a message. No message is lost if the caller stops waiting.
    ///
    /// # Errors
    /// Returns the errors of [`Subscriber::try_next`].
    pub async fn next(&mut self) -> Result<Delivery, BrokerError> {
        loop {
            match self.try_next()? {
                Some(delivery) => return Ok(delivery),
                None => self.inner.arrival().await,
            }
        }
    }
}
