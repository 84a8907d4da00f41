//! The times at which messages and schedules are due.

use std::ops::Range;

use crate::{TimestampMs, batch::RecordHeader, headers};

/// The years 1973 to 5138. Seconds and durations lie below them, and microseconds above.
const PLAUSIBLE_MS: Range<i64> = 100_000_000_000..100_000_000_000_000;

/// A delivery time that its sender cannot have meant.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the delivery time {0:?} is invalid: use milliseconds since the Unix epoch")]
pub struct InvalidDeliveryTime(String);

/// Checks the time of a delivery. 0 means at once, and the greatest time means never.
///
/// # Errors
/// Returns an error if the time seems to have another unit, or to be a duration.
pub fn check_delivery_time(time: TimestampMs) -> Result<TimestampMs, InvalidDeliveryTime> {
    match PLAUSIBLE_MS.contains(&time.get()) || [0, i64::MAX].contains(&time.get()) {
        true => Ok(time),
        false => Err(InvalidDeliveryTime(time.get().to_string())),
    }
}

/// Returns the time of the header [`headers::DELIVER_AT`], unless it is missing or empty.
///
/// # Errors
/// Returns an error if the header is no number, or if [`check_delivery_time`] refuses it.
pub fn delivery_time(all: &[RecordHeader]) -> Result<Option<TimestampMs>, InvalidDeliveryTime> {
    let Some(value) = headers::value(all, headers::DELIVER_AT).filter(|it| !it.is_empty()) else {
        return Ok(None);
    };
    let time = headers::time(all, headers::DELIVER_AT).and_then(|it| check_delivery_time(it).ok());
    time.map(Some)
        .ok_or_else(|| InvalidDeliveryTime(headers::shown(value)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_understood_or_refused() {
        let time_of = |text: &'static str| {
            let time = delivery_time(&[headers::new(headers::DELIVER_AT, text)]);
            time.map(|it| it.map(TimestampMs::get))
        };
        for (text, expected) in [
            ("", None),
            ("0", Some(0)),
            ("1800000000000", Some(1_800_000_000_000)),
            (" 1800000000000\n", Some(1_800_000_000_000)),
            ("1800000000000.25", Some(1_800_000_000_001)),
            ("1.8E12", Some(1_800_000_000_000)),
            ("9223372036854775807", Some(i64::MAX)),
        ] {
            assert_eq!(time_of(text), Ok(expected), "{text}");
        }
        for text in [
            "-1",
            "-0.5",
            "60000",
            "1800000000",
            "1800000000.5",
            "1800000000000000",
            "1800000000000000000",
            "1e30",
            "inf",
            "NaN",
            "2027-01-15T08:00:00Z",
            "\0\0\u{1}abcde",
        ] {
            assert!(time_of(text).is_err(), "{text}");
        }
    }
}
