//! The identity of an idempotent producer, by which the broker detects duplicate batches.

use std::time::Duration;

use quipu_model::{ProducerEpoch, ProducerId, ProducerIdentity};
use quipu_proto::v1::InitProducerIdRequest;

use crate::{Result, cluster::Cluster, error::Error, rpc};

/// Returns the same producer id with the next epoch, or `None` after the last epoch.
pub(super) fn next_epoch(identity: ProducerIdentity) -> Option<ProducerIdentity> {
    let epoch = ProducerEpoch::new(identity.epoch.get().checked_add(1)?);
    Some(ProducerIdentity { epoch, ..identity })
}

/// Requests a new producer id. Retries for at most `time`.
pub(crate) async fn init(cluster: &Cluster, time: Duration) -> Result<ProducerIdentity> {
    let call = rpc::log::INIT_PRODUCER_ID.with(&InitProducerIdRequest {});
    let answer = cluster
        .call_idempotent_while(time, &Error::is_retryable, &call)
        .await?;
    from_proto(answer.producer_id, answer.producer_epoch)
}

pub(crate) fn from_proto(id: i64, epoch: i32) -> Result<ProducerIdentity> {
    let epoch = i16::try_from(epoch).map_err(|_| {
        Error::malformed("the broker assigned a producer epoch that is out of range")
    })?;
    Ok(ProducerIdentity {
        id: ProducerId::new(id),
        epoch: ProducerEpoch::new(epoch),
    })
}
