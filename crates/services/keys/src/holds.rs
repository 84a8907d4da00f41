//! Gets, keeps and releases the hold of a transaction on its streams.

use std::{convert::Infallible, time::Duration};

use bytes::Bytes;
use quipu_keyspace::{Access, Era, HOLD_TIMEOUT, Hold, HoldCall, HoldId, Keyspace};
use quipu_metadata::{BrokerError, HOLDS_LEVEL, Reason};
use quipu_model::PartitionKey;
use quipu_node::{LeaderCall, PeerChannel, PeerReply};
use quipu_proto::peer::v1::{ExecuteCommands, change_request::Change, stream_call::Operation};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    keys::{KEYS, Keys},
    peer::{self, Granted, TIMEOUT},
};

const RENEWAL_INTERVAL: Duration = Duration::from_secs(HOLD_TIMEOUT.as_secs() / 3);

/// A hold that the leader has granted.
#[derive(Clone, Copy, Debug)]
pub struct Grant {
    pub id: HoldId,
    pub era: Era,
}

struct Asking<'a> {
    keys: &'a Keys,
    call: HoldCall,
}

impl LeaderCall for Asking<'_> {
    type Reply = Granted;

    async fn perform(&self, _: PartitionKey) -> Result<Granted, BrokerError> {
        self.keys.hold_here(self.call.clone()).await
    }

    async fn send(&self, _: PartitionKey, channel: PeerChannel) -> PeerReply<Granted> {
        let commands = ExecuteCommands {
            request: self.call.pack(),
            user: None,
        };
        peer::send(Operation::Execute(commands), channel).await
    }
}

impl Keys {
    async fn ask_about_hold(
        &self,
        call: HoldCall,
        limit: Instant,
    ) -> Result<Option<Era>, BrokerError> {
        let asking = Asking { keys: self, call };
        Ok(self.node.on_leader(KEYS, asking, limit).await?.0)
    }

    /// Returns whether all nodes know holds.
    pub fn has_holds(&self) -> bool {
        self.node.metadata.image().supports(HOLDS_LEVEL)
    }

    /// Returns whether any transaction can have a hold.
    pub fn uses_holds(&self) -> bool {
        self.node.metadata.image().used_feature_level >= HOLDS_LEVEL && self.knows_keyspace()
    }

    /// Waits until no earlier transaction excludes this one from its streams.
    ///
    /// # Errors
    /// Returns a definite error if that takes 15 seconds.
    pub async fn acquire(&self, access: Access, streams: Vec<Bytes>) -> Result<Grant, BrokerError> {
        let id = HoldId {
            session: self.numbers.session(),
            number: rand::random(),
        };
        let call = HoldCall::Acquire(Hold {
            id,
            access,
            streams,
        });
        let acquiring = async {
            if self.node.metadata.image().used_feature_level < HOLDS_LEVEL {
                let change = Change::UseFeatureLevel(HOLDS_LEVEL);
                Box::pin(self.node.controller()?.change_and_wait(change, None)).await?;
            }
            self.find_keyspace(true).await?;
            let limit = Instant::now() + TIMEOUT;
            while Instant::now() < limit {
                if let Some(era) = self.ask_about_hold(call.clone(), limit).await? {
                    return Ok(Grant { id, era });
                }
            }
            let message = "earlier transactions on the same streams are not complete: retry shortly, and look for streams without a leader or space in `quipu cluster status`";
            Err(BrokerError::new(Reason::Overloaded, message))
        };
        let acquired = acquiring.await;
        acquired.map_err(|it| BrokerError::new(it.reason, it.message))
    }

    /// Tells the leader that this node continues a transaction, until the future is dropped.
    pub async fn keep_hold(&self, id: HoldId) -> Infallible {
        loop {
            sleep(RENEWAL_INTERVAL).await;
            // The first step and the release find out whether the hold has ended.
            self.renew(id).await;
        }
    }

    /// Returns whether the hold certainly lasts for another timeout from the start of this call.
    pub async fn renew(&self, id: HoldId) -> bool {
        let renewing = self.ask_about_hold(HoldCall::Renew(id), Instant::now() + TIMEOUT);
        renewing.await.is_ok_and(|it| it.is_some())
    }

    /// Returns whether the hold has certainly lasted until now, and has ended.
    pub async fn release(&self, id: HoldId) -> bool {
        let releasing = self.ask_about_hold(HoldCall::Release(id), Instant::now() + TIMEOUT);
        releasing.await.is_ok_and(|it| it.is_some())
    }

    pub(crate) async fn hold_here(&self, call: HoldCall) -> Result<Granted, BrokerError> {
        let replica = self.keys_replica()?;
        let handle = &replica.machine.handle;
        // A transaction needs no quorum here, because its first step or its release has one.
        let event = |call| {
            move |it: &mut Keyspace, now, effects: &mut _| {
                it.hold(call, now, effects).then(|| it.era())
            }
        };
        let ask = |call| handle.call_unstored(event(call));
        let confirm = |call| handle.call_confirmed(event(call));
        Ok(Granted(match &call {
            HoldCall::Acquire(hold) => {
                let (id, access) = (hold.id, hold.access);
                let mut granted = ask(call).await?;
                if granted.is_none() {
                    let waiting = handle.request(move |it, request, _, effects| {
                        it.await_hold(id, request, effects)
                    });
                    timeout(RENEWAL_INTERVAL, waiting).await.unwrap_or(Ok(()))?;
                    granted = ask(HoldCall::Renew(id)).await?;
                }
                match granted.is_some() && access == Access::Single {
                    true => confirm(HoldCall::Renew(id)).await?,
                    false => granted,
                }
            }
            HoldCall::Renew(_) => ask(call).await?,
            HoldCall::Release(_) => confirm(call).await?,
        }))
    }
}
