//! The topics of the keys of Redis streams.
//!
//! A byte that a topic's name cannot contain becomes `_.` and two hexadecimal digits, and a colon
//! becomes `_._`. `SCAN` reverses this, and the prefix of a key is a prefix of its topic for ACLs.

use std::fmt::Write;

use quipu_coordinator::group::GroupId;
use quipu_model::TopicName;

use crate::error::{BrokerError, Reason};

const MARK: &str = "_.";
/// The length to which [`group_resource`] shortens a name.
pub(crate) const MAX_RESOURCE_BYTES: usize = 255;

/// Returns a name that has only the characters of topics.
pub fn escape(name: &[u8]) -> String {
    let mut escaped = String::with_capacity(name.len());
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b".-".contains(byte);
    // Internal topics start with two underscores, and the second one could be that of a mark.
    let is_reserved =
        matches!(name, [b'_', next, ..] if !is_plain(next)) || matches!(name, b"." | b"..");

    for (at, byte) in name.iter().enumerate() {
        let is_legal = is_plain(byte) || *byte == b'_';
        let is_special = name[at..].starts_with(MARK.as_bytes()) || at == 0 && is_reserved;
        match byte {
            b':' => escaped.push_str("_._"),
            _ if is_legal && !is_special => escaped.push(char::from(*byte)),
            _ => write!(escaped, "{MARK}{byte:02x}").unwrap_or_default(),
        }
    }
    escaped
}

/// Returns the topic of a stream.
///
/// # Errors
/// Returns an error if the key is empty or too long.
pub fn topic_of(key: &[u8]) -> Result<TopicName, BrokerError> {
    let name = (key.len() <= TopicName::MAX_LEN).then(|| TopicName::new(&escape(key)).ok());
    name.flatten().ok_or_else(|| {
        let message = format!(
            "the key of a stream has {} bytes: use 1 to {}, where a colon counts as 3 and another special character as 4",
            key.len(),
            TopicName::MAX_LEN
        );
        BrokerError::new(Reason::InvalidTopicName, message)
    })
}

/// Returns the name whose ACLs apply to a group. Redis has separate groups for each stream.
///
/// # Errors
/// Does not fail for any name; the type of groups has no other constructor.
pub fn group_resource(topic: &TopicName, group: &[u8]) -> Result<GroupId, BrokerError> {
    let name = format!("{topic}.{}", escape(group));
    Ok(GroupId::new(&name[..name.len().min(MAX_RESOURCE_BYTES)])?)
}

/// Returns the key of a topic, if it has one.
pub fn key_of(topic: &TopicName) -> Option<Vec<u8>> {
    unescape(topic.as_str())
}

fn unescape(escaped: &str) -> Option<Vec<u8>> {
    Some(unescape_start(escaped)).filter(|it| escape(it) == escaped)
}

/// Reverses [`escape`] up to the first incomplete mark.
fn unescape_start(mut rest: &str) -> Vec<u8> {
    let mut name = Vec::with_capacity(rest.len());
    while let Some((plain, escaped)) = rest.split_once(MARK) {
        name.extend(plain.bytes());
        let (byte, length) = match escaped.starts_with('_') {
            true => (Some(b':'), 1),
            false => (
                escaped
                    .get(..2)
                    .and_then(|it| u8::from_str_radix(it, 16).ok()),
                2,
            ),
        };
        let Some(byte) = byte else { return name };
        name.push(byte);
        rest = &escaped[length..];
    }
    name.extend(rest.bytes());
    name
}

/// Returns each `KEY.GROUP` for which [`group_resource`] returns a name, or its start if the name
/// can be shortened. Any dot can be the one after the key, even that of an apparent mark.
pub(crate) fn group_aliases(resource: &str) -> impl Iterator<Item = String> {
    resource.match_indices('.').filter_map(move |(at, _)| {
        let (mut alias, group) = (unescape(&resource[..at])?, &resource[at + 1..]);
        alias.push(b'.');
        if resource.len() < MAX_RESOURCE_BYTES {
            alias.extend(unescape(group)?);
            return Some(String::from_utf8_lossy(&alias).into_owned());
        }
        alias.extend(unescape_start(group));
        // The cut can be within a mark or a character.
        let alias = String::from_utf8_lossy(&alias);
        let start = alias.strip_suffix('_').unwrap_or(&alias);
        Some(
            start
                .strip_suffix(char::REPLACEMENT_CHARACTER)
                .unwrap_or(start)
                .to_owned(),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_short_key_has_its_own_public_topic() {
        let alphabet = b"_.:a3\xff";
        let mut keys = vec![Vec::new()];
        for _ in 0..5 {
            keys = keys
                .iter()
                .flat_map(|key| alphabet.map(|byte| [key, &[byte][..]].concat()))
                .collect();
            for key in &keys {
                let topic = topic_of(key).unwrap();
                assert!(!topic.as_str().starts_with("__"), "{topic}");
                assert_eq!(key_of(&topic).as_ref(), Some(key), "{topic}");
            }
        }
    }

    #[test]
    fn mapping_is_stable() {
        for (key, topic) in [
            ("orders.eu-1", "orders.eu-1"),
            ("orders:new", "orders_._new"),
            ("{a} b", "_.7ba_.7d_.20b"),
            ("__redis_keys", "_.5f_redis_keys"),
        ] {
            assert_eq!(topic_of(key.as_bytes()).unwrap().as_str(), topic);
        }
        assert!(topic_of(b"").is_err() && topic_of(&[b':'; 100]).is_err());
        assert_eq!(key_of(&TopicName::new("a_.61").unwrap()), None);
    }
}
