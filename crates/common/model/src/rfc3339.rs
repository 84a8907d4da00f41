//! Conversion of timestamps from and to RFC 3339.

use chrono::{DateTime, Datelike, SecondsFormat};

use crate::TimestampMs;

impl TimestampMs {
    /// Parses an RFC 3339 date and time, such as `2026-11-24T10:00:00Z` or `2026-11-24
    /// 10:00:00.250+01:00`. Digits after the milliseconds are cut off. Returns `None` if the text
    /// is invalid.
    pub fn parse_rfc3339(text: &str) -> Option<Self> {
        let time = DateTime::parse_from_rfc3339(text).ok();
        let time = time.or_else(|| DateTime::parse_from_rfc3339(&with_whole_zone(text)?).ok())?;
        Some(Self::new(time.timestamp_millis()))
    }

    /// Formats the time in UTC according to RFC 3339, for example `2026-11-24T10:00:00.250Z`.
    /// Returns `None` outside the years 0 to 9999.
    pub fn to_rfc3339(self) -> Option<String> {
        let time = DateTime::from_timestamp_millis(self.get())?;
        let has_four_digits = (0..=9999).contains(&time.year());
        has_four_digits.then(|| time.to_rfc3339_opts(SecondsFormat::Millis, true))
    }
}

/// Completes the zones of ISO 8601 that `strftime` and PostgreSQL print: `+0100` and `+01`.
fn with_whole_zone(text: &str) -> Option<String> {
    let (until_hours, minutes) = text.split_at_checked(text.rfind(['+', '-'])? + "+01".len())?;
    let minutes = if minutes.is_empty() { "00" } else { minutes };
    Some(format!("{until_hours}:{minutes}"))
}

#[cfg(test)]
mod tests {
    use super::TimestampMs;

    #[test]
    fn valid_rfc3339_times_are_parsed() {
        for (text, ms) in [
            ("1970-01-01T00:00:00Z", 0),
            ("1985-04-12T23:20:50.52Z", 482_196_050_520),
            ("1996-12-19T16:39:57-08:00", 851_042_397_000),
            ("1990-12-31T23:59:60Z", 662_688_000_000),
            ("1969-12-31t23:59:59.9999999999Z", -1),
            ("2000-03-01T00:00:00Z", 951_868_800_000),
            ("2024-02-29 12:00:00.1239+05:30", 1_709_188_200_123),
            ("2026-11-24T10:00:00z", 1_795_514_400_000),
            ("2026-11-24T10:00:00.000+0000", 1_795_514_400_000),
            ("2026-11-24T06:30:00-0330", 1_795_514_400_000),
            ("2026-11-24 11:00:00+01", 1_795_514_400_000),
        ] {
            assert_eq!(
                TimestampMs::parse_rfc3339(text).map(TimestampMs::get),
                Some(ms),
                "{text}"
            );
        }
    }

    #[test]
    fn invalid_rfc3339_times_are_rejected() {
        for text in [
            "",
            "2026",
            "2026-11-24",
            "2026-11-24T10:00:00",
            "2026-13-01T00:00:00Z",
            "2026-02-29T00:00:00Z",
            "2026-02-28T24:00:00Z",
            "2026-02-28T10:00:00.Z",
            "2026-02-28T10:00:00+1:00",
            "2026-02-28T10:00:00+01:",
            "2026-02-28T10:00:00+100",
            "2026-02-28T10:00:00+0060",
            "2026-02-28T10:00:00Zulu",
            "2026-0é-28T10:00:00Z",
        ] {
            assert_eq!(TimestampMs::parse_rfc3339(text), None, "{text}");
        }
    }

    #[test]
    fn rfc3339_times_round_trip() {
        for (ms, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (-1, "1969-12-31T23:59:59.999Z"),
            (951_868_799_999, "2000-02-29T23:59:59.999Z"),
            (1_795_514_400_250, "2026-11-24T10:00:00.250Z"),
        ] {
            assert_eq!(TimestampMs::new(ms).to_rfc3339().as_deref(), Some(text));
        }
        for ms in (0..100_000).map(|n| n * 43_201_017 - 62_000_000_000_000 + n) {
            let time = TimestampMs::new(ms);
            let text = time.to_rfc3339().unwrap();
            assert_eq!(TimestampMs::parse_rfc3339(&text), Some(time), "{text}");
        }
        assert_eq!(TimestampMs::new(i64::MAX).to_rfc3339(), None);
        assert_eq!(TimestampMs::new(i64::MIN).to_rfc3339(), None);
    }
}
