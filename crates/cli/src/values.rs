//! Values of command-line arguments.

use std::collections::HashMap;

use bytes::Bytes;
use clap::ValueEnum;
use quipu_client::{Acks, Compression};
use quipu_model::{
    TimestampMs,
    acl::{InvalidAcl, Principal},
    units::{parse_setting_value, parse_time},
};

/// The default of the client, as the help shows it.
pub(crate) const DEFAULT_BATCH_BYTES: &str = "1MiB";

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum AcksArg {
    /// Synced to disk on a majority of the replicas
    All,
    /// Appended by the leader. It can still be lost
    Leader,
    /// Not acknowledged: records can be lost without an error
    None,
}

impl From<AcksArg> for Acks {
    fn from(acks: AcksArg) -> Self {
        match acks {
            AcksArg::All => Self::All,
            AcksArg::Leader => Self::Leader,
            AcksArg::None => Self::None,
        }
    }
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum CompressionArg {
    None,
    Gzip,
    Snappy,
    Lz4,
    Zstd,
}

impl From<CompressionArg> for Compression {
    fn from(compression: CompressionArg) -> Self {
        match compression {
            CompressionArg::None => Self::None,
            CompressionArg::Gzip => Self::Gzip,
            CompressionArg::Snappy => Self::Snappy,
            CompressionArg::Lz4 => Self::Lz4,
            CompressionArg::Zstd => Self::Zstd,
        }
    }
}

/// A time in RFC 3339, a date, or a number of seconds or milliseconds since 1970.
pub(crate) fn parse_timestamp(text: &str) -> Result<TimestampMs, String> {
    parse_time(text, now())
}

pub(crate) fn now() -> TimestampMs {
    let since_epoch = std::time::SystemTime::UNIX_EPOCH.elapsed();
    TimestampMs::new(since_epoch.map_or(0, |elapsed| elapsed.as_millis() as i64))
}

/// `User:NAME`, `Role:NAME`, or the name of a user without a colon.
pub(crate) fn parse_principal(text: &str) -> Result<Principal, InvalidAcl> {
    match text.contains(':') {
        true => text.parse(),
        false => Principal::user(text),
    }
}

/// `name=value`.
pub(crate) fn parse_pair(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err(format!("{text:?} is not of the form name=value")),
    }
}

/// `name=value` of a topic setting. The value can have a unit if the setting has one:
/// `retention.ms=7d`, `segment.bytes=1GiB`.
pub(crate) fn parse_setting(text: &str) -> Result<(String, String), String> {
    let (name, value) = parse_pair(text)?;
    let value = parse_setting_value(&name, &value)?;
    Ok((name, value))
}

/// Text with the escapes `\t`, `\n`, `\r`, `\0`, `\\` and `\xNN`; not empty.
pub(crate) fn unescape(text: &str) -> Result<Bytes, String> {
    let bad = || format!("{text:?} has an unknown escape: use \\t, \\n, \\r, \\0, \\\\ or \\xNN");
    let mut bytes = Vec::new();
    let mut rest = text;
    while let Some((plain, escape)) = rest.split_once('\\') {
        bytes.extend_from_slice(plain.as_bytes());
        let mut chars = escape.chars();
        bytes.push(match chars.next() {
            Some('t') => b'\t',
            Some('n') => b'\n',
            Some('r') => b'\r',
            Some('0') => 0,
            Some('\\') => b'\\',
            Some('x') => {
                let (hex, after) = chars.as_str().split_at_checked(2).ok_or_else(bad)?;
                chars = after.chars();
                u8::from_str_radix(hex, 16).map_err(|_| bad())?
            }
            _ => return Err(bad()),
        });
        rest = chars.as_str();
    }
    bytes.extend_from_slice(rest.as_bytes());
    match bytes.is_empty() {
        true => Err("it is empty".to_owned()),
        false => Ok(bytes.into()),
    }
}

pub(crate) fn to_map(pairs: Vec<(String, String)>) -> HashMap<String, String> {
    pairs.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use quipu_model::TopicConfig;

    use super::{parse_pair, parse_setting, unescape};

    #[test]
    fn pairs_are_split_at_the_first_equals_sign() {
        assert_eq!(parse_pair("a=b=c"), Ok(("a".to_owned(), "b=c".to_owned())));
        assert!(parse_pair("=b").is_err());
        assert!(parse_pair("a").is_err());
    }

    #[test]
    fn escapes_are_interpreted() {
        assert_eq!(unescape(r"\t").unwrap(), "\t");
        assert_eq!(unescape(r"a\\b\x1f\0").unwrap(), "a\\b\x1f\0");
        assert_eq!(unescape("größe").unwrap(), "größe");
        for bad in ["", r"\", r"\q", r"\x1", r"\xzz"] {
            assert!(unescape(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn topic_settings_accept_units() {
        for name in TopicConfig::NAMES {
            let with_unit = match name.rsplit('.').next() {
                Some("ms") => format!("{name}=1h"),
                Some("bytes") => format!("{name}=1MiB"),
                _ => continue,
            };
            let (name, value) = parse_setting(&with_unit).unwrap();
            TopicConfig::default().set(&name, &value).unwrap();
        }
        for as_given in ["retention.ms=-1", "cleanup.policy=compact"] {
            let (name, value) = parse_setting(as_given).unwrap();
            assert_eq!(format!("{name}={value}"), as_given);
        }
        assert!(parse_setting("retention.ms=7y").is_err());
    }
}
