//! The names that AMQP gives a meaning, and the topics and ACL resources of its names.

use std::borrow::Cow;

use quipu_metadata::BrokerError;
use quipu_model::NodeId;
use quipu_queues::QueueName;
use twox_hash::XxHash3_128;

pub const DEFAULT_VHOST: &str = "/";
/// The name that a requester consumes for direct reply-to.
pub const REPLY_TO: &str = "amq.rabbitmq.reply-to";
const REPLY_PREFIX: &str = "amq.rabbitmq.reply-to.";
const GENERATED_PREFIX: &str = "amq.gen-";
const DELAY_PREFIX: &str = "amq.delayed.";
const VHOST_PREFIX: &str = "vh-";
/// Separates the readable part of a name from its hash.
const HASH_MARK: &str = "_._";
/// The name of a queue's dead-letter topic contains that of its topic twice.
const MAX_TOPIC_BYTES: usize = 120;

/// Returns a name that leads to a node and cannot be guessed.
pub(crate) fn generate(node: NodeId, is_reply_address: bool) -> String {
    let prefix = if is_reply_address {
        REPLY_PREFIX
    } else {
        GENERATED_PREFIX
    };
    format!("{prefix}{node}-{:032x}", rand::random::<u128>())
}

/// Returns the node of a name that [`generate`] has returned.
pub(crate) fn node_in(name: &str) -> Option<u64> {
    let rest = name
        .strip_prefix(GENERATED_PREFIX)
        .or_else(|| name.strip_prefix(REPLY_PREFIX))?;
    rest.split_once('-')?.0.parse().ok()
}

/// Returns whether a queue needs no ACLs, because its name is a secret.
pub fn is_server_named(name: &str) -> bool {
    node_in(name).is_some()
}

pub(crate) fn is_reply_address(name: &str) -> bool {
    name.starts_with(REPLY_PREFIX)
}

/// Returns the name of the queue in which a delayed exchange holds its messages.
pub(crate) fn delay_queue(exchange: &str) -> String {
    format!("{DELAY_PREFIX}{exchange}")
}

pub(crate) fn is_delay_queue(name: &str) -> bool {
    name.starts_with(DELAY_PREFIX)
}

/// Returns the type of an exchange that each vhost has.
pub(crate) fn predefined(exchange: &str) -> Option<&'static str> {
    PREDEFINED.iter().find(|it| it.0 == exchange).map(|it| it.1)
}

pub(crate) const PREDEFINED: [(&str, &str); 6] = [
    ("", "direct"),
    ("amq.direct", "direct"),
    ("amq.fanout", "fanout"),
    ("amq.headers", "headers"),
    ("amq.match", "headers"),
    ("amq.topic", "topic"),
];

fn is_legal(character: char) -> bool {
    character.is_ascii_alphanumeric() || "._-".contains(character)
}

fn stem(name: &str, max: usize, is_kept: impl Fn(char) -> bool) -> String {
    name.chars()
        .take(max)
        .map(|it| if is_kept(it) { it } else { '-' })
        .collect()
}

fn prefix(vhost: &str) -> String {
    if vhost == DEFAULT_VHOST {
        return String::new();
    }
    match stem(vhost, 32, |it| is_legal(it) && it != '.') {
        same if same == vhost => format!("{VHOST_PREFIX}{same}."),
        other => format!(
            "{VHOST_PREFIX}{other}-{:08x}.",
            XxHash3_128::oneshot(vhost.as_bytes()) as u32
        ),
    }
}

/// Returns the name of a queue in commands and ACLs: `NAME`, or `VHOST/NAME`.
pub fn queue_alias<'a>(vhost: &str, name: &'a str) -> Cow<'a, str> {
    match vhost {
        DEFAULT_VHOST => name.into(),
        _ => format!("{vhost}/{name}").into(),
    }
}

/// Returns the topic and the group of a queue. Their ACLs also apply to a volatile queue.
///
/// # Errors
/// Does not fail for any name; the types of topics and groups have no other constructor.
pub fn queue_resource(vhost: &str, name: &str) -> Result<QueueName, BrokerError> {
    let prefix = prefix(vhost);
    let is_reserved = prefix.is_empty()
        && (name.starts_with("__")
            || name.starts_with(VHOST_PREFIX)
            || matches!(name, "" | "." | ".."));
    let fits = prefix.len() + name.len() <= MAX_TOPIC_BYTES;
    if fits && !is_reserved && name.chars().all(is_legal) && !name.contains(HASH_MARK) {
        return QueueName::new(&(prefix + name), "");
    }
    // A command would take a name that starts with a dash for an option.
    let is_guarded = is_reserved || !name.starts_with(|it: char| it.is_ascii_alphanumeric());
    let guard = if is_guarded { "q" } else { "" };
    let stem = stem(name, MAX_TOPIC_BYTES - prefix.len() - 36, is_legal);
    let hash = XxHash3_128::oneshot(name.as_bytes());
    QueueName::new(&format!("{prefix}{guard}{stem}{HASH_MARK}{hash:032x}"), "")
}

/// Returns the topic resource whose ACLs apply to an exchange. No topic has a colon in its name.
pub fn exchange_resource(vhost: &str, name: &str) -> String {
    let guard = if vhost == DEFAULT_VHOST && name.starts_with(VHOST_PREFIX) {
        "/"
    } else {
        ""
    };
    format!("exchange:{guard}{}{name}", prefix(vhost))
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use quipu_auth::Acls;
    use quipu_metadata::MetadataImage;
    use quipu_model::acl::{
        Acl,
        Operation::Read,
        PatternType::{Literal, Prefixed},
        Permission::Deny,
        Principal,
        ResourceType::Topic,
    };

    use super::*;

    #[test]
    fn dead_letters_keep_the_denials_of_a_deleted_queue() {
        let image = MetadataImage::empty(&[NodeId::new(1)]);
        let denies = |pattern_type, pattern: &str, vhost: &str, name: &str| {
            let principal: Principal = "User:ada".parse().unwrap();
            let mut acls = Acls::default();
            acls.insert(&Acl {
                principal: principal.clone(),
                host: None,
                resource_type: Topic,
                pattern_type,
                name: pattern.to_owned(),
                operation: Read,
                permission: Deny,
            });
            let letters = format!("{}.audit.dead", queue_resource(vhost, name).unwrap().topic);
            acls.rights(&[principal], None).denies_resource(
                Read,
                Topic,
                &image.acl_names(Topic, &letters),
            )
        };
        let long = "aé".repeat(60);
        for vhost in ["/", "shop", "a.b", "/x", &long] {
            for name in [
                "jobs",
                "pay:slips",
                "été",
                "__x",
                "q r",
                "vh-a.b",
                "a_._b",
                &long,
            ] {
                let alias = queue_alias(vhost, name);
                assert!(denies(Literal, &alias, vhost, name), "{alias}");
                assert!(denies(Prefixed, &alias, vhost, name), "{alias}");
                assert!(!denies(Prefixed, "other:", vhost, name), "{alias}");
            }
        }
        assert!(denies(Prefixed, "shop/", "shop", "jobs"));
        assert!(!denies(Prefixed, "shop", "shop", "jobs"));
        assert!(denies(Prefixed, "pay:", "/", "pay:slips"));
        assert!(!denies(Literal, "pay:slip", "/", "pay:slips"));
    }

    #[test]
    fn different_queues_have_different_topics() {
        let long = "é".repeat(127);
        let names = [
            "",
            ".",
            "a",
            "a b",
            "a-b",
            "a/b",
            "vh-x.a",
            "__consumer_offsets",
            "x.a",
            &long,
        ];
        let mut topics = HashSet::new();
        for vhost in ["/", "x", "x.x", "x/x", &long] {
            for name in names {
                let topic = queue_resource(vhost, name).unwrap().topic;
                assert!(topic.as_str().len() <= MAX_TOPIC_BYTES && !topic.is_internal());
                assert!(topics.insert(topic), "{vhost} {name}");
            }
        }
        assert_eq!(queue_resource("/", "jobs").unwrap().topic.as_str(), "jobs");
        assert_eq!(
            queue_resource("shop", "jobs").unwrap().topic.as_str(),
            "vh-shop.jobs"
        );
        assert_ne!(
            exchange_resource("/", "vh-x.a"),
            exchange_resource("x", "a")
        );
    }
}
