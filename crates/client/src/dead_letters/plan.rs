//! Plans for dead letters. The client selects the letters, so it also counts them.

use std::collections::BTreeMap;

use quipu_model::Offset;
use quipu_proto::v1::{self, PlannedPartition};

use super::{DeadLetterFilter, DeadLetterQueue};
use crate::{Error, ErrorReason, Plan, Result};

impl DeadLetterQueue {
    /// Returns the plan of a [`discard`](Self::discard) or a [`redrive`](Self::redrive) of the
    /// selected dead letters. [`Self::planned`] limits either to the letters of the plan.
    ///
    /// # Errors
    /// Returns the errors of [`Self::read`].
    pub async fn plan(&self, filter: &DeadLetterFilter) -> Result<Plan> {
        let id = self.topic_id().await?;
        let (mut partitions, mut bytes) = (BTreeMap::<u32, PlannedPartition>::new(), 0);
        let count = |letter: super::DeadLetter| {
            let planned = partitions.entry(letter.partition).or_default();
            (planned.partition, planned.end_offset) = (letter.partition, letter.offset.get() + 1);
            planned.records += 1;
            bytes += [letter.key, letter.value]
                .iter()
                .flatten()
                .map(|it| it.len() as u64)
                .sum::<u64>();
            true
        };
        self.read(filter, count).await?;
        let (topic, records) = (&self.topic, partitions.values().map(|it| it.records).sum());
        let loss = format!("{records} dead letter(s) are no longer counted, listed or sent back");
        Ok(Plan(v1::Plan {
            effect: format!("handle dead letters of topic {topic}"),
            losses: Vec::from_iter((records > 0).then_some(loss)),
            records: Some(records),
            bytes: Some(bytes),
            topic_ids: [(topic.clone(), id)].into(),
            partitions: partitions.into_values().collect(),
            ..v1::Plan::default()
        }))
    }

    /// Returns filters for those selected letters that a plan has seen.
    ///
    /// # Errors
    /// Returns an error if the plan belongs to another topic, or if no broker responds.
    pub async fn planned(
        &self,
        filter: &DeadLetterFilter,
        Plan(plan): &Plan,
    ) -> Result<Vec<DeadLetterFilter>> {
        if plan.change.is_some() || plan.topic_ids.get(&self.topic) != Some(&self.topic_id().await?)
        {
            let message = format_args!(
                "the plan is not for the dead letters of topic {}, or that was deleted and created again: make a new plan",
                self.topic
            );
            return Err(Error::refused(ErrorReason::UnknownTopic, message));
        }
        let limit = |it: &PlannedPartition| DeadLetterFilter {
            partition: Some(it.partition),
            to: Some(Offset::new(it.end_offset)),
            ..filter.clone()
        };
        Ok(plan.partitions.iter().map(limit).collect())
    }

    async fn topic_id(&self) -> Result<String> {
        let described = self.client.admin().describe_topic(&self.topic).await?;
        Ok(described.topic.unwrap_or_default().id)
    }
}
