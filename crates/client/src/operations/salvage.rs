//! The last resort for a damaged partition that has no other replica.

use quipu_proto::v1::{DescribeTopicRequest, PlanSalvageRequest};
pub use quipu_proto::v1::{LostBatches, SalvagePlan};
use tokio::time::Instant;

use super::Operations;
use crate::{
    error::{Error, Result},
    rpc::{Call, admin, repairs},
};

impl Operations {
    /// Returns the batches that a damaged partition would lose by going on. Changes nothing.
    ///
    /// # Errors
    /// Returns an error if the partition is not damaged, or has other replicas.
    pub async fn plan_salvage(&self, topic: &str, partition: u32) -> Result<SalvagePlan> {
        let request = PlanSalvageRequest {
            topic: topic.to_owned(),
            partition,
        };
        let call = repairs::PLAN_SALVAGE.with(&request);
        self.call_replica(topic, partition, &call).await
    }

    /// Gives up exactly the batches of a plan. The partition then starts again, and its readers
    /// stop at the lost offsets until they accept the loss.
    ///
    /// # Errors
    /// Returns an error if the damage differs from the plan, or if the plan was applied before.
    pub async fn salvage(&self, plan: &SalvagePlan) -> Result<()> {
        let call = repairs::SALVAGE.with(plan);
        let salvaging = self.call_replica(&plan.topic, plan.partition, &call);
        salvaging.await.map(drop)
    }

    /// A damaged partition has no leader to which another broker could forward the call.
    async fn call_replica<R>(&self, topic: &str, partition: u32, call: &Call<R>) -> Result<R> {
        let (cluster, timeout) = (&self.cluster, self.cluster.request_timeout());
        let describe = admin::DESCRIBE_TOPIC.with(&DescribeTopicRequest {
            name: topic.to_owned(),
            local: true,
        });
        let partitions = cluster.call_where_known(&describe).await?.partitions;
        let described = partitions.iter().find(|it| it.partition == partition);
        let holder = described
            .and_then(|it| it.replicas.iter().find(|id| !it.joining.contains(id)))
            .ok_or_else(|| Error::invalid(format!("topic {topic} has no partition {partition}")))?;
        let nodes = cluster.describe(timeout).await?.nodes;
        let node = nodes.iter().find(|it| it.id == *holder).ok_or_else(|| {
            Error::unreachable(format!(
                "node {holder} has the partition, but has no address"
            ))
        })?;
        let deadline = Instant::now() + timeout;
        cluster.call_at(&node.address, deadline, call).await
    }
}
