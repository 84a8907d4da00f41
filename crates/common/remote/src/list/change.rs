//! The entries of the Raft log that change the list of objects.

use bytes::Bytes;
use quipu_model::{Offset, TimestampMs};

use crate::{
    EpochStart, InvalidFormat, Object, RemoteLog,
    codec::{Field, decode, encode},
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Consecutive objects are in the bucket. They continue the list, or replace its end.
    Uploaded {
        /// The log start offset before this entry. A list begins there.
        log_start: Offset,
        objects: Vec<Object>,
        epochs: Vec<EpochStart>,
    },
    /// Drops the objects that were retired before a time. Newly retired ones count from `now`.
    Forget {
        now: TimestampMs,
        before: TimestampMs,
    },
    /// The restore of the partition is complete, and this is its list.
    Restored(RemoteLog),
    /// Objects that only a restore point names are in the bucket. They stay as retired objects do.
    Retired {
        log_start: Offset,
        objects: Vec<Object>,
    },
}

impl Change {
    /// An entry without effect. Once it is applied, all earlier proposals are decided.
    pub const BARRIER: Self = Self::Forget {
        now: TimestampMs::NONE,
        before: TimestampMs::NONE,
    };

    pub fn encode(&self) -> Bytes {
        encode(self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, InvalidFormat> {
        decode(bytes)
    }
}

impl Field for Change {
    fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Uploaded {
                log_start,
                objects,
                epochs,
            } => {
                out.push(1);
                log_start.write(out);
                objects.write(out);
                epochs.write(out);
            }
            Self::Forget { now, before } => {
                out.push(2);
                now.write(out);
                before.write(out);
            }
            Self::Restored(list) => {
                out.push(3);
                list.write(out);
            }
            Self::Retired { log_start, objects } => {
                out.push(4);
                log_start.write(out);
                objects.write(out);
            }
        }
    }

    fn read(input: &mut &[u8]) -> Result<Self, InvalidFormat> {
        Ok(match u8::read(input)? {
            1 => Self::Uploaded {
                log_start: Field::read(input)?,
                objects: Field::read(input)?,
                epochs: Field::read(input)?,
            },
            2 => Self::Forget {
                now: Field::read(input)?,
                before: Field::read(input)?,
            },
            3 => Self::Restored(Field::read(input)?),
            4 => Self::Retired {
                log_start: Field::read(input)?,
                objects: Field::read(input)?,
            },
            _ => return Err(InvalidFormat("its kind is unknown: upgrade Quipu")),
        })
    }
}
