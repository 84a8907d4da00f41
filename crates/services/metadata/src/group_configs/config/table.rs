//! The table of the settings of a group. Their parsing and listing derive from it.

use std::{ops::RangeInclusive, str::FromStr, sync::Arc};

use super::*;
use crate::group_configs::filter::Pattern;

pub(super) struct Setting {
    pub(super) name: &'static str,
    pub(super) default: &'static str,
    /// Gets the name and the text of the value.
    pub(super) set: fn(&mut GroupConfig, &str, &str) -> Result<(), BrokerError>,
}

pub(super) const SETTINGS: &[Setting] = &[
    Setting {
        name: COPY_RECORD,
        default: "true",
        set: |it, name, text| {
            choose(name, text, &BOOLEANS).map(|value| it.copies_dead_letters = value)
        },
    },
    Setting {
        name: DEAD_LETTER_TOPIC,
        default: DEFAULT_DEAD_LETTER_TEMPLATE,
        set: |it, _, text| {
            expand(text, "topic", "group").map(|_| it.dead_letter_template = text.to_owned())
        },
    },
    Setting {
        name: BACKOFF,
        default: "",
        set: |it, _, text| parse_backoff(text).map(|value| it.queue.backoff = value),
    },
    Setting {
        name: DEDUP_WINDOW,
        default: "0",
        set: |it, name, text| {
            parse_milliseconds(name, text, 0..=7 * DAY_MS)
                .map(|value| it.queue.dedup_window = value)
        },
    },
    Setting {
        name: HEADER_FILTER,
        default: "",
        set: |it, _, text| parse_header_filter(text).map(|value| it.filter.header = value),
    },
    Setting {
        name: KEY_FILTER,
        default: "",
        set: |it, _, text| parse_key_filter(text).map(|value| it.filter.key = value),
    },
    Setting {
        name: HEADERS,
        default: "false",
        set: |it, name, text| choose(name, text, &BOOLEANS).map(|value| it.reads_headers = value),
    },
    Setting {
        name: MAX_LENGTH,
        default: "-1",
        set: |it, name, text| {
            parse_limit(name, text, 1..=i32::MAX as u64).map(|value| it.queue.max_length = value)
        },
    },
    Setting {
        name: MAX_MEMBER_LOCKS,
        default: "1000000",
        set: |it, name, text| {
            parse(name, text, 1..=1_000_000).map(|value| it.queue.max_member_locks = value)
        },
    },
    Setting {
        name: ORDER,
        default: "none",
        set: |it, name, text| choose(name, text, &ORDERS).map(|value| it.order = value),
    },
    Setting {
        name: OVERFLOW,
        default: "reject",
        set: |it, name, text| choose(name, text, &OVERFLOWS).map(|value| it.queue.overflow = value),
    },
    Setting {
        name: RETAIN,
        default: "false",
        set: |it, name, text| {
            choose(name, text, &BOOLEANS).map(|value| it.retains_unfinished = value)
        },
    },
    Setting {
        name: OFFSET_RESET,
        default: "latest",
        set: |it, _, text| parse_offset_reset(text).map(|value| it.offset_reset = value),
    },
    Setting {
        name: MAX_FAILURES,
        default: "5",
        set: |it, name, text| {
            parse_limit(name, text, 1..=10_000).map(|value| it.queue.max_failures = value)
        },
    },
    Setting {
        name: HEARTBEAT_INTERVAL,
        default: "5000",
        set: |it, name, text| {
            parse_milliseconds(name, text, 100..=600_000).map(|value| it.heartbeat_interval = value)
        },
    },
    Setting {
        name: ISOLATION_LEVEL,
        default: "read_committed",
        set: |it, name, text| choose(name, text, &ISOLATIONS).map(|value| it.isolation = value),
    },
    Setting {
        name: MAX_LOCKS,
        default: "2000",
        set: |it, name, text| {
            parse(name, text, 1..=1_000_000).map(|value| it.queue.max_locks = value)
        },
    },
    Setting {
        name: LOCK_DURATION,
        default: "30000",
        set: |it, name, text| {
            parse_milliseconds(name, text, LOCK_MS).map(|value| it.queue.lock_duration = value)
        },
    },
    Setting {
        name: RENEWAL,
        default: "true",
        set: |it, name, text| choose(name, text, &BOOLEANS).map(|value| it.allows_renewal = value),
    },
    Setting {
        name: SESSION_TIMEOUT,
        default: "45000",
        set: |it, name, text| {
            parse_milliseconds(name, text, 1000..=3_600_000).map(|value| it.session_timeout = value)
        },
    },
];

/// The maximum is that of SQS.
const LOCK_MS: RangeInclusive<u64> = 1000..=43_200_000;
const DAY_MS: u64 = 86_400_000;
const BOOLEANS: [(&str, bool); 2] = [("true", true), ("false", false)];
const ISOLATIONS: [(&str, Isolation); 2] = [
    ("read_committed", Isolation::ReadCommitted),
    ("read_uncommitted", Isolation::ReadUncommitted),
];
const ORDERS: [(&str, DeliveryOrder); 3] = [
    ("none", DeliveryOrder::None),
    ("key", DeliveryOrder::Key),
    ("partition", DeliveryOrder::Partition),
];
const OVERFLOWS: [(&str, Overflow); 2] = [
    ("reject", Overflow::Reject),
    ("drop-oldest", Overflow::DropOldest),
];

fn choose<T: Copy>(name: &str, value: &str, choices: &[(&str, T)]) -> Result<T, BrokerError> {
    let chosen = choices
        .iter()
        .find(|(word, _)| word.eq_ignore_ascii_case(value.trim()));
    chosen.map(|(_, choice)| *choice).ok_or_else(|| {
        let words: Vec<_> = choices.iter().map(|(word, _)| *word).collect();
        invalid_value(name, value, &words.join(" or "))
    })
}

fn parse_backoff(value: &str) -> Result<Arc<[Duration]>, BrokerError> {
    value
        .split_terminator(',')
        .map(|delay| parse_milliseconds(BACKOFF, delay, 0..=366 * DAY_MS))
        .collect()
}

/// Parses a number, or -1 for no limit.
fn parse_limit<T>(
    name: &str,
    value: &str,
    range: RangeInclusive<T>,
) -> Result<Option<T>, BrokerError>
where
    T: FromStr + PartialOrd + std::fmt::Display,
{
    (value.trim() != "-1")
        .then(|| parse(name, value, range))
        .transpose()
}

fn parse<T>(name: &str, value: &str, range: RangeInclusive<T>) -> Result<T, BrokerError>
where
    T: FromStr + PartialOrd + std::fmt::Display,
{
    let number = value.trim().parse().ok();
    number
        .filter(|number| range.contains(number))
        .ok_or_else(|| {
            let expected = format!("{} to {}", range.start(), range.end());
            invalid_value(name, value, &expected)
        })
}

fn parse_milliseconds(
    name: &str,
    value: &str,
    range: RangeInclusive<u64>,
) -> Result<Duration, BrokerError> {
    parse(name, value, range).map(Duration::from_millis)
}

fn parse_offset_reset(value: &str) -> Result<OffsetReset, BrokerError> {
    let max_age = |text: &str| parse_iso_duration(text).map(OffsetReset::MaxAge);
    let reset = match value.trim() {
        "earliest" => Some(OffsetReset::Earliest),
        "latest" => Some(OffsetReset::Latest),
        value => value.strip_prefix("by_duration:").and_then(max_age),
    };
    reset.ok_or_else(|| {
        let expected = "earliest, latest, or by_duration: and a duration such as P1DT12H";
        invalid_value(OFFSET_RESET, value, expected)
    })
}

/// Parses a duration of ISO 8601 with days, hours, minutes and seconds, such as `P1DT2H30M0.5S`.
fn parse_iso_duration(text: &str) -> Option<Duration> {
    let text = text.strip_prefix('P')?;
    let (mut days, mut time) = text.split_once('T').unwrap_or((text, ""));
    if days.is_empty() && time.is_empty() {
        return None;
    }
    let seconds = take_unit(&mut days, 'D')? * 86_400.0
        + take_unit(&mut time, 'H')? * 3600.0
        + take_unit(&mut time, 'M')? * 60.0
        + take_unit(&mut time, 'S')?;
    let is_complete = days.is_empty() && time.is_empty();
    let duration = Duration::try_from_secs_f64(seconds).ok();
    duration.filter(|_| is_complete)
}

/// Removes a number and its unit from the start of a text. Returns 0 if the unit is missing.
fn take_unit(text: &mut &str, unit: char) -> Option<f64> {
    let Some((number, rest)) = text.split_once(unit) else {
        return Some(0.0);
    };
    *text = rest;
    let is_number = number.chars().all(|c| c.is_ascii_digit() || c == '.');
    number.parse().ok().filter(|_| is_number)
}

fn parse_key_filter(value: &str) -> Result<Option<Pattern>, BrokerError> {
    let pattern = (!value.is_empty()).then(|| parse_pattern(KEY_FILTER, value, value));
    pattern.transpose()
}

fn parse_header_filter(value: &str) -> Result<Option<(String, Pattern)>, BrokerError> {
    if value.is_empty() {
        return Ok(None);
    }
    let (header, text) = value
        .split_once('=')
        .ok_or_else(|| invalid_value(HEADER_FILTER, value, "NAME=PATTERN"))?;
    let pattern = parse_pattern(HEADER_FILTER, value, text)?;
    Ok(Some((header.to_owned(), pattern)))
}

/// `text` is the part of the value that is the pattern.
fn parse_pattern(name: &str, value: &str, text: &str) -> Result<Pattern, BrokerError> {
    Pattern::new(text).ok_or_else(|| invalid_value(name, value, "a regular expression"))
}
