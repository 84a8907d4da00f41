//! Reads dates and times that begin with their year. In other orders, the day and the month can be
//! confused.

use std::{fmt, str::FromStr};

use chrono::{
    DateTime, Datelike, FixedOffset, NaiveDate, NaiveDateTime, NaiveTime, Timelike,
    format::{self, Parsed, StrftimeItems},
};
use jiff::{
    civil,
    tz::{AmbiguousOffset, Offset, TimeZone},
};
use serde::{Deserialize, Serialize};

/// A time zone: a name of the IANA database such as `Europe/Berlin`, or an offset such as `-05:00`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Zone {
    /// The usual spelling of the name or the offset.
    name: String,
    rules: TimeZone,
}

/// The error for a text that is no [`Zone`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a time zone: use UTC, a name such as Europe/Berlin, or an offset such as -05:00"
)]
pub struct UnknownZone(String);

impl FromStr for Zone {
    type Err = UnknownZone;

    fn from_str(text: &str) -> Result<Self, UnknownZone> {
        let find = || {
            let Some(offset) = offset(text) else {
                let rules = TimeZone::get(text).ok()?;
                return Some((rules.iana_name()?.to_owned(), rules));
            };
            let rules = TimeZone::fixed(Offset::from_seconds(offset.local_minus_utc()).ok()?);
            let name = rules.iana_name().map_or(offset.to_string(), str::to_owned);
            Some((name, rules))
        };
        let (name, rules) = find().ok_or_else(|| UnknownZone(text.to_owned()))?;
        Ok(Self { name, rules })
    }
}

impl TryFrom<String> for Zone {
    type Error = UnknownZone;

    fn try_from(text: String) -> Result<Self, UnknownZone> {
        text.parse()
    }
}

impl From<Zone> for String {
    fn from(zone: Zone) -> Self {
        zone.name
    }
}

impl fmt::Display for Zone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

impl Zone {
    /// Returns whether this is the zone that applies if none is given.
    pub fn is_utc(&self) -> bool {
        self.rules == TimeZone::UTC
    }

    /// A time that a change of the clocks repeats or skips gets the offset before the change.
    fn resolve(&self, local: NaiveDateTime) -> Option<Time> {
        // The library knows years of four digits. The calendar repeats itself after 400 years.
        let year = match local.year() {
            year @ -9999..=9999 => year,
            year => year.signum() * 9600 + year % 400,
        };
        let year = year.try_into().ok()?;
        let [month, day] = [local.month(), local.day()].map(|it| it as i8);
        let [hour, minute, second] =
            [local.hour(), local.minute(), local.second()].map(|it| it as i8);
        let civil = civil::DateTime::new(year, month, day, hour, minute, second, 0).ok()?;
        Some(match self.rules.to_ambiguous_timestamp(civil).offset() {
            AmbiguousOffset::Unambiguous { offset } => Time::new(local, offset.seconds()),
            AmbiguousOffset::Gap { before, .. } | AmbiguousOffset::Fold { before, .. } => Time {
                is_certain: false,
                ..Time::new(local, before.seconds())
            },
        })
    }
}

/// The meaning of a text with a time.
#[derive(Clone, Copy, Debug)]
pub struct Time {
    /// Microseconds since 1970.
    pub micros: i64,
    /// Whether `micros` is exact, and the only meaning of the original.
    pub is_certain: bool,
    /// Whether neither the original nor the user has named a zone.
    pub assumes_utc: bool,
}

impl Time {
    fn new(local: NaiveDateTime, offset_seconds: i32) -> Self {
        // A leap second has a whole second of nanoseconds, and becomes the next second.
        let nanos = local.nanosecond();
        Self {
            micros: local.and_utc().timestamp_micros() - i64::from(offset_seconds) * 1_000_000,
            is_certain: nanos.is_multiple_of(1000) && nanos < 1_000_000_000,
            assumes_utc: false,
        }
    }
}

/// Converts a time, or a date as its midnight. `zone` applies if the text names none.
pub fn parse(text: &str, zone: Option<&Zone>) -> Option<Time> {
    // The most common form needs no format string.
    if let Ok(time) = DateTime::parse_from_rfc3339(text) {
        return Some(Time::new(time.naive_utc(), 0));
    }
    let (date, rest) = split_date(text)?;
    let (time, rest) = split_time(rest)?;
    let local = date.and_time(time);
    match (rest.trim(), zone) {
        ("", Some(zone)) => zone.resolve(local),
        ("", None) => Some(Time {
            assumes_utc: true,
            ..Time::new(local, 0)
        }),
        (named, _) => Some(Time::new(local, offset(named)?.local_minus_utc())),
    }
}

/// Converts a date to days since 1970.
pub fn date(text: &str) -> Option<i32> {
    Some(calendar_date(text)?.to_epoch_days())
}

/// Converts a date with a time of day, or its midnight. Returns `None` if the text names a zone.
pub(crate) fn local(text: &str) -> Option<NaiveDateTime> {
    let (date, rest) = split_date(text)?;
    let (time, zone) = split_time(rest)?;
    zone.trim().is_empty().then(|| date.and_time(time))
}

/// Returns the nanoseconds of a time that [`Time::micros`] lacks.
pub(crate) fn nanos_in(text: &str) -> u32 {
    let time = split_date(text).and_then(|(_, rest)| split_time(rest));
    time.map_or(0, |(time, _)| time.nanosecond() % 1000)
}

fn calendar_date(text: &str) -> Option<NaiveDate> {
    match text.find(['-', '/'])? {
        // The library would take 04-03-26 for a date in the year 4.
        1..4 => None,
        4 if text.contains('/') => NaiveDate::parse_from_str(text, "%Y/%m/%d").ok(),
        _ => text.parse().ok(),
    }
}

fn split_date(text: &str) -> Option<(NaiveDate, &str)> {
    let text = text.trim_start();
    let (date, rest) = text.split_at(text.find(['T', ' ', '\t']).unwrap_or(text.len()));
    Some((calendar_date(date)?, rest))
}

/// Takes the text after a date. Returns the time of day and the text of the zone.
fn split_time(text: &str) -> Option<(NaiveTime, &str)> {
    if text.is_empty() {
        return Some((NaiveTime::MIN, text));
    }
    let read = |format| NaiveTime::parse_and_remainder(&text[1..], format).ok();
    // `2026-03-04 10:00-11:00` is a range of hours.
    let is_range = |rest: &str| !text.starts_with('T') && rest.contains('-');
    read("%H:%M:%S%.f").or_else(|| read("%H:%M").filter(|(_, rest)| !is_range(rest)))
}

/// Reads `Z`, `UTC`, `+01`, `+0100` or `+01:00`.
fn offset(text: &str) -> Option<FixedOffset> {
    if text.eq_ignore_ascii_case("UTC") {
        return FixedOffset::east_opt(0);
    }
    let mut parsed = Parsed::new();
    format::parse(&mut parsed, text, StrftimeItems::new("%#z")).ok()?;
    parsed.to_fixed_offset().ok()
}

/// Returns whether a number can be `YYYYMMDD` or `YYYYMMDDhhmmss`, from 1900 to 2099. As
/// milliseconds, these are in 1970 or after 2500.
pub fn is_compact_date(number: i64) -> bool {
    [number, number / 1_000_000].into_iter().any(|date| {
        (1900..2100).contains(&(date / 10_000))
            && (1..=12).contains(&(date / 100 % 100))
            && (1..=31).contains(&(date % 100))
    })
}
