//! Gets, keeps and releases the hold of a transaction on its streams.

use std::{convert::Infallible, time::Duration};

use bytes::Bytes;
use quipu_keyspace::{Access, HOLD_TIMEOUT, Hold, HoldCall, HoldId};
use quipu_metadata::{BrokerError, Reason};
use quipu_model::PartitionKey;
use quipu_node::{LeaderCall, PeerChannel, PeerReply};
use quipu_proto::peer::v1::{ExecuteCommands, change_request::Change, stream_call::Operation};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    keys::{KEYS, Keys},
    peer::{self, IsGranted, TIMEOUT},
};

/// The feature level at which the keyspace stores the remaining steps of a transaction.
const HOLDS_LEVEL: u32 = 13;
const RENEWAL_INTERVAL: Duration = Duration::from_secs(HOLD_TIMEOUT.as_secs() / 3);

struct Asking<'a> {
    keys: &'a Keys,
    call: HoldCall,
}

impl LeaderCall for Asking<'_> {
    type Reply = IsGranted;

    async fn perform(&self, _: PartitionKey) -> Result<IsGranted, BrokerError> {
        self.keys.hold_here(self.call.clone()).await
    }

    async fn send(&self, _: PartitionKey, channel: PeerChannel) -> PeerReply<IsGranted> {
        let commands = ExecuteCommands {
            request: self.call.pack(),
            user: None,
        };
        peer::send(Operation::Execute(commands), channel).await
    }
}

impl Keys {
    async fn ask_about_hold(&self, call: HoldCall, limit: Instant) -> Result<bool, BrokerError> {
        let asking = Asking { keys: self, call };
        Ok(self.node.on_leader(KEYS, asking, limit).await?.0)
    }

    /// Returns whether all nodes know holds.
    pub fn has_holds(&self) -> bool {
        self.node.metadata.image().supports(HOLDS_LEVEL)
    }

    /// Waits until no earlier transaction excludes this one from its streams.
    ///
    /// # Errors
    /// Returns a definite error if that takes 15 seconds.
    pub async fn acquire(
        &self,
        access: Access,
        streams: Vec<Bytes>,
    ) -> Result<HoldId, BrokerError> {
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
                if self.ask_about_hold(call.clone(), limit).await? {
                    return Ok(id);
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
        renewing.await.unwrap_or(false)
    }

    /// Returns whether the hold has certainly lasted until now, and has ended.
    pub async fn release(&self, id: HoldId) -> bool {
        let releasing = self.ask_about_hold(HoldCall::Release(id), Instant::now() + TIMEOUT);
        releasing.await.unwrap_or(false)
    }

    pub(crate) async fn hold_here(&self, call: HoldCall) -> Result<IsGranted, BrokerError> {
        let replica = self.keys_replica()?;
        let handle = &replica.machine.handle;
        // A grant needs no quorum, because the first step or the release confirms it.
        let ask = |call| handle.call_unstored(move |it, now, effects| it.hold(call, now, effects));
        Ok(IsGranted(match &call {
            HoldCall::Acquire(hold) => {
                let id = hold.id;
                ask(call).await? || {
                    let waiting = handle.request(move |it, request, _, effects| {
                        it.await_hold(id, request, effects)
                    });
                    timeout(RENEWAL_INTERVAL, waiting).await.unwrap_or(Ok(()))?;
                    ask(HoldCall::Renew(id)).await?
                }
            }
            HoldCall::Renew(_) => ask(call).await?,
            HoldCall::Release(_) => {
                let releasing =
                    handle.call_confirmed(|it, now, effects| it.hold(call, now, effects));
                releasing.await?
            }
        }))
    }
}
