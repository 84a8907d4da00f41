//! Sends the call for a key straight to its leader. Any other node would forward it.

use bytes::Bytes;
use futures::future::BoxFuture;
use quipu_model::partition_for_key;
use tokio::time::{Instant, sleep, timeout_at};

use super::KeyStream;
use crate::{
    Error, ErrorReason, Outcome, Result,
    dial::Patience,
    leaders::LEADER_SILENCE_TIMEOUT,
    retry::{Attempt, is_transient, retry},
    rpc::{
        Call, EncodedCall,
        bundles::{Envelope, Target},
    },
};

impl KeyStream {
    /// Repeats a call until the request timeout. `call` is told whether it is certain that no
    /// earlier attempt has taken effect. Without a partition, it goes to that of the key. `bundled`
    /// is the method for several such calls.
    pub(super) async fn call_leader<R>(
        &self,
        partition: Option<u32>,
        bundled: &'static str,
        call: &(dyn Fn(bool) -> Call<R> + Sync),
    ) -> Result<R> {
        let attempt = |attempt: Attempt| async move {
            let call = call(attempt.earlier_outcome() == Outcome::Definite);
            match self
                .send(partition, bundled, &attempt, call.encoded())
                .await
            {
                // The leader has decided about all attempts, so their outcomes no longer count.
                Err(error) if error.is(ErrorReason::KeyConflict) => Ok(Err(error)),
                response => call.decode(response?).map(Ok),
            }
        };
        retry(self.cluster.request_timeout(), is_transient, attempt).await?
    }

    fn send<'a>(
        &'a self,
        partition: Option<u32>,
        bundled: &'static str,
        attempt: &'a Attempt,
        call: &'a EncodedCall,
    ) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(async move {
            let (cluster, topic) = (&self.cluster, &*self.topic);
            let finding = async {
                let not_before = attempt.not_before();
                let partitions = cluster.cached_summary(topic, not_before).await?.partitions;
                let partition =
                    partition.unwrap_or_else(|| partition_for_key(&self.key, partitions.max(1)));
                let leader = cluster.await_leader(topic, partition, not_before).await?;
                Ok((partition, leader))
            };
            let (partition, leader) = finding.await.map_err(Error::into_definite)?;
            let replaced = async {
                sleep(LEADER_SILENCE_TIMEOUT).await;
                let newer =
                    cluster.await_newer_leader(topic, partition, &leader.address, leader.epoch);
                Error::leader_replaced(&leader.address, newer.await.address)
            };
            let (address, began) = (&*leader.address, Instant::now());
            let target = Target {
                address,
                path: bundled,
            };
            let open = || {
                Ok(Envelope {
                    channel: cluster.channel(address, Patience::KeepAlive)?,
                    metadata: cluster.with_client_id(()),
                })
            };
            let sending = timeout_at(attempt.deadline, cluster.bundles.send(target, call, open));
            tokio::select! {
                biased;
                response = sending => {
                    response.map_err(|_| Error::no_response(address, began.elapsed()))?
                }
                error = replaced => Err(error),
            }
        })
    }
}
