//! The encoding of the fields of [`Details`] and [`Forwarding`].
//!
//! ```text
//! details:     attributes | soon | later | ids | delayed | dead | first failures
//! each list:   count | (distance from the previous entry | length, for a range | value) …
//! attributes:  key hash, or 0 | priority | 1 + time of expiry, or 0
//! id:          16 bytes | timestamp
//! delayed:     deliveries | failures | time
//! dead:        deliveries | failures | cause
//! forwarding:  producer id | producer epoch | partition | ranges
//! record:      offset | timestamp | key | value | count | (length | name | value) …
//! key, value:  0, or 1 | length | bytes
//! ```

use std::sync::Arc;

use bytes::Bytes;
use quipu_model::{
    Offset, PartitionId, ProducerEpoch, ProducerId, TimestampMs,
    batch::{Record, RecordHeader},
};

use super::{
    change::{Details, Forwarding, Weight},
    codec::{Reader, Writer},
    locks::Counts,
    message_ids::MessageId,
    moved::MoveId,
    order::{Attributes, KeyHash},
    range::OffsetRange,
};
use crate::DecodeError;

/// A part of a stored change.
pub(super) trait Field: Sized {
    fn write(&self, writer: &mut Writer);
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError>;
}

impl Field for TimestampMs {
    fn write(&self, writer: &mut Writer) {
        writer.number(self.get().cast_unsigned());
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self::new(reader.number()?.cast_signed()))
    }
}

impl Field for u8 {
    fn write(&self, writer: &mut Writer) {
        writer.byte(*self);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        reader.byte()
    }
}

impl Field for Arc<str> {
    fn write(&self, writer: &mut Writer) {
        writer.text(self);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        reader.text().map(Self::from)
    }
}

impl<T: Field> Field for (Counts, T) {
    fn write(&self, writer: &mut Writer) {
        writer.number(self.0.deliveries.into());
        writer.number(self.0.failures.into());
        self.1.write(writer);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let counts = Counts {
            deliveries: reader.count()?,
            failures: reader.count()?,
        };
        Ok((counts, T::read(reader)?))
    }
}

impl Field for Attributes {
    fn write(&self, writer: &mut Writer) {
        writer.number(self.key.map_or(0, KeyHash::get));
        writer.byte(self.priority);
        writer.number(
            self.expires_at
                .map_or(0, |at| at.get().max(0).cast_unsigned() + 1),
        );
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            key: KeyHash::new(reader.number()?),
            priority: reader.byte()?,
            expires_at: reader
                .number()?
                .checked_sub(1)
                .map(|at| TimestampMs::new(at.cast_signed())),
        })
    }
}

impl Field for Weight {
    fn write(&self, writer: &mut Writer) {
        writer.number(self.fingerprint);
        writer.number(self.bytes);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            fingerprint: reader.number()?,
            bytes: reader.number()?,
        })
    }
}

impl Field for MessageId {
    fn write(&self, writer: &mut Writer) {
        self.hash.iter().for_each(|byte| writer.byte(*byte));
        self.timestamp.write(writer);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut hash = [0; 16];
        for byte in &mut hash {
            *byte = reader.byte()?;
        }
        Ok(Self {
            hash,
            timestamp: Field::read(reader)?,
        })
    }
}

impl<T: Field> Field for Vec<(Offset, T)> {
    fn write(&self, writer: &mut Writer) {
        writer.number(self.len() as u64);
        let mut previous = Offset::ZERO;
        for (offset, value) in self {
            writer.number(offset.since(previous));
            value.write(writer);
            previous = *offset;
        }
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut offset = Offset::ZERO;
        let entries = (0..reader.number()?).map(|_| {
            offset = offset.plus(reader.number()?);
            Ok((offset, T::read(reader)?))
        });
        entries.collect()
    }
}

impl<T: Field> Field for Vec<(OffsetRange, T)> {
    fn write(&self, writer: &mut Writer) {
        writer.number(self.len() as u64);
        let mut end = Offset::ZERO;
        for (range, value) in self {
            encode_range(*range, &mut end, writer);
            value.write(writer);
        }
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut end = Offset::ZERO;
        (0..reader.number()?)
            .map(|_| Ok((decode_range(&mut end, reader)?, T::read(reader)?)))
            .collect()
    }
}

impl Field for Box<Details> {
    fn write(&self, writer: &mut Writer) {
        self.attributes.write(writer);
        self.soon.write(writer);
        self.later.write(writer);
        self.ids.write(writer);
        self.delayed.write(writer);
        self.dead.write(writer);
        self.first_failures.write(writer);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self::new(Details {
            attributes: Field::read(reader)?,
            soon: Field::read(reader)?,
            later: Field::read(reader)?,
            ids: Field::read(reader)?,
            delayed: Field::read(reader)?,
            dead: Field::read(reader)?,
            first_failures: Field::read(reader)?,
        }))
    }
}

impl Field for Option<Bytes> {
    fn write(&self, writer: &mut Writer) {
        writer.byte(self.is_some().into());
        self.iter().for_each(|it| writer.bytes(it));
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let is_present = reader.byte()? != 0;
        let bytes = is_present.then(|| reader.bytes()).transpose()?;
        Ok(bytes.map(Bytes::copy_from_slice))
    }
}

impl Field for Vec<MoveId> {
    fn write(&self, writer: &mut Writer) {
        writer.number(self.len() as u64);
        for id in self {
            writer.number(id.source);
            writer.number(id.message);
        }
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let ids = (0..reader.number()?).map(|_| {
            Ok(MoveId {
                source: reader.number()?,
                message: reader.number()?,
            })
        });
        ids.collect()
    }
}

impl Field for Vec<Record> {
    fn write(&self, writer: &mut Writer) {
        writer.number(self.len() as u64);
        for record in self {
            writer.number(record.offset.get());
            record.timestamp.write(writer);
            record.key.write(writer);
            record.value.write(writer);
            writer.number(record.headers.len() as u64);
            for header in &record.headers {
                writer.bytes(&header.key);
                header.value.write(writer);
            }
        }
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let header = |reader: &mut Reader<'_>| {
            Ok(RecordHeader {
                key: Bytes::copy_from_slice(reader.bytes()?),
                value: Field::read(reader)?,
            })
        };
        let records = (0..reader.number()?).map(|_| {
            Ok(Record {
                offset: Offset::new(reader.number()?),
                timestamp: Field::read(reader)?,
                key: Field::read(reader)?,
                value: Field::read(reader)?,
                headers: (0..reader.number()?)
                    .map(|_| header(reader))
                    .collect::<Result<_, DecodeError>>()?,
            })
        });
        records.collect()
    }
}

impl Field for Forwarding {
    fn write(&self, writer: &mut Writer) {
        writer.number(self.producer.get().cast_unsigned());
        writer.number(self.epoch.get().cast_unsigned().into());
        writer.number(self.partition.get().into());
        encode_ranges(&self.ranges, writer);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            producer: ProducerId::new(reader.number()?.cast_signed()),
            epoch: ProducerEpoch::new(reader.count()?.cast_signed()),
            partition: PartitionId::new(reader.small_number()?),
            ranges: decode_ranges(reader)?,
        })
    }
}

pub(super) fn encode_ranges(ranges: &[OffsetRange], writer: &mut Writer) {
    writer.number(ranges.len() as u64);
    let mut end = Offset::ZERO;
    for range in ranges {
        encode_range(*range, &mut end, writer);
    }
}

pub(super) fn decode_ranges(reader: &mut Reader<'_>) -> Result<Vec<OffsetRange>, DecodeError> {
    let count = reader.number()?;
    let mut end = Offset::ZERO;
    (0..count).map(|_| decode_range(&mut end, reader)).collect()
}

/// Encodes a range relative to the end of the one before it.
pub(super) fn encode_range(range: OffsetRange, end: &mut Offset, writer: &mut Writer) {
    writer.number(range.first.since(*end));
    writer.number(range.len());
    *end = range.end;
}

pub(super) fn decode_range(
    end: &mut Offset,
    reader: &mut Reader<'_>,
) -> Result<OffsetRange, DecodeError> {
    let first = end.plus(reader.number()?);
    *end = first.plus(reader.number()?);
    match *end < OffsetRange::MAX_END {
        true => Ok(OffsetRange::new(first, *end)),
        false => Err(DecodeError::InvalidField("an offset")),
    }
}
