//! The settings of a consumer, and the partitions that it reads.

use std::{str::FromStr, time::Duration};

use quipu_model::{
    Cursor, Isolation, Offset, TimestampMs, TopicConfig,
    units::{parse_digits, parse_time},
};

use crate::{Result, error::Error, producer::now};

/// The position at which a consumer starts to read a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartOffset {
    /// At the first record that the partition retains.
    Earliest,
    /// After the last record that is committed now. Only new records are read.
    Latest,
    /// At this offset. Prefer a cursor for a stored position: an offset names no topic, and it also
    /// fails for tombstones and records that were lost before its reader began.
    Offset(Offset),
    /// Where an earlier consumer has stopped. See [`Consumer::cursor`](crate::Consumer::cursor).
    Cursor(Cursor),
    /// At the first record with this timestamp or a later one, or at the current end if there is
    /// none. A [`Consumer`](crate::Consumer) leaves out the older records that follow it.
    Timestamp(TimestampMs),
    /// This many offsets before the current end, or at the first retained record if there are
    /// fewer.
    FromEnd(u64),
}

impl StartOffset {
    /// Returns the position if it needs no lookup.
    pub fn cursor(self) -> Option<Cursor> {
        match self {
            Self::Offset(offset) => Some(Cursor::at(offset)),
            Self::Cursor(cursor) => Some(cursor),
            Self::Earliest | Self::Latest | Self::Timestamp(_) | Self::FromEnd(_) => None,
        }
    }

    /// Returns whether the position gives way to retention until the read has begun.
    pub(crate) fn is_oldest(self) -> bool {
        matches!(self, Self::Earliest | Self::FromEnd(_))
    }
}

/// Parses `earliest`, `latest`, an offset, a cursor, `-N` (N offsets before the end) or `@TIME`,
/// such as `@-1h` or `@2026-11-24T10:00:00Z`.
impl FromStr for StartOffset {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let bad = || {
            Error::invalid(format_args!(
                "{text:?} is not a position: use earliest, latest, an offset, -N for the last N offsets, or @TIME"
            ))
        };
        if let Some(time) = text.strip_prefix('@') {
            let time = parse_time(time, now()).map_err(Error::invalid)?;
            return Ok(Self::Timestamp(time));
        }
        // A number is an offset, but a date can mean nothing else.
        if parse_digits(text).is_none()
            && let Ok(time) = quipu_model::units::parse_instant(text)
        {
            return Ok(Self::Timestamp(time));
        }
        if let Some(count) = text.strip_prefix('-') {
            return parse_digits(count).map(Self::FromEnd).ok_or_else(bad);
        }
        match text {
            "earliest" => Ok(Self::Earliest),
            "latest" => Ok(Self::Latest),
            _ => match text.parse::<Cursor>().map_err(|_| bad())? {
                bare if bare == Cursor::at(bare.offset) => Ok(Self::Offset(bare.offset)),
                cursor => Ok(Self::Cursor(cursor)),
            },
        }
    }
}

/// The position at which a consumer stops reading a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EndOffset {
    /// Never: the consumer waits for new records.
    #[default]
    Never,
    /// After the last record that is acknowledged now, as a quorum confirms. The read waits for the
    /// open transactions before it, at most for the client's request timeout.
    Latest,
    /// Before this offset. If the partition does not contain it yet, the consumer waits for more
    /// records.
    Offset(Offset),
    /// Like `Latest`, but leaves out the records with this timestamp or a later one. The read stops
    /// after the last older record, however late that has arrived.
    Timestamp(TimestampMs),
}

/// A partition to read, with a start and an optional end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignment {
    pub(crate) topic: Box<str>,
    pub(crate) partition: u32,
    pub(crate) start: StartOffset,
    pub(crate) end: EndOffset,
}

impl Assignment {
    /// Reads a partition from `start`, without an end.
    pub fn new(topic: &str, partition: u32, start: StartOffset) -> Self {
        Self {
            topic: topic.into(),
            partition,
            start,
            end: EndOffset::Never,
        }
    }

    /// Sets the position at which to stop.
    #[must_use]
    pub fn until(mut self, end: EndOffset) -> Self {
        self.end = end;
        self
    }
}

/// What a consumer does if retention, the removal of tombstones or a forced recovery has taken what
/// it has not read, or if its offset is after the end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OffsetReset {
    /// Return an error, because records that the application expects are missing.
    #[default]
    Fail,
    /// Continue at the next record that exists. An offset after the end moves to the first record.
    Earliest,
    /// Like `Earliest`, but an offset outside of the partition moves to its end.
    Latest,
}

/// The settings of a [`Consumer`](crate::Consumer).
///
/// For each partition, a consumer buffers about [`prefetch`](Self::prefetch) ×
/// [`fetch_max_bytes`](Self::fetch_max_bytes). All partitions together stay within
/// [one limit](crate::Consumer::set_buffer_bytes).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerConfig {
    /// The maximum size of one message from the broker, in bytes: 1 byte to 32 MiB. Default: 1 MiB.
    ///
    /// Larger messages increase throughput and memory use. A batch that is larger than this is sent
    /// alone.
    pub fetch_max_bytes: u32,
    /// The number of messages that are buffered for each partition, at least 1. Default: 2.
    ///
    /// If the buffer is full, the consumer stops receiving, and the broker stops sending. A larger
    /// buffer keeps a fast application busy over a slow network.
    pub prefetch: usize,
    /// What to do if records that the consumer has not read are lost.
    /// Default: [`OffsetReset::Fail`].
    pub offset_reset: OffsetReset,
    /// Which records of transactions the consumer returns. Default: [`Isolation::ReadCommitted`].
    ///
    /// By default, a consumer waits at the oldest open transaction of a partition, and
    /// [`StartOffset::Latest`] starts there.
    pub isolation: Isolation,
    /// Whether times select exactly the records with those timestamps. Default: `true`.
    ///
    /// With `false`, a time stands for the offset of the first record that has reached it. Such a
    /// range can lack late records, and have older ones.
    pub exact_times: bool,
    /// Whether [`EndOffset::Latest`] includes the records after an open transaction.
    /// Default: `true`. With `false`, the read ends before the transaction without waiting.
    pub awaits_transactions: bool,
    /// Whether positions can come from a replica without a quorum. Default: `false`.
    ///
    /// Such a read can lack the newest records. Use it to rescue records from a last node.
    pub allow_stale: bool,
    /// The delay before the first attempt to reconnect. It doubles with each further one.
    /// Default: 20 ms.
    pub retry_backoff: Duration,
    /// The maximum delay before an attempt to reconnect. Default: 1 s.
    ///
    /// A longer delay reduces the load on a cluster that recovers from an outage. A shorter one
    /// resumes reading sooner.
    pub retry_backoff_max: Duration,
}

impl Default for ConsumerConfig {
    fn default() -> Self {
        Self {
            fetch_max_bytes: 1 << 20,
            prefetch: 2,
            offset_reset: OffsetReset::Fail,
            isolation: Isolation::ReadCommitted,
            exact_times: true,
            awaits_transactions: true,
            allow_stale: false,
            retry_backoff: Duration::from_millis(20),
            retry_backoff_max: Duration::from_secs(1),
        }
    }
}

impl ConsumerConfig {
    pub(crate) fn skips_losses(&self) -> bool {
        self.offset_reset != OffsetReset::Fail
    }

    pub(crate) fn check(&self) -> Result<()> {
        let largest = TopicConfig::MAX_MESSAGE_BYTES_LIMIT;
        if !(1..=largest).contains(&self.fetch_max_bytes) {
            return Err(Error::invalid(format_args!(
                "fetch_max_bytes is {}: choose 1 to {largest}",
                self.fetch_max_bytes
            )));
        }
        if self.prefetch == 0 {
            return Err(Error::invalid("prefetch is 0: choose at least 1"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_parse_in_every_form() {
        for (text, position) in [
            ("earliest", StartOffset::Earliest),
            ("latest", StartOffset::Latest),
            ("0", StartOffset::Offset(Offset::new(0))),
            ("12345", StartOffset::Offset(Offset::new(12345))),
            ("-10", StartOffset::FromEnd(10)),
            (
                "@1700000000000",
                StartOffset::Timestamp(TimestampMs::new(1_700_000_000_000)),
            ),
            (
                "@1970-01-01T00:00:01Z",
                StartOffset::Timestamp(TimestampMs::new(1000)),
            ),
        ] {
            assert_eq!(text.parse().ok(), Some(position), "{text}");
        }
    }

    #[test]
    fn an_invalid_position_is_refused() {
        for text in [
            "",
            "-",
            "--1",
            "+1",
            "1.5",
            "soon",
            "18446744073709551616",
            "@",
            "@yesterday",
            "@-",
            "@-1",
        ] {
            assert!(text.parse::<StartOffset>().is_err(), "{text}");
        }
    }
}
