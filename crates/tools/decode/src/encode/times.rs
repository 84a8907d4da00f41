//! Reads dates and times, and refuses those that can have two meanings.

use std::{
    ops::Range,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use chrono::{DateTime, NaiveTime, TimeDelta, Timelike, Utc};
use serde_json::Value;

use super::scalars::{Result, expect, mismatch, parse};
use crate::time::{self, Zone};

const A_DATE: &str = "a valid date that begins with its year, such as 2026-11-24";
const A_TIME: &str = "a valid time that begins with its year, such as 2026-11-24T10:00:00Z";
/// The numbers that spreadsheets have for the days from 1968 to 2173.
const SERIAL_DAYS: Range<i64> = 25_000..100_000;
/// The last day of the year 9999.
const MAX_DAYS: i64 = 2_932_896;
/// The seconds from 1990 to 2099.
const USUAL_SECONDS: Range<i64> = 631_152_000..4_102_444_800;
const NANOS_PER_SECOND: i64 = 1_000_000_000;

#[derive(Debug, Default)]
pub(super) struct Times {
    pub(super) zone: Option<Zone>,
    has_assumed_utc: AtomicBool,
}

impl Times {
    pub(super) fn has_assumed_utc(&self) -> bool {
        self.has_assumed_utc.load(Relaxed)
    }

    pub(super) fn instant(&self, value: &Value) -> Result<DateTime<Utc>> {
        let text = expect(value.as_str(), value, A_TIME)?.trim();
        if let Ok(time) = DateTime::parse_from_rfc3339(text) {
            return Ok(time.to_utc());
        }
        let read = expect(time::parse(text, self.zone.as_ref()), value, A_TIME)?;
        let nanos = time::nanos_in(text);
        if !read.is_certain && nanos == 0 {
            let advice = "one time in --time-zone, because the clocks change then: add its offset";
            return Err(mismatch(value, advice));
        }
        self.has_assumed_utc.fetch_or(read.assumes_utc, Relaxed);
        let time = expect(DateTime::from_timestamp_micros(read.micros), value, A_TIME)?;
        Ok(time + TimeDelta::nanoseconds(nanos.into()))
    }

    /// Returns a time since 1970, with this many units in a second.
    pub(super) fn timestamp(&self, value: &Value, units: i64) -> Result<i64> {
        number(value, units).unwrap_or_else(|| count(self.instant(value)?, units, value))
    }
}

/// Like [`Times::timestamp`], for a time that has no zone.
pub(super) fn local_timestamp(value: &Value, units: i64) -> Result<i64> {
    number(value, units).unwrap_or_else(|| {
        let local = value.as_str().and_then(time::local);
        let expected = "a time without a zone, such as 2026-11-24T10:00:00";
        count(expect(local, value, expected)?.and_utc(), units, value)
    })
}

pub(super) fn time_of_day(value: &Value, units: i64) -> Result<i64> {
    const EXPECTED: &str = "a time of day such as 10:00:00";
    parse(value, EXPECTED).or_else(|_| {
        let time: NaiveTime = parse(value, EXPECTED)?;
        let fraction = i64::from(time.nanosecond()) / (NANOS_PER_SECOND / units);
        Ok(i64::from(time.num_seconds_from_midnight()) * units + fraction)
    })
}

/// Returns the days since 1970.
pub(super) fn date(value: &Value) -> Result<i32> {
    if let Ok(days) = parse::<i32>(value, A_DATE) {
        let is_serial = value.is_string() && SERIAL_DAYS.contains(&days.into());
        return match is_serial || i64::from(days) > MAX_DAYS {
            true => Err(mismatch(value, "clear as a date: write it like 2026-11-24")),
            false => Ok(days),
        };
    }
    // pandas and Excel can add midnight to a date.
    let local = value.as_str().and_then(time::local);
    let date = local.filter(|it| it.time() == NaiveTime::MIN);
    Ok(expect(date, value, A_DATE)?.date().to_epoch_days())
}

/// Returns `None` if the value is no integer.
fn number(value: &Value, units: i64) -> Option<Result<i64>> {
    let number: i64 = parse(value, A_TIME).ok()?;
    let mut others = [1, 1000, 1_000_000, NANOS_PER_SECOND].into_iter();
    let is_doubtful = others.any(|it| it != units && USUAL_SECONDS.contains(&(number / it)))
        || time::is_compact_date(number)
        || (value.is_string() && SERIAL_DAYS.contains(&number));
    let unit = match units {
        1000 => "milliseconds",
        1_000_000 => "microseconds",
        _ => "nanoseconds",
    };
    let advice =
        || format!("a usual time in {unit} since 1970: write it like 2026-11-24T10:00:00Z");
    Some(match is_doubtful {
        true => Err(mismatch(value, &advice())),
        false => Ok(number),
    })
}

fn count(time: DateTime<Utc>, units: i64, value: &Value) -> Result<i64> {
    match units {
        1000 => Ok(time.timestamp_millis()),
        1_000_000 => Ok(time.timestamp_micros()),
        _ => expect(time.timestamp_nanos_opt(), value, "between 1678 and 2261"),
    }
}
