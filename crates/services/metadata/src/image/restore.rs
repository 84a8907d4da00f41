//! Applies the beginning and the end of a topic's restore, and the salvage of a partition.

use std::sync::Arc;

use quipu_coordinator::RecoveredEnd;
use quipu_model::{Offset, PartitionId, TimestampMs};
use quipu_proto::internal::v1::{PartitionSalvaged, TopicRestoreChanged};

use super::{ImageError, MetadataImage, Topic, topic_id};
use crate::assignment::gaps::decode_gaps;

impl Topic {
    /// Returns whether a partition takes its first records from a restore point.
    pub fn restores(&self, partition: PartitionId) -> bool {
        self.restore
            .as_ref()
            .is_some_and(|it| (partition.get() as usize) < it.ends.len())
    }
}

impl MetadataImage {
    pub(super) fn salvage_partition(
        &mut self,
        salvaged: &PartitionSalvaged,
    ) -> Result<(), ImageError> {
        let id = topic_id(&salvaged.topic_id, "PartitionSalvaged")?;
        self.change_assignment(id, salvaged.partition, |assignment, _| {
            assignment.gaps = assignment.gaps_after(salvaged);
            true
        })
    }

    pub(super) fn change_restore(
        &mut self,
        changed: TopicRestoreChanged,
    ) -> Result<(), ImageError> {
        let id = topic_id(&changed.topic_id, "TopicRestoreChanged")?;
        let old = self.topics.get(&id).ok_or(ImageError::NoSuchTopic { id })?;
        let mut assignments = old.assignments.to_vec();
        // A restored topic has a new id, and its new records follow the restore point directly.
        if let Some(restore) = &changed.restore {
            for ((number, assignment), end) in (0..).zip(&mut assignments).zip(&restore.ends) {
                let (offset, at) = (Offset::new(*end), TimestampMs::new(restore.time_ms));
                assignment.recovered_end = Some(RecoveredEnd { offset, at });
                assignment.gaps = decode_gaps(restore.gaps.get(&number)).below(offset);
                let intended = restore.replication_factor as usize;
                assignment.replication_factor = assignment.replication_factor.max(intended);
            }
        }
        self.put(Topic {
            assignments: assignments.into(),
            restore: changed.restore.map(Arc::new),
            ..Topic::clone(old)
        });
        Ok(())
    }
}
