//! Lets the only replica of a partition go on without its damaged batches.

use quipu_storage::{DamagedLog, RepairError, SalvagePlan};

use super::Partition;

/// The reason why a partition was not salvaged. It is left as it was.
#[derive(Debug, thiserror::Error)]
pub enum SalvageError {
    #[error("its node has found no damage")]
    Undamaged,
    #[error(
        "it has other replicas, which can have the records: start their nodes, or run `quipu cluster recover` if they are lost"
    )]
    Replicated,
    #[error(transparent)]
    Storage(#[from] RepairError),
    #[error("{0}")]
    Interrupted(String),
}

impl Partition {
    /// Returns what [`Self::salvage`] would give up.
    ///
    /// # Errors
    /// Returns an error unless this is the only voter, and has a damaged segment.
    pub async fn plan_salvage(&self) -> Result<SalvagePlan, SalvageError> {
        self.with_damaged_log(|log| log.plan_salvage()).await
    }

    /// Gives up exactly the batches of a plan. The repair then starts the replica again.
    ///
    /// # Errors
    /// Returns an error if the plan no longer describes the damage, and the errors of
    /// [`Self::plan_salvage`].
    pub async fn salvage(&self, plan: SalvagePlan) -> Result<(), SalvageError> {
        let key = self.key();
        let lost = format!("{:?}", plan.lost);
        self.with_damaged_log(move |log| log.salvage(&plan)).await?;
        tracing::warn!(topic_id = %key.topic, partition = %key.partition, lost, "an operator has given up damaged batches");
        self.inner().repairer.retry_now();
        Ok(())
    }

    async fn with_damaged_log<T: Send + 'static>(
        &self,
        work: impl FnOnce(DamagedLog) -> Result<T, RepairError> + Send + 'static,
    ) -> Result<T, SalvageError> {
        let (log, is_sole_voter) = (self.log().clone(), self.is_sole_voter());
        // The repair can end until it is this work's turn.
        let working = self.inner().repairer.run_unless_shut_down(move || {
            match log.damaged().ok_or(SalvageError::Undamaged)? {
                damaged if is_sole_voter => Ok(work(damaged)?),
                _ => Err(SalvageError::Replicated),
            }
        });
        let done = working.await;
        done.map_err(|error| SalvageError::Interrupted(error.to_string()))?
    }
}
