//! Stores an event that exceeds a batch.
//!
//! Its records are joined, and cut into parts. Each part is a record with the key `FF`, its number,
//! and whether it is the last one. A load uses the event only if all parts follow each other. The
//! log must not be compacted.

use bytes::{Buf, BufMut, Bytes};
use quipu_coordinator::{DecodeError, StateMachine, StoredRecord};
use quipu_model::batch::Record;

const PART_BYTES: usize = 2 << 20;
const MARK: u8 = 0xff;
/// The length of a missing value.
const NO_VALUE: u32 = u32::MAX;

/// The key and the value of a record.
pub(super) type Encoded = (Vec<u8>, Option<Vec<u8>>);

/// Returns the parts of an event.
pub(super) fn split(records: Vec<Encoded>) -> Vec<Encoded> {
    let mut parts = vec![Vec::new()];
    let mut write = |mut bytes: &[u8]| {
        while let Some(last) = parts.last_mut() {
            let (fitting, rest) = bytes.split_at(bytes.len().min(PART_BYTES - last.len()));
            last.extend_from_slice(fitting);
            if rest.is_empty() {
                break;
            }
            parts.push(Vec::with_capacity(PART_BYTES));
            bytes = rest;
        }
    };
    for (key, value) in records {
        for field in [Some(key), value] {
            let length = field.as_ref().map_or(NO_VALUE, |it| it.len() as u32);
            write(&length.to_be_bytes());
            write(&field.unwrap_or_default());
        }
    }
    let count = parts.len() as u32;
    let numbered = (0..).zip(parts).map(|(number, part): (u32, _)| {
        let mut key = vec![MARK];
        key.put_u32(number);
        key.put_u8((number + 1 == count).into());
        (key, Some(part))
    });
    numbered.collect()
}

/// The parts that a load has read of an event.
#[derive(Debug, Default)]
pub(super) struct Joiner {
    count: u32,
    bytes: Vec<u8>,
}

impl Joiner {
    /// Applies the next record of a log.
    pub(super) fn replay<S: StateMachine>(
        &mut self,
        state_machine: &mut S,
        record: &Record,
    ) -> Result<(), DecodeError> {
        let mut replay = |key: Option<&[u8]>, value: Option<&[u8]>| {
            if let Some(stored) = S::Record::decode(key, value)? {
                state_machine.replay_from(record.timestamp, stored);
            }
            Ok(())
        };
        let (key, value) = (record.key.as_deref(), record.value.as_deref());
        match S::HAS_LARGE_EVENTS {
            true => self.read((key, value), replay),
            false => replay(key, value),
        }
    }

    /// Passes on a record, or the records of the event that it completes.
    ///
    /// A write can fail between two parts, a restore can end there, and a trimmed log can start
    /// there. Such an event has no effect, or a later record repeats it.
    fn read(
        &mut self,
        (key, value): (Option<&[u8]>, Option<&[u8]>),
        mut replay: impl FnMut(Option<&[u8]>, Option<&[u8]>) -> Result<(), DecodeError>,
    ) -> Result<(), DecodeError> {
        let Some(&[MARK, a, b, c, d, is_last]) = key else {
            *self = Self::default();
            return replay(key, value);
        };
        let number = u32::from_be_bytes([a, b, c, d]);
        if number != self.count {
            *self = Self::default();
        }
        if number == self.count {
            self.count += 1;
            self.bytes.extend_from_slice(value.unwrap_or_default());
        }
        if is_last == 0 {
            return Ok(());
        }
        let mut bytes = Bytes::from(std::mem::take(self).bytes);
        while !bytes.is_empty() {
            let (key, value) = (field(&mut bytes)?, field(&mut bytes)?);
            replay(key.as_deref(), value.as_deref())?;
        }
        Ok(())
    }
}

fn field(bytes: &mut Bytes) -> Result<Option<Bytes>, DecodeError> {
    match bytes.try_get_u32() {
        Ok(NO_VALUE) => Ok(None),
        Ok(length) if length as usize <= bytes.len() => Ok(Some(bytes.split_to(length as usize))),
        _ => Err(DecodeError::InvalidField("a length in a part")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(log: &[Encoded]) -> Vec<Encoded> {
        let (mut joiner, mut found) = (Joiner::default(), Vec::new());
        for (key, value) in log {
            let replay = |key: Option<&[u8]>, value: Option<&[u8]>| {
                found.push((key.unwrap().to_vec(), value.map(<[u8]>::to_vec)));
                Ok(())
            };
            joiner.read((Some(key), value.as_deref()), replay).unwrap();
        }
        found
    }

    #[test]
    fn event_is_loaded_whole_or_not_at_all() {
        let record = |key: u8, bytes: usize| (vec![key], Some(vec![key; bytes]));
        let event = vec![
            record(1, PART_BYTES - 11),
            (vec![2], None),
            record(3, 3 << 20),
        ];
        let (parts, other) = (split(event.clone()), vec![record(4, 0)]);
        assert_eq!(parts.len(), 3);
        for cut in 1..parts.len() {
            let (head, tail) = parts.split_at(cut);
            assert!(load(head).is_empty() && load(tail).is_empty());
            assert!(load(&[head, &other, tail].concat()) == other);
            assert!(load(&[head, &parts].concat()) == event);
            assert!(load(&[tail, &parts].concat()) == event);
        }
    }
}
