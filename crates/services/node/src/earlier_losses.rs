//! What a partition has lost before a read begins. `fetch::losses` has the rule for the rest of it.

use quipu_metadata::{BrokerError, Reason};
use quipu_model::{Baseline, TimestampMs};
use quipu_replication::Partition;

/// Returns the baseline of a reader that begins now. The tombstones that compaction has applied
/// delete nothing that it will receive, so it does not need them.
pub(crate) fn present_baseline(partition: &Partition) -> Baseline {
    Baseline {
        compacted_before: partition.tombstones().applied_before,
        recovered_before: partition.gaps().recovered_before(),
    }
}

/// Fails if a read that starts at a time would lack records of its range.
pub(crate) async fn check_time(
    partition: &Partition,
    time: TimestampMs,
) -> Result<(), BrokerError> {
    let (gaps, start) = (partition.gaps(), partition.start_offset());
    let cause = match gaps.iter().find(|it| it.at >= time && it.end > start) {
        Some(gap) => format!(
            "the {} of {} may have lost records",
            gap.cause,
            format_time(gap.at)
        ),
        None if partition.has_lost_since(time).await? => "records were deleted".to_owned(),
        None => return Ok(()),
    };
    let message = format!(
        "the time {} is out of range: in partition {}, {cause} that can be from this time or a later one",
        format_time(time),
        partition.key()
    );
    Err(BrokerError::new(Reason::OffsetOutOfRange, message))
}

pub(crate) fn format_time(time: TimestampMs) -> String {
    time.to_rfc3339().unwrap_or_else(|| time.get().to_string())
}
