//! The turn of a single command on its streams.

use std::sync::Arc;

use bytes::Bytes;
use quipu_keyspace::{Access, Era};
use quipu_metadata::{BrokerError, Reason};
use tokio::sync::oneshot;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{keys::Keys, state::running::Entered};

/// Keeps transactions away from the streams of a single command until it is dropped.
#[derive(Debug)]
pub struct Turn {
    _entered: Entered,
    _hold: Option<DropGuard>,
}

/// A task releases the hold when `end` is dropped.
struct Kept {
    era: Era,
    end: DropGuard,
}

impl Keys {
    /// Returns the turn on streams that no transaction has used. The caller checks that afterwards,
    /// because the first transaction waits only for the commands that it finds.
    pub fn turn_without_hold(&self, streams: &[&[u8]]) -> Turn {
        Turn {
            _entered: self.running.enter(streams),
            _hold: None,
        }
    }

    /// Waits until no transaction has one of the streams.
    ///
    /// # Errors
    /// Returns a definite error after 15 seconds.
    pub async fn take_turn(self: &Arc<Self>, streams: Vec<Bytes>) -> Result<Turn, BrokerError> {
        loop {
            let before = self.running.era();
            let kept = self.hold_in_task(streams.clone()).await?;
            let entered = self.running.enter(&streams);
            // A transaction of another era can have looked for commands while the grant travelled.
            if [before, kept.era].contains(&self.running.era()) {
                return Ok(Turn {
                    _entered: entered,
                    _hold: Some(kept.end),
                });
            }
        }
    }

    /// The caller can then leave at any time, and its reply does not wait for the release.
    async fn hold_in_task(self: &Arc<Self>, streams: Vec<Bytes>) -> Result<Kept, BrokerError> {
        let (keys, (sender, receiver)) = (Arc::clone(self), oneshot::channel());
        let holding = async move {
            let grant = match keys.acquire(Access::Single, streams).await {
                Ok(grant) => grant,
                Err(error) => return drop(sender.send(Err(error))),
            };
            let end = CancellationToken::new();
            drop(sender.send(Ok(Kept {
                era: grant.era,
                end: end.clone().drop_guard(),
            })));
            end.run_until_cancelled(keys.keep_hold(grant.id)).await;
            keys.release(grant.id).await;
        };
        let stop = self.node.stop.clone();
        let holding = Box::pin(async move {
            stop.run_until_cancelled(holding).await;
        });
        self.node.tasks.spawn("turn of a command", holding);
        receiver.await.unwrap_or_else(|_| {
            let message = "the node is stopping: retry on another one";
            Err(BrokerError::new(Reason::Overloaded, message))
        })
    }
}
