//! The operations on the key store, as its leader performs them.

use bytes::Bytes;
use quipu_coordinator::{EffectsOf, Now};
use quipu_metadata::{BrokerError, Reason};
use quipu_proto::peer::v1::{ExpireKey, KeyItem, ScanKeys, SetKey};

use crate::{
    keys::KeyStore,
    operations::{Operation, Target, unknown_operation},
};

impl Target<'_> {
    async fn on_store<T: Send + 'static>(
        self,
        writes: bool,
        event: impl FnOnce(&mut KeyStore, Now, &mut EffectsOf<KeyStore>) -> T + Send + 'static,
    ) -> Result<T, BrokerError> {
        let Some(keys) = self.streams.keys.read().upgrade() else {
            let message = "the key store is starting: retry shortly";
            return Err(BrokerError::new(Reason::CoordinatorLoading, message));
        };
        if writes {
            keys.handle.check_space()?;
        }
        let performing = keys.handle.call_confirmed(move |store, now, effects| {
            let reply = event(store, now, effects);
            store.schedule(now);
            reply
        });
        performing.await
    }

    fn key(self) -> Result<Bytes, BrokerError> {
        self.subject
            .keys
            .first()
            .cloned()
            .ok_or_else(unknown_operation)
    }
}

/// The reply has one item for each key.
#[derive(Clone, Debug)]
pub struct ReadKeys {
    pub with_values: bool,
}

impl Operation for ReadKeys {
    type Reply = Vec<KeyItem>;

    async fn perform(self, at: Target<'_>) -> Result<Self::Reply, BrokerError> {
        let keys = at.subject.keys.clone();
        at.on_store(false, move |it, now, _| {
            it.read(&keys, self.with_values, now)
        })
        .await?
    }
}

/// The reply is whether the value was set, and the previous item.
impl Operation for SetKey {
    type Reply = (bool, KeyItem);

    async fn perform(self, at: Target<'_>) -> Result<Self::Reply, BrokerError> {
        let (key, set) = (at.key()?, (self, at.token));
        at.on_store(true, move |it, now, effects| {
            it.replace(&key, set, now, effects)
        })
        .await?
    }
}

impl Operation for ExpireKey {
    type Reply = bool;

    async fn perform(self, at: Target<'_>) -> Result<Self::Reply, BrokerError> {
        let key = at.key()?;
        at.on_store(true, move |it, now, effects| {
            it.expire(&key, self, now, effects)
        })
        .await
    }
}

/// The reply is the number of keys that existed.
#[derive(Clone, Debug)]
pub struct RemoveKeys;

impl Operation for RemoveKeys {
    type Reply = u64;

    async fn perform(self, at: Target<'_>) -> Result<Self::Reply, BrokerError> {
        let keys = at.subject.keys.clone();
        let removing = at.on_store(true, move |it, now, effects| {
            keys.iter()
                .filter(|key| it.remove(key, now, effects))
                .count() as u64
        });
        removing.await
    }
}

/// The reply has the next cursor, or 0 at the end.
impl Operation for ScanKeys {
    type Reply = (u64, Vec<KeyItem>);

    async fn perform(self, at: Target<'_>) -> Result<Self::Reply, BrokerError> {
        at.on_store(false, move |it, now, _| it.scan(self, now))
            .await
    }
}
