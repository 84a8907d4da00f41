//! The topics of the keys of Redis streams.
//!
//! A byte that a topic's name cannot contain becomes `_.` and two hexadecimal digits, and a colon
//! becomes `_._`. `SCAN` reverses this, and the prefix of a key is a prefix of its topic for ACLs.

use std::fmt::Write;

use quipu_coordinator::group::GroupId;
use quipu_model::TopicName;

use crate::error::{BrokerError, Reason};

const MARK: &str = "_.";
const MAX_RESOURCE_BYTES: usize = 255;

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
    let (mut key, mut rest) = (Vec::new(), topic.as_str());
    while let Some((plain, escaped)) = rest.split_once(MARK) {
        key.extend(plain.bytes());
        let (byte, length) = match escaped.starts_with('_') {
            true => (b':', 1),
            false => (u8::from_str_radix(escaped.get(..2)?, 16).ok()?, 2),
        };
        key.push(byte);
        rest = &escaped[length..];
    }
    key.extend(rest.bytes());
    (escape(&key) == topic.as_str()).then_some(key)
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
