//! The dead letters of a redrive.

use quipu_model::{Offset, TimestampMs, batch::Record};
use quipu_proto::v1;

use crate::wire::{decode_record, encode_record};

/// A dead letter on its way back.
#[derive(Clone, Debug)]
pub struct Letter {
    /// It has the offset of the message that has failed.
    pub record: Record,
    /// The timestamp of that message.
    pub origin_timestamp: TimestampMs,
}

impl From<v1::RedrivenLetter> for Letter {
    fn from(letter: v1::RedrivenLetter) -> Self {
        let offset = Offset::new(letter.origin_offset);
        Self {
            record: decode_record(letter.record.unwrap_or_default(), offset),
            origin_timestamp: TimestampMs::new(letter.origin_timestamp_ms),
        }
    }
}

impl From<Letter> for v1::RedrivenLetter {
    fn from(letter: Letter) -> Self {
        Self {
            origin_offset: letter.record.offset.get(),
            origin_timestamp_ms: letter.origin_timestamp.get(),
            record: Some(encode_record(letter.record)),
        }
    }
}
