//! Requests that give up the damaged batches of a partition.

use std::sync::Arc;

use futures::future::BoxFuture;
use quipu_metadata::{BrokerError, Reason, Topic};
use quipu_model::{Offset, acl::Operation};
use quipu_proto::{
    internal::v1::PartitionSalvaged,
    peer::v1::change_request::Change,
    v1::{LostBatches, PlanSalvageRequest, SalvagePlan},
};
use quipu_replication::{Partition, SalvageError};
use quipu_storage::{LostRange, RepairError};

use super::{Resource, Session};

/// The requests of a session about damaged partitions.
#[derive(Clone, Copy, Debug)]
pub struct RepairCalls<'a> {
    session: &'a Session,
}

impl Session {
    /// Returns the requests about damaged partitions.
    pub fn repairs(&self) -> RepairCalls<'_> {
        RepairCalls { session: self }
    }
}

/// The only replica of a partition.
struct SoleReplica {
    topic: Arc<Topic>,
    partition: Partition,
}

impl<'a> RepairCalls<'a> {
    /// Returns what a damaged partition would lose by going on.
    ///
    /// # Errors
    /// Returns an error unless this node has the only replica, with a damaged segment.
    pub fn plan_salvage(
        self,
        request: PlanSalvageRequest,
    ) -> BoxFuture<'a, Result<SalvagePlan, BrokerError>> {
        Box::pin(async move {
            let PlanSalvageRequest { topic, partition } = request;
            let replica = self.sole_replica(&topic, partition)?;
            let plan = replica.partition.plan_salvage().await;
            let plan = plan.map_err(|error| refusal(&topic, partition, error))?;
            let lost = plan.lost.iter().map(|it| LostBatches {
                first_offset: it.offsets.start.get(),
                end_offset: it.offsets.end.get(),
                bytes: it.bytes,
            });
            Ok(SalvagePlan {
                topic,
                partition,
                file: plan.path.display().to_string(),
                lost: lost.collect(),
                notes: replica.notes(&plan.lost),
            })
        })
    }

    /// Gives up exactly the batches of a plan.
    ///
    /// # Errors
    /// Returns an error if the damage differs from the plan, and the errors of
    /// [`Self::plan_salvage`].
    pub fn salvage(self, plan: SalvagePlan) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            let replica = self.sole_replica(&plan.topic, plan.partition)?;
            let lost = plan.lost.iter().map(|it| LostRange {
                offsets: Offset::new(it.first_offset)..Offset::new(it.end_offset),
                bytes: it.bytes,
            });
            let confirmed = quipu_storage::SalvagePlan {
                path: plan.file.into(),
                lost: lost.collect(),
            };
            let refuse = |error: SalvageError| refusal(&plan.topic, plan.partition, error);
            if replica.partition.plan_salvage().await.map_err(refuse)? != confirmed {
                return Err(refuse(RepairError::PlanChanged.into()));
            }
            // The gaps come first, so that no reader passes the lost offsets without an error.
            let node = &self.session.unrestricted().node;
            let gaps = Change::SalvagePartition(PartitionSalvaged {
                topic_id: replica.topic.id.as_bytes().to_vec().into(),
                partition: plan.partition,
                lost: plan.lost.clone(),
                time_ms: node.now().get(),
            });
            let controller = node.controller()?;
            controller
                .change_and_wait(gaps, self.session.author())
                .await?;
            replica.partition.salvage(confirmed).await.map_err(refuse)
        })
    }

    fn sole_replica(self, name: &str, number: u32) -> Result<SoleReplica, BrokerError> {
        let services = self
            .session
            .authorize(Operation::Alter, Resource::Cluster)?;
        let node = &services.node;
        let key = node.partition_key(name, number)?;
        let table = node.table.snapshot();
        let Some((entry, partition)) = table.replicas([key]).next() else {
            return Err(refusal(name, number, "this node has no replica of it"));
        };
        let topic = Arc::clone(&entry.topic);
        let assignment = topic.assignments.get(number as usize);
        if assignment.is_none_or(|it| it.replicas.len() > it.joining.len() + 1) {
            return Err(refusal(name, number, SalvageError::Replicated));
        }
        if topic.name.is_internal() && !topic.config.cleanup.compact {
            let cause = "it is a log of changes, which is wrong without any of them: restore the file from a backup";
            return Err(refusal(name, number, cause));
        }
        let partition = partition.clone();
        Ok(SoleReplica { topic, partition })
    }
}

impl SoleReplica {
    fn notes(&self, lost: &[LostRange]) -> Vec<String> {
        let uploaded = self.partition.tiers().remote;
        let is_uploaded = |it: &LostRange| it.offsets.start < uploaded.end();
        let notes = [
            (
                true,
                "the damaged file is deleted: copy it first if you want to examine it",
            ),
            (
                lost.iter().any(|it| !it.offsets.is_empty()),
                "groups and exports stop at the lost offsets until you accept the loss, but queues and the clients of Kafka and Redis pass over them",
            ),
            (
                self.topic.config.cleanup.compact,
                "the topic is compacted, so older values of the lost keys can return",
            ),
            (
                lost.iter().any(is_uploaded),
                "the bucket can have these records: `quipu topic restore --as` brings them back in another topic",
            ),
        ];
        let applying = notes.into_iter().filter(|(applies, _)| *applies);
        applying.map(|(_, note)| note.to_owned()).collect()
    }
}

fn refusal(topic: &str, partition: u32, cause: impl std::fmt::Display) -> BrokerError {
    let message = format!("cannot salvage partition {partition} of {topic}: {cause}");
    BrokerError::new(Reason::InvalidRequest, message)
}
