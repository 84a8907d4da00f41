//! Parsing of sizes, durations and times as people type them.
//!
//! Each error is a sentence that names the accepted forms.

use std::time::Duration;

use crate::TimestampMs;

/// Splits the text after its leading digits.
pub fn split_number(text: &str) -> (&str, &str) {
    let end = text.find(|c: char| !c.is_ascii_digit());
    text.split_at(end.unwrap_or(text.len()))
}

/// A number of bytes: `4096`, `64KiB`, `1MiB`, `2GiB`, or `1GB` for 10⁹.
pub fn parse_bytes(text: &str) -> Result<usize, String> {
    let bad =
        || format!("{text:?} is not a size: use bytes or a unit, such as 4096, 64KiB or 1GiB");
    let (number, unit) = split_number(text);
    let unit: usize = match unit.to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "k" | "kib" => 1 << 10,
        "m" | "mib" => 1 << 20,
        "g" | "gib" => 1 << 30,
        "t" | "tib" => 1 << 40,
        "kb" => 1000,
        "mb" => 1_000_000,
        "gb" => 1_000_000_000,
        "tb" => 1_000_000_000_000,
        _ => return Err(bad()),
    };
    let number: usize = number.parse().map_err(|_| bad())?;
    number.checked_mul(unit).ok_or_else(bad)
}

/// A duration with its units: `250ms`, `90s`, `1h30m`, `7d`.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let bad = || {
        format!("{text:?} is not a duration: use the units ms, s, m, h, d and w, such as 90s or 7d")
    };
    let (mut total, mut rest) = (0_u64, text);
    loop {
        let (number, after) = split_number(rest);
        let end = after.find(|c: char| c.is_ascii_digit());
        let (unit, after) = after.split_at(end.unwrap_or(after.len()));
        let unit = match unit {
            "ms" => 1,
            "s" => 1000,
            "m" => 60_000,
            "h" => 3_600_000,
            "d" => 86_400_000,
            "w" => 604_800_000,
            _ => return Err(bad()),
        };
        let number: u64 = number.parse().map_err(|_| bad())?;
        let ms = number.checked_mul(unit);
        total = ms.and_then(|ms| total.checked_add(ms)).ok_or_else(bad)?;
        rest = after;
        if rest.is_empty() {
            return Ok(Duration::from_millis(total));
        }
    }
}

/// A timeout: a duration, or a number of seconds.
pub fn parse_timeout(text: &str) -> Result<Duration, String> {
    const MAX: Duration = Duration::from_secs(86_400);
    let timeout = match split_number(text) {
        (seconds, "") if !seconds.is_empty() => parse_duration(&format!("{seconds}s")),
        _ => parse_duration(text),
    }?;
    match timeout.is_zero() || timeout > MAX {
        true => Err(format!("{text:?} is out of range: use 1ms to 1d")),
        false => Ok(timeout),
    }
}

/// A number without a sign. `str::parse` would accept one.
pub fn parse_digits(text: &str) -> Option<u64> {
    match split_number(text) {
        (digits, "") => digits.parse().ok(),
        _ => None,
    }
}

/// A time that [`parse_instant`] accepts, or a duration before `now`, such as `-1h`.
pub fn parse_time(text: &str, now: TimestampMs) -> Result<TimestampMs, String> {
    if let Some(ago) = text.strip_prefix('-') {
        let ago = i64::try_from(parse_duration(ago)?.as_millis()).unwrap_or(i64::MAX);
        return Ok(TimestampMs::new(now.get().saturating_sub(ago).max(0)));
    }
    parse_instant(text).map_err(|error| format!("{error}; a duration before now is written as -1h"))
}

/// A time in RFC 3339, a date, which begins at midnight in UTC, or a number of seconds or
/// milliseconds since 1970.
pub fn parse_instant(text: &str) -> Result<TimestampMs, String> {
    if let Some(number) = parse_digits(text) {
        // Seconds begin in 2001 and milliseconds in 1973. Both end in 5138.
        return match i64::try_from(number).unwrap_or(i64::MAX) {
            seconds @ 1_000_000_000..100_000_000_000 => Ok(TimestampMs::new(seconds * 1000)),
            ms @ (0 | 100_000_000_000..100_000_000_000_000) => Ok(TimestampMs::new(ms)),
            ..1_000_000_000 => Err(format!(
                "{text} is too small for seconds or milliseconds since 1970: write a date as 2026-11-24, and an old time as 1970-01-01T00:00:01Z"
            )),
            _ => Err(format!(
                "{text} looks like microseconds or nanoseconds: use seconds or milliseconds since 1970"
            )),
        };
    }
    // The console prints 2026-11-24 10:00:00.000 UTC, or a local time with +01:00.
    let joined = text
        .replacen(' ', "T", 1)
        .replace(" UTC", "Z")
        .replacen(' ', "", 1);
    let with = |suffix: &str| TimestampMs::parse_rfc3339(&format!("{joined}{suffix}"));
    if let Some(time) = with("").or_else(|| with("T00:00:00Z")) {
        return Ok(time);
    }
    if with("Z").or_else(|| with(":00Z")).is_some() {
        return Err(format!(
            "{text:?} has no time zone: write it as 2026-11-24T10:00:00Z for UTC, or as 2026-11-24T10:00:00+01:00"
        ));
    }
    Err(format!(
        "{text:?} is not a time: use 2026-11-24T10:00:00Z, 2026-11-24, or seconds or milliseconds since 1970"
    ))
}

/// The value of a setting. It can have a unit if the name ends with `.ms` or `.bytes`.
pub fn parse_setting_value(name: &str, value: &str) -> Result<String, String> {
    let has_unit = value.ends_with(|c: char| c.is_ascii_alphabetic());
    Ok(match name.rsplit('.').next() {
        Some("ms") if has_unit => parse_duration(value)?.as_millis().to_string(),
        Some("bytes") if has_unit => parse_bytes(value)?.to_string(),
        _ => value.to_owned(),
    })
}

/// Formats a number of bytes with a binary unit: `512B`, `1.5MiB`.
pub fn format_bytes(bytes: f64) -> String {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    let units = units.map(|(bits, name)| (f64::powi(2.0, bits), name));
    in_largest_unit(bytes, &units).unwrap_or_else(|| format!("{bytes:.0}B"))
}

/// Formats a duration with one unit: `0s`, `2.5ms`, `1.5h`.
pub fn format_seconds(seconds: f64) -> String {
    let units = [
        (86_400.0, "d"),
        (3600.0, "h"),
        (60.0, "m"),
        (1.0, "s"),
        (1e-3, "ms"),
        (1e-6, "µs"),
    ];
    in_largest_unit(seconds, &units).unwrap_or_else(|| "0s".to_owned())
}

fn in_largest_unit(value: f64, units: &[(f64, &str)]) -> Option<String> {
    let (size, name) = units.iter().find(|(size, _)| value >= *size)?;
    Some(format!("{:.1}{name}", value / size))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_time_can_be_relative() {
        let now = TimestampMs::new(10_000_000);
        for (text, time) in [("-1h", 6_400_000), ("-90s", 9_910_000), ("-7d", 0)] {
            assert_eq!(parse_time(text, now), Ok(TimestampMs::new(time)), "{text}");
        }
    }

    #[test]
    fn sizes() {
        for (text, bytes) in [
            ("4096", 4096),
            ("64KiB", 65_536),
            ("1m", 1 << 20),
            ("2GB", 2_000_000_000),
        ] {
            assert_eq!(parse_bytes(text), Ok(bytes), "{text}");
        }
        for bad in [
            "",
            "many",
            "1.5GiB",
            "-1",
            "99999999999999999999",
            "99999999999TiB",
        ] {
            assert!(parse_bytes(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn durations() {
        for (text, ms) in [("250ms", 250), ("1h30m", 5_400_000), ("7d", 604_800_000)] {
            assert_eq!(
                parse_duration(text),
                Ok(Duration::from_millis(ms)),
                "{text}"
            );
        }
        for bad in [
            "",
            "7",
            "d",
            "1h30",
            "1y",
            "-1h",
            "1 h",
            "99999999999999999w",
        ] {
            assert!(parse_duration(bad).is_err(), "{bad}");
        }
        assert_eq!(parse_timeout("30"), Ok(Duration::from_secs(30)));
        assert_eq!(parse_timeout("2m"), Ok(Duration::from_secs(120)));
        assert!(parse_timeout("0").is_err() && parse_timeout("2d").is_err());
    }

    #[test]
    fn times_have_one_meaning_or_are_refused() {
        let parse = super::parse_instant;
        let midnight = TimestampMs::new(1_798_243_200_000);
        for text in [
            "1798243200",
            "1798243200000",
            "2026-12-26",
            "2026-12-26T01:00:00+01:00",
        ] {
            assert_eq!(parse(text), Ok(midnight), "{text}");
        }
        assert_eq!(parse("0"), Ok(TimestampMs::new(0)));
        for (text, cause) in [
            ("20261226", "1970"),
            ("2026", "1970"),
            ("1798243200000000", "microseconds"),
            ("2026-12-26 10:00:00", "time zone"),
            ("2026-12-26T10:00", "time zone"),
            ("2026-13-01", "not a time"),
        ] {
            assert!(parse(text).unwrap_err().contains(cause), "{text}");
        }
    }
}
