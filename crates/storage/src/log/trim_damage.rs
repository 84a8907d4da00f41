//! Damage that a replay finds in the segments that the log has deleted since its checkpoint.

use quipu_model::{Offset, TimestampMs, batch::Marker};

use super::{
    core::{CoreError, LogCore},
    producers::ProducerTable,
    segment::SegmentError,
    wreck::Wreck,
};

/// What a replay does about damage in the segments that a trim removes. The log has deleted their
/// records, but the trim needs their producers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TrimDamage {
    /// Such damage would stop the replay, because another replica can have all producers.
    Stops,
    /// Such damage has stopped the replay.
    HasStopped,
    /// An operator has given up the damaged batches.
    GivenUp,
}

impl TrimDamage {
    /// Returns the producers at `base`, which is the start of a segment or the end of the log.
    pub(super) fn producers_at(
        &mut self,
        core: &LogCore,
        base: Offset,
        now: TimestampMs,
    ) -> Result<ProducerTable, CoreError> {
        let snapshots = core.producer_snapshots();
        let known = match snapshots.at(base, now) {
            Err((_, SegmentError::Corrupt { .. })) if *self == Self::GivenUp => {
                snapshots.at_with(base, |table, segment| {
                    let wreck = Wreck::examine(&*core.disk, &core.dir, segment.state(), &core.raft);
                    let visited = wreck.and_then(|wreck| {
                        wreck.visit_intact(|batch| {
                            let header = batch.header();
                            let marker = Marker::parse(header, batch.bytes());
                            table.record_batch(header, marker, header.base_offset, now);
                        })
                    });
                    visited.map_err(SegmentError::Io)
                })
            }
            known => known,
        };
        known.map_err(|(segment, error)| {
            *self = Self::HasStopped;
            CoreError::Segment(segment.path.clone(), error)
        })
    }

    /// Forgets the damage of a log that another one has replaced.
    pub(super) fn forget(&mut self) {
        if *self == Self::HasStopped {
            *self = Self::Stops;
        }
    }
}
