//! Lets a transaction wait for the single commands that the leader of the keyspace does not know.
//!
//! Those have begun before their stream had its mark, or in an earlier era. Later commands need a
//! turn of this era, so a node asks the others once for each stream and era.

use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, try_join_all};
use quipu_keyspace::Era;
use quipu_metadata::{BrokerError, Reason};
use quipu_model::{NodeId, TopicId};
use quipu_proto::peer::v1::{FinishCommands, KeyCall, key_call::Action, stream_call::Operation};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    keys::Keys,
    peer::{self, HaveFinished, MAX_WAIT, TIMEOUT},
};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A stream of a transaction.
#[derive(Clone, Debug, Hash)]
pub struct HeldStream {
    pub key: Bytes,
    /// `None` if the stream is missing. Otherwise, the metadata of this node has its mark.
    pub topic: Option<TopicId>,
}

impl Keys {
    /// Waits until the reachable nodes run no single command on the streams of a hold.
    ///
    /// # Errors
    /// Returns a definite error after 15 seconds.
    pub fn await_stragglers(
        &self,
        era: Era,
        mut streams: Vec<HeldStream>,
    ) -> BoxFuture<'_, Result<(), BrokerError>> {
        Box::pin(async move {
            let addresses = &self.node.node_addresses;
            let mut nodes = Vec::from_iter(addresses.others().into_keys().chain([self.node.id]));
            // A node that returns is asked then.
            nodes.retain(|it| addresses.is_reachable(*it));
            nodes.sort_unstable();
            streams.retain(|it| !self.running.has_finished((era, &nodes, it)));
            if streams.is_empty() {
                return Ok(());
            }
            let keys = Vec::from_iter(streams.iter().map(|it| it.key.clone()));
            let finish = FinishCommands {
                metadata_offset: self.node.metadata.applied().borrow().get(),
                era: era.0,
            };
            let waits = nodes.iter().map(|it| self.finish_on(*it, &keys, finish));
            if try_join_all(waits).await?.into_iter().all(|it| it.0) {
                for stream in &streams {
                    self.running.note_finished((era, &nodes, stream));
                }
            }
            Ok(())
        })
    }

    /// Gives up a node that becomes unreachable.
    async fn finish_on(
        &self,
        node: NodeId,
        keys: &[Bytes],
        finish: FinishCommands,
    ) -> Result<HaveFinished, BrokerError> {
        let asking = async {
            while !self.ask_to_finish(node, keys, finish).await {
                sleep(POLL_INTERVAL).await;
            }
        };
        let watching = async {
            while self.node.node_addresses.is_reachable(node) {
                sleep(POLL_INTERVAL).await;
            }
        };
        let waiting = async {
            tokio::select! {
                biased;
                () = asking => HaveFinished(true),
                () = watching => HaveFinished(false),
            }
        };
        timeout(TIMEOUT, waiting).await.map_err(|_| {
            let message = format!(
                "node {node} has not finished its earlier commands for the same streams: retry shortly, and look for a slow node or a stream without a leader in `quipu cluster status`"
            );
            BrokerError::new(Reason::Overloaded, message)
        })
    }

    /// Returns whether the commands of a node have certainly ended.
    async fn ask_to_finish(&self, node: NodeId, keys: &[Bytes], finish: FinishCommands) -> bool {
        if node == self.node.id {
            return self.finish_here(keys, finish).await.0;
        }
        let Some(address) = self.node.node_addresses.address_of(node) else {
            return false;
        };
        let call = Operation::Keys(KeyCall {
            keys: keys.to_vec(),
            action: Some(Action::Finish(finish)),
        });
        let connecting = (self.node.peers).connect(&address.address, Instant::now() + MAX_WAIT);
        let Ok(channel) = connecting.await else {
            return false;
        };
        matches!(peer::send(call, channel).await, Ok(Ok(HaveFinished(true))))
    }

    pub(crate) async fn finish_here(&self, keys: &[Bytes], finish: FinishCommands) -> HaveFinished {
        let finishing = async {
            let mut applied = self.node.metadata.applied();
            let has_marks = applied.wait_for(|it| it.get() >= finish.metadata_offset);
            has_marks.await.ok()?;
            self.running.finish(keys, Era(finish.era)).await;
            Some(())
        };
        let finished = timeout(MAX_WAIT, finishing).await;
        HaveFinished(finished == Ok(Some(())))
    }
}
