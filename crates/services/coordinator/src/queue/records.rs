//! The records that store the state of queue groups.
//!
//! The key of a record is the id of the group. The value consists of all changes that one event
//! made to the group, so an event is stored completely or not at all. Replay needs every record, so
//! the partition must not be compacted. Snapshots make earlier records superfluous.
//!
//! Numbers are variable-length integers (LEB128) unless their size is given. Durations are in
//! tenths of a second, and times in milliseconds since the Unix epoch. [`fields`](super::fields)
//! describes the remaining fields.
//!
//! ```text
//! format u8 = 1 | change …
//!
//! a change:
//! 1 start     offset                               the group begins or restarts at this offset
//! 2 lock      member | duration | ranges           a member acquired these records
//! 3 renew     duration | ranges                    the locks of these records last longer
//! 4 finish    ranges                               these records are not delivered again
//! 5 return    failed u8 | ranges                   these records can be delivered again
//! 6 delete    nothing                              the group is deleted
//! 7 snapshot  first offset | end offset | first offset that was never delivered
//!             | members: count | member …
//!             | runs: count | (distance | length | deliveries | failures
//!                              | 0, or 1 + index of the member that holds them | time left) …
//! 8 snapshot  the same | details                   replaces 7, which is no longer written
//! 9 delay     failed u8 | time | ranges            these records can be delivered at this time
//! 10 dead     failed u8 | cause | ranges           these records are dead letters
//! 11 failure  time | ranges                        these records failed for the first time
//! 12 scan     ranges | waiting ranges | details    the result of a scan of these records
//! 13 forget   offset                               removes the message ids before this offset
//! 14 forward  forwarding                           a batch for another topic begins or ends
//! 15 park     count | (distance | length | level u8) …    these records wait outside the window.
//!                                                  It needs feature level 12, and can follow 8 or 12
//! 16 redrive  count | record …                     the contents of redriven records. It needs
//!                                                  feature level 13, and follows 8 or 12
//! 17 moved    count | (source | message) …         the ids of moved messages. It needs level 13
//! 18 weigh    ranges | count | (distance | length | fingerprint | bytes) …
//!                                                  removes and adds weights. It needs level 13
//!
//! a member:   length | UTF-8 bytes
//! ranges:     count | (distance from the end of the range before | length) …
//! ```

use quipu_model::Offset;

use super::{
    change::{Change, Chunk, Unfinished},
    codec::{Reader, Writer},
    fields::{Field, decode_range, decode_ranges, encode_range, encode_ranges},
    locks::{Counts, Tenths},
    range::OffsetRange,
    redriven_records::size_of_record,
};
use crate::{
    DecodeError, StoredRecord,
    group::{GroupId, MemberId},
};

impl Change {
    const START: u8 = 1;
    const LOCK: u8 = 2;
    const RENEW: u8 = 3;
    const FINISH: u8 = 4;
    const RETURN: u8 = 5;
    const DELETE: u8 = 6;
    const SNAPSHOT_WITHOUT_DETAILS: u8 = 7;
    const SNAPSHOT: u8 = 8;
    const DELAY: u8 = 9;
    const DEAD: u8 = 10;
    const FIRST_FAILURE: u8 = 11;
    const SCAN: u8 = 12;
    const FORGET_IDS: u8 = 13;
    const FORWARD: u8 = 14;
    const PARK: u8 = 15;
    const REDRIVE: u8 = 16;
    const MOVED: u8 = 17;
    const WEIGH: u8 = 18;

    /// Returns the approximate size of the encoded change.
    fn approximate_bytes(&self) -> usize {
        match self {
            Self::Start(_) | Self::ForgetIds(_) | Self::Delete => 8,
            Self::Delay { ranges, .. } | Self::FirstFailure { ranges, .. } => 12 + 4 * ranges.len(),
            Self::Dead { cause, ranges, .. } => 8 + cause.len() + 4 * ranges.len(),
            Self::Scan {
                scanned,
                waiting,
                details,
            } => 16 + 4 * (scanned.len() + waiting.len()) + details.approximate_bytes(),
            Self::Redrive(records) => records.iter().map(size_of_record).sum(),
            Self::Moved(ids) => 8 + 20 * ids.len(),
            Self::Weigh { removed, added } => 8 + 4 * removed.len() + 20 * added.len(),
            Self::Park(runs) => 8 + 4 * runs.len(),
            Self::Forward(batch) => 16 + 4 * batch.ranges.len(),
            Self::Lock { ranges, .. } => 40 + 4 * ranges.len(),
            Self::Renew { ranges, .. } | Self::Finish(ranges) | Self::Return { ranges, .. } => {
                8 + 4 * ranges.len()
            }
            Self::Snapshot(chunk) => 64 + 8 * chunk.runs.len() + chunk.details.approximate_bytes(),
        }
    }

    fn encode(&self, writer: &mut Writer) {
        match self {
            Self::Start(offset) => {
                writer.byte(Self::START);
                writer.number(offset.get());
            }
            Self::Lock {
                member,
                duration,
                ranges,
            } => {
                writer.byte(Self::LOCK);
                writer.text(member.as_str());
                writer.number(duration.0.into());
                encode_ranges(ranges, writer);
            }
            Self::Renew { duration, ranges } => {
                writer.byte(Self::RENEW);
                writer.number(duration.0.into());
                encode_ranges(ranges, writer);
            }
            Self::Finish(ranges) => {
                writer.byte(Self::FINISH);
                encode_ranges(ranges, writer);
            }
            Self::Return { failed, ranges } => {
                writer.byte(Self::RETURN);
                writer.byte((*failed).into());
                encode_ranges(ranges, writer);
            }
            Self::Delay {
                failed,
                until,
                ranges,
            } => {
                writer.byte(Self::DELAY);
                writer.byte((*failed).into());
                until.write(writer);
                encode_ranges(ranges, writer);
            }
            Self::Dead {
                failed,
                cause,
                ranges,
            } => {
                writer.byte(Self::DEAD);
                writer.byte((*failed).into());
                cause.write(writer);
                encode_ranges(ranges, writer);
            }
            Self::FirstFailure { at, ranges } => {
                writer.byte(Self::FIRST_FAILURE);
                at.write(writer);
                encode_ranges(ranges, writer);
            }
            Self::Scan {
                scanned,
                waiting,
                details,
            } => {
                writer.byte(Self::SCAN);
                encode_ranges(scanned, writer);
                encode_ranges(waiting, writer);
                details.write(writer);
            }
            Self::ForgetIds(end) => {
                writer.byte(Self::FORGET_IDS);
                writer.number(end.get());
            }
            Self::Forward(batch) => {
                writer.byte(Self::FORWARD);
                batch.write(writer);
            }
            Self::Park(runs) => {
                writer.byte(Self::PARK);
                runs.write(writer);
            }
            Self::Redrive(records) => {
                writer.byte(Self::REDRIVE);
                records.write(writer);
            }
            Self::Moved(ids) => {
                writer.byte(Self::MOVED);
                ids.write(writer);
            }
            Self::Weigh { removed, added } => {
                writer.byte(Self::WEIGH);
                encode_ranges(removed, writer);
                added.write(writer);
            }
            Self::Delete => writer.byte(Self::DELETE),
            Self::Snapshot(chunk) => {
                writer.byte(Self::SNAPSHOT);
                encode_chunk(chunk, writer);
                chunk.details.write(writer);
            }
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(match reader.byte()? {
            Self::START => Self::Start(Offset::new(reader.number()?)),
            Self::LOCK => Self::Lock {
                member: decode_member(reader)?,
                duration: Tenths(reader.small_number()?),
                ranges: decode_ranges(reader)?,
            },
            Self::RENEW => Self::Renew {
                duration: Tenths(reader.small_number()?),
                ranges: decode_ranges(reader)?,
            },
            Self::FINISH => Self::Finish(decode_ranges(reader)?),
            Self::RETURN => Self::Return {
                failed: reader.byte()? != 0,
                ranges: decode_ranges(reader)?,
            },
            Self::DELETE => Self::Delete,
            Self::SNAPSHOT_WITHOUT_DETAILS => Self::Snapshot(decode_chunk(reader)?),
            Self::SNAPSHOT => {
                let mut chunk = decode_chunk(reader)?;
                chunk.details = Field::read(reader)?;
                Self::Snapshot(chunk)
            }
            Self::DELAY => Self::Delay {
                failed: reader.byte()? != 0,
                until: Field::read(reader)?,
                ranges: decode_ranges(reader)?,
            },
            Self::DEAD => Self::Dead {
                failed: reader.byte()? != 0,
                cause: Field::read(reader)?,
                ranges: decode_ranges(reader)?,
            },
            Self::FIRST_FAILURE => Self::FirstFailure {
                at: Field::read(reader)?,
                ranges: decode_ranges(reader)?,
            },
            Self::SCAN => Self::Scan {
                scanned: decode_ranges(reader)?,
                waiting: decode_ranges(reader)?,
                details: Field::read(reader)?,
            },
            Self::FORGET_IDS => Self::ForgetIds(Offset::new(reader.number()?)),
            Self::FORWARD => Self::Forward(Field::read(reader)?),
            Self::PARK => Self::Park(Field::read(reader)?),
            Self::REDRIVE => Self::Redrive(Field::read(reader)?),
            Self::MOVED => Self::Moved(Field::read(reader)?),
            Self::WEIGH => Self::Weigh {
                removed: decode_ranges(reader)?,
                added: Field::read(reader)?,
            },
            _ => return Err(DecodeError::UnknownFormat),
        })
    }
}

/// The changes that one event made to a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueRecord {
    pub(super) group: GroupId,
    pub(super) changes: Vec<Change>,
}

impl QueueRecord {
    const FORMAT: u8 = 1;

    /// Returns the approximate size of the record in the log.
    pub(super) fn approximate_bytes(&self) -> usize {
        let changes = self.changes.iter().map(Change::approximate_bytes);
        16 + self.group.as_str().len() + changes.sum::<usize>()
    }
}

impl StoredRecord for QueueRecord {
    fn encode(&self) -> (Vec<u8>, Option<Vec<u8>>) {
        let mut writer = Writer::default();
        writer.byte(Self::FORMAT);
        for change in &self.changes {
            change.encode(&mut writer);
        }
        let key = self.group.as_str().as_bytes().to_vec();
        (key, Some(writer.into_bytes()))
    }

    fn decode(key: Option<&[u8]>, value: Option<&[u8]>) -> Result<Option<Self>, DecodeError> {
        let key = key.ok_or(DecodeError::MissingKey)?;
        if key.is_empty() {
            return Ok(None);
        }
        let group = std::str::from_utf8(key).ok();
        let group = group.and_then(|name| GroupId::new(name).ok());
        let group = group.ok_or(DecodeError::InvalidField("the group id"))?;
        let mut reader = Reader::new(value.unwrap_or_default());
        if reader.byte()? != Self::FORMAT {
            return Err(DecodeError::UnknownFormat);
        }
        let mut changes = Vec::new();
        while !reader.is_empty() {
            changes.push(Change::decode(&mut reader)?);
        }
        Ok(Some(Self { group, changes }))
    }
}

fn decode_member(reader: &mut Reader<'_>) -> Result<MemberId, DecodeError> {
    let member = MemberId::new(reader.text()?);
    member.map_err(|_| DecodeError::InvalidField("the member id"))
}

fn encode_chunk(chunk: &Chunk, writer: &mut Writer) {
    for offset in [chunk.range.first, chunk.range.end, chunk.next] {
        writer.number(offset.get());
    }
    let members = chunk.runs.iter().filter_map(|run| run.lock.as_ref());
    let mut members: Vec<_> = members.map(|(member, _)| member).collect();
    members.sort_unstable();
    members.dedup();
    writer.number(members.len() as u64);
    for member in &members {
        writer.text(member.as_str());
    }
    writer.number(chunk.runs.len() as u64);
    let mut end = chunk.range.first;
    for run in &chunk.runs {
        encode_range(run.range, &mut end, writer);
        writer.number(run.counts.deliveries.into());
        writer.number(run.counts.failures.into());
        let lock = run.lock.as_ref();
        match lock.and_then(|(member, left)| Some((members.binary_search(&member).ok()?, left))) {
            Some((index, left)) => {
                writer.number(index as u64 + 1);
                writer.number(left.0.into());
            }
            None => writer.number(0),
        }
    }
}

fn decode_chunk(reader: &mut Reader<'_>) -> Result<Chunk, DecodeError> {
    let first = Offset::new(reader.number()?);
    let range = OffsetRange::new(first, Offset::new(reader.number()?));
    let next = Offset::new(reader.number()?);
    let members = (0..reader.number()?).map(|_| decode_member(reader));
    let members = members.collect::<Result<Vec<_>, _>>()?;
    let mut end = range.first;
    let runs = (0..reader.number()?).map(|_| decode_run(&mut end, &members, reader));
    let runs = runs.collect::<Result<_, _>>()?;
    Ok(Chunk {
        range,
        next,
        runs,
        details: Box::default(),
    })
}

fn decode_run(
    end: &mut Offset,
    members: &[MemberId],
    reader: &mut Reader<'_>,
) -> Result<Unfinished, DecodeError> {
    let range = decode_range(end, reader)?;
    let counts = Counts {
        deliveries: reader.count()?,
        failures: reader.count()?,
    };
    let lock = match reader.number()? {
        0 => None,
        number => {
            let member = usize::try_from(number - 1).ok();
            let member = member.and_then(|index| members.get(index));
            let member = member.ok_or(DecodeError::InvalidField("the index of a member"))?;
            Some((member.clone(), Tenths(reader.small_number()?)))
        }
    };
    Ok(Unfinished {
        range,
        counts,
        lock,
    })
}
