//! Counts the records that a plan takes from a topic.

use std::{sync::Arc, time::Duration};

use quipu_health::sampler::ask_for_extents;
use quipu_metadata::{BrokerError, Topic};
use quipu_model::{Isolation, Offset, OffsetGaps, PartitionId, units::format_bytes};
use quipu_node::Extent;
use quipu_plain::{PartitionRead, ReadFrom};
use quipu_proto::v1::Plan;

use super::PlanCalls;

/// The most partitions that one plan asks at the same time.
pub(super) const MAX_CONCURRENT_LOOKUPS: usize = 32;

/// What a partition has, according to its leader.
pub(super) struct Contents {
    pub(super) partition: PartitionId,
    /// `None` if no leader has answered.
    pub(super) extent: Option<Extent>,
    pub(super) gaps: OffsetGaps,
}

/// Some records, and their share of the size of their partitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Amount {
    pub(super) records: u64,
    pub(super) bytes: u64,
    /// The partitions that are not counted, because they have not answered.
    pub(super) unknown: u32,
}

impl Contents {
    pub(super) fn all(&self) -> Amount {
        self.before(Offset::new(u64::MAX))
    }

    pub(super) fn before(&self, end: Offset) -> Amount {
        let Some(extent) = self.extent else {
            return Amount {
                unknown: 1,
                ..Amount::default()
            };
        };
        let count =
            |end: Offset| (self.gaps).count(extent.log_start, end.min(extent.high_watermark));
        let (records, all) = (count(end), count(extent.high_watermark).max(1));
        let bytes = u128::from(extent.size_bytes) * u128::from(records) / u128::from(all);
        Amount {
            records,
            bytes: bytes as u64,
            unknown: 0,
        }
    }
}

impl Amount {
    pub(super) fn is_nothing(self) -> bool {
        self.records == 0 && self.unknown == 0
    }

    pub(super) fn note_in(self, plan: &mut Plan) {
        let known = Some(self).filter(|it| it.unknown == 0);
        (plan.records, plan.bytes) = (known.map(|it| it.records), known.map(|it| it.bytes));
    }
}

impl std::iter::Sum for Amount {
    fn sum<I: Iterator<Item = Self>>(amounts: I) -> Self {
        amounts.fold(Self::default(), |sum, it| Self {
            records: sum.records + it.records,
            bytes: sum.bytes + it.bytes,
            unknown: sum.unknown + it.unknown,
        })
    }
}

impl std::fmt::Display for Amount {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let size = format_bytes(self.bytes as f64);
        write!(f, "{} record(s) ({size})", self.records)?;
        match self.unknown {
            0 => Ok(()),
            unknown => write!(f, " and those of {unknown} partition(s) without an answer"),
        }
    }
}

impl PlanCalls<'_> {
    pub(super) async fn contents(self, topic: &Topic) -> Result<Vec<Contents>, BrokerError> {
        let services = self.session.unrestricted();
        let mut partitions = services.node.describe_topic(topic.name.as_str())?.1;
        ask_for_extents(&services.sampler, topic.id, &mut partitions).await;
        let all = partitions.into_iter().zip(&*topic.assignments);
        let contents = all.map(|(described, assignment)| Contents {
            partition: described.partition,
            extent: described.extent,
            gaps: assignment.gaps.clone(),
        });
        Ok(contents.collect())
    }

    /// Asks the leader of a partition for an offset, and waits for an election.
    pub(super) async fn offset(
        self,
        topic: &Arc<Topic>,
        partition: PartitionId,
        from: ReadFrom,
    ) -> Result<Offset, BrokerError> {
        let request = PartitionRead {
            from,
            baseline: None,
            isolation: Isolation::ReadUncommitted,
            max_bytes: 1,
            max_wait: Duration::ZERO,
        };
        let (plain, name) = (&self.session.unrestricted().plain, topic.name.as_str());
        let (_, read) = plain.read(name, Some(topic.id), partition, request).await?;
        Ok(read.offsets.start)
    }

    /// Returns the end of a partition.
    pub(super) async fn end(
        self,
        topic: &Arc<Topic>,
        contents: &Contents,
    ) -> Result<Offset, BrokerError> {
        match contents.extent {
            Some(extent) => Ok(extent.high_watermark),
            None => {
                self.offset(topic, contents.partition, ReadFrom::Latest)
                    .await
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quipu_model::{GapCause, OffsetGap, TimestampMs};

    use super::*;

    #[test]
    fn an_amount_leaves_out_gaps_and_names_the_partitions_that_it_lacks() {
        let [start, gap_start, gap_end, end] = [2, 4, 100, 106].map(Offset::new);
        let partition = |extent| Contents {
            partition: PartitionId::new(0),
            extent,
            gaps: OffsetGaps::from_iter([OffsetGap {
                start: gap_start,
                end: gap_end,
                at: TimestampMs::NONE,
                cause: GapCause::Recovery,
            }]),
        };
        let known = partition(Some(Extent {
            log_start: start,
            high_watermark: end,
            size_bytes: 800,
        }));
        assert_eq!(known.before(gap_end).to_string(), "2 record(s) (200B)");
        let (mut plan, all) = (Plan::default(), [known, partition(None)]);
        let all: Amount = all.iter().map(Contents::all).sum();
        assert!(
            all.to_string()
                .ends_with("(800B) and those of 1 partition(s) without an answer")
        );
        all.note_in(&mut plan);
        assert_eq!((plan.records, plan.bytes), (None, None));
    }
}
