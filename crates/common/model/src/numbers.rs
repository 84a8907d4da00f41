//! Newtypes for the numbers of a log.

use std::{fmt, time::Duration};

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name($inner);

        impl $name {
            /// Wraps a plain number.
            pub const fn new(value: $inner) -> Self {
                Self(value)
            }

            /// Returns the plain number.
            pub const fn get(self) -> $inner {
                self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number! {
    /// The position of a record in a partition. The first record has offset 0. The record batch
    /// format limits offsets to `i64::MAX`.
    Offset(u64)
}
number! {
    /// The position of a byte in a file.
    Position(u64)
}
number! {
    /// The index of an entry in a partition's Raft log. Batches, blank entries, membership entries
    /// and trims take one index each.
    RaftIndex(u64)
}
number! {
    /// A Raft term. Clients see it as [`LeaderEpoch`].
    Term(u64)
}
number! {
    /// A Raft term as it appears in the client protocols and in record batches. -1 means unknown.
    LeaderEpoch(i32)
}
number! {
    /// The id of an idempotent producer. -1 means that the batch is not idempotent.
    ProducerId(i64)
}
number! {
    /// The epoch of a producer id. A higher epoch fences all lower ones.
    ProducerEpoch(i16)
}
number! {
    /// The sequence number of a record. It counts within one producer id, epoch and partition, and
    /// wraps from `i32::MAX` to 0.
    Sequence(i32)
}
number! {
    /// Orders the transactions of a producer id. The first number is at least 1; 0 means none.
    TransactionNumber(u64)
}
number! {
    /// Milliseconds since the Unix epoch. -1 means that there is no timestamp.
    TimestampMs(i64)
}

impl Offset {
    /// The first offset of a partition.
    pub const ZERO: Self = Self(0);

    /// Returns the offset `count` records later. Saturates at the maximum.
    pub const fn plus(self, count: u64) -> Self {
        Self(self.0.saturating_add(count))
    }

    /// Returns the number of offsets from `earlier` to this one, or 0 if `earlier` is not lower.
    pub const fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl Position {
    /// Returns the position `bytes` bytes later. Saturates at the maximum.
    pub const fn plus(self, bytes: u64) -> Self {
        Self(self.0.saturating_add(bytes))
    }
}

impl RaftIndex {
    /// Returns the next index.
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl Term {
    /// Converts the term for clients. Terms above `i32::MAX` become `i32::MAX`, the limit of the
    /// format.
    pub fn leader_epoch(self) -> LeaderEpoch {
        LeaderEpoch(i32::try_from(self.0).unwrap_or(i32::MAX))
    }
}

impl ProducerId {
    /// The producer id of batches that are not idempotent.
    pub const NONE: Self = Self(-1);

    /// Returns whether this is the id of an idempotent producer.
    pub const fn is_some(self) -> bool {
        self.0 >= 0
    }
}

impl Sequence {
    /// Returns the sequence number `count` records later. It wraps from `i32::MAX` to 0, as in
    /// Kafka.
    pub const fn plus(self, count: u32) -> Self {
        Self(((self.0 as i64 + count as i64) % (i32::MAX as i64 + 1)) as i32)
    }

    /// Returns whether `other` is ahead of this number by at most half of the range. A sequence
    /// number does not precede itself.
    pub const fn precedes(self, other: Self) -> bool {
        let ahead = (other.0 as i64 - self.0 as i64).rem_euclid(i32::MAX as i64 + 1);
        ahead != 0 && ahead <= 1 << 30
    }
}

impl TimestampMs {
    /// The absence of a timestamp.
    pub const NONE: Self = Self(-1);

    /// Returns a later time. The duration is rounded down to milliseconds, and the sum saturates.
    pub fn plus(self, duration: Duration) -> Self {
        Self(
            self.0
                .saturating_add(i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)),
        )
    }

    /// Returns the time since an earlier one, or zero if that time is later.
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0).max(0).cast_unsigned())
    }
}

/// Identifies a Raft entry by the term of the leader that created it and by its index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogId {
    /// The term of the leader that created the entry.
    pub term: Term,
    /// The index of the entry in the Raft log.
    pub index: RaftIndex,
}

impl LogId {
    /// Creates an id from plain numbers.
    pub const fn new(term: u64, index: u64) -> Self {
        Self {
            term: Term(term),
            index: RaftIndex(index),
        }
    }
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.term, self.index)
    }
}

/// The Raft vote of a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Vote {
    /// The term of the vote.
    pub term: Term,
    /// The candidate or leader that received the vote.
    pub node: crate::NodeId,
    /// Whether the candidate is known to have won the election.
    pub committed: bool,
}

#[cfg(test)]
mod tests {
    use super::{LeaderEpoch, Offset, Position, ProducerId, Sequence, Term};

    #[test]
    fn sequence_wraps_to_zero() {
        let last = Sequence::new(i32::MAX);
        assert_eq!(last.plus(0), last);
        assert_eq!(last.plus(1), Sequence::new(0));
        assert_eq!(Sequence::new(i32::MAX - 2).plus(5), Sequence::new(2));
        assert_eq!(Sequence::new(7).plus(i32::MAX as u32), Sequence::new(6));
        assert_eq!(last.plus(u32::MAX), Sequence::new(i32::MAX - 1));
    }

    #[test]
    fn sequence_order_holds_across_wraparound() {
        let (last, first) = (Sequence::new(i32::MAX), Sequence::new(0));
        assert!(last.precedes(first) && !first.precedes(last));
        assert!(first.precedes(Sequence::new(1)) && !first.precedes(first));
    }

    #[test]
    fn offsets_and_positions_saturate() {
        assert_eq!(Offset::ZERO.plus(3).since(Offset::new(1)), 2);
        assert_eq!(Offset::new(1).since(Offset::new(3)), 0);
        assert_eq!(Offset::new(u64::MAX).plus(1), Offset::new(u64::MAX));
        assert_eq!(Position::new(u64::MAX).plus(1), Position::new(u64::MAX));
    }

    #[test]
    fn leader_epoch_saturates_for_large_terms() {
        assert_eq!(Term::new(5).leader_epoch(), LeaderEpoch::new(5));
        assert_eq!(
            Term::new(1 << 40).leader_epoch(),
            LeaderEpoch::new(i32::MAX)
        );
    }

    #[test]
    fn negative_producer_id_means_none() {
        assert!(ProducerId::new(0).is_some());
        assert!(!ProducerId::NONE.is_some());
    }
}
