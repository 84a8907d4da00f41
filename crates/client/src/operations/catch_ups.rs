//! The progress of replicas that copy records.

use quipu_proto::v1::ListCatchUpsRequest;

use super::Operations;
use crate::{error::Result, rpc::operations};

/// The progress of the catch-up, the rebuild or the drain of a node.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct CatchUp {
    /// The id of the node.
    pub node: u64,
    /// `catch-up` if the node lacks records. `rebuild` or `drain` if other nodes take its replicas.
    pub kind: String,
    /// An estimate. It leaves out the partitions without a leader.
    pub remaining_bytes: u64,
    /// The ground gained on the producers. It needs an earlier call to the same broker, between
    /// five seconds and two minutes before.
    pub bytes_per_second: Option<f64>,
    /// `rate`, `link`, `disk` or `producers`, if it is known.
    pub limit: Option<String>,
    /// These facts and the expected time in one line.
    pub description: String,
}

impl Operations {
    /// Returns each catch-up, rebuild and drain that has 64 MiB or more left, sorted by node.
    ///
    /// # Errors
    /// Returns an error if no broker responds, or if the client is not authorized.
    pub async fn catch_ups(&self) -> Result<Vec<CatchUp>> {
        let call = operations::LIST_CATCH_UPS.with(&ListCatchUpsRequest {});
        let response = self.cluster.call_idempotent(&call).await?;
        let all = response.catch_ups.into_iter().map(|it| CatchUp {
            node: it.node_id,
            kind: it.kind,
            remaining_bytes: it.remaining_bytes,
            bytes_per_second: it.bytes_per_second,
            limit: it.limit,
            description: it.description,
        });
        Ok(all.collect())
    }
}
