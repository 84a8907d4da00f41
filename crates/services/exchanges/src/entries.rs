//! The keys of the entries of the topology, and the entries that each one depends on.
//!
//! The keys are stored, so their form must not change.

use bytes::Bytes;
use prost::Message as _;
use quipu_proto::{
    internal::v1::{AmqpBinding, AmqpEntry, AmqpOwner, amqp_entry::Kind},
    peer::v1::TopologyChange,
};
use twox_hash::XxHash3_128;

use crate::{names::predefined, table::Table};

/// Returns a random number that is not 0.
pub(crate) fn new_id() -> u64 {
    rand::random::<u64>().max(1)
}

fn key(kind: &str, vhost: &str, name: &str) -> String {
    format!("{kind}:{}:{vhost}:{name}", vhost.len())
}

pub(crate) fn exchange_key(vhost: &str, name: &str) -> String {
    key("exchange", vhost, name)
}

pub(crate) fn queue_key(vhost: &str, name: &str) -> String {
    key("queue", vhost, name)
}

pub(crate) fn consumer_key(vhost: &str, id: u64) -> String {
    key("consumer", vhost, &format!("{id:016x}"))
}

pub(crate) fn key_of(vhost: &str, kind: &Kind) -> String {
    match kind {
        Kind::Root(_) => key("vhost", vhost, ""),
        Kind::Exchange(it) => exchange_key(vhost, &it.name),
        Kind::Queue(it) => queue_key(vhost, &it.name),
        Kind::Consumer(it) => consumer_key(vhost, it.id),
        Kind::Policy(it) => key("policy", vhost, &it.name),
        Kind::Binding(it) => {
            let arguments = Bytes::clone(Table::stored(&it.arguments).canonical().bytes());
            let canonical = AmqpBinding {
                arguments,
                ..it.clone()
            }
            .encode_to_vec();
            key(
                "binding",
                vhost,
                &format!("{:032x}", XxHash3_128::oneshot(&canonical)),
            )
        }
    }
}

/// Returns the keys of the entries with which an entry ends.
pub(crate) fn parents(entry: &AmqpEntry) -> Vec<String> {
    let vhost = &entry.vhost;
    let exchange = |name: &str| {
        predefined(name)
            .is_none()
            .then(|| exchange_key(vhost, name))
    };
    match &entry.kind {
        Some(Kind::Consumer(it)) => vec![queue_key(vhost, &it.queue)],
        Some(Kind::Binding(it)) => {
            let destination = match it.is_to_exchange {
                true => exchange(&it.destination),
                false => Some(queue_key(vhost, &it.destination)),
            };
            exchange(&it.source)
                .into_iter()
                .chain(destination)
                .collect()
        }
        _ => Vec::new(),
    }
}

/// Returns the process with which an entry ends, and the id of its queue or consumer.
pub(crate) fn owner_of(entry: &AmqpEntry) -> Option<(AmqpOwner, u64)> {
    match entry.kind.as_ref()? {
        Kind::Queue(it) => Some((it.owner?, it.id)),
        Kind::Consumer(it) => Some((it.owner?, it.id)),
        _ => None,
    }
}

pub(crate) fn put(vhost: &str, kind: Kind, expected: Option<u64>) -> TopologyChange {
    let key = key_of(vhost, &kind);
    let entry = AmqpEntry {
        number: 0,
        vhost: vhost.to_owned(),
        kind: Some(kind),
    };
    TopologyChange {
        key,
        expected,
        entry: Some(entry),
        is_cancel: false,
    }
}

pub(crate) fn remove(key: String, expected: Option<u64>) -> TopologyChange {
    TopologyChange {
        key,
        expected,
        entry: None,
        is_cancel: false,
    }
}

/// Removes a consumer whose client has gone.
pub(crate) fn cancel(key: String, expected: Option<u64>) -> TopologyChange {
    TopologyChange {
        is_cancel: true,
        ..remove(key, expected)
    }
}
