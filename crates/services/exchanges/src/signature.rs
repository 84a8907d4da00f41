//! Proves that AMQP has checked the user id of a record. Any other protocol can write its header.
//!
//! The first header of such a record is an HMAC of all the rest, with the key of its queue.

use aws_lc_rs::{constant_time::verify_slices_are_equal, hmac};
use bytes::Bytes;
use quipu_model::{batch::Record, headers};

use crate::queue::Queue;

const SIGNATURE: &str = "quipu-amqp-signature";

pub(crate) fn new_key() -> Bytes {
    Bytes::copy_from_slice(&rand::random::<[u8; 32]>())
}

fn signature(record: &Record, key: &[u8]) -> hmac::Tag {
    let mut context = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, key));
    let headers = record.headers.iter();
    let headers = headers.flat_map(|it| [Some(&it.key[..]), it.value.as_deref()]);
    for part in [record.key.as_deref(), record.value.as_deref()]
        .into_iter()
        .chain(headers)
    {
        let part = part.unwrap_or_default();
        context.update(&(part.len() as u64).to_be_bytes());
        context.update(part);
    }
    context.sign()
}

pub(crate) fn sign(record: &mut Record, queue: &Queue) {
    if !queue.stored.user_key.is_empty() {
        let signature = signature(record, &queue.stored.user_key).as_ref().to_vec();
        record.headers.insert(0, headers::new(SIGNATURE, signature));
    }
}

/// Removes the signature. Returns whether the user id may become a property.
pub(crate) fn take_signature(record: &mut Record, queue: &Queue) -> bool {
    let (key, first) = (&queue.stored.user_key, record.headers.first());
    let given = first
        .is_some_and(|it| it.key == SIGNATURE)
        .then(|| record.headers.remove(0));
    let is_right =
        |given: Bytes| verify_slices_are_equal(&given, signature(record, key).as_ref()).is_ok();
    let predates_key = key.is_empty() || record.offset.get() < queue.stored.unsigned_end;
    predates_key || given.and_then(|it| it.value).is_some_and(is_right)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quipu_model::TimestampMs;

    use super::*;
    use crate::{message::Message, properties::Property, table::Value};

    #[test]
    fn a_late_key_spares_only_the_records_from_before() {
        let mut queue = Queue::example("a", &[]);
        let mut record = Message::default().to_record(&queue, Duration::ZERO, TimestampMs::new(1));
        (queue.stored.user_key, queue.stored.unsigned_end) = (new_key(), 5);
        for (offset, is_trusted) in [(4, true), (5, false)] {
            record.offset = quipu_model::Offset::new(offset);
            assert_eq!(take_signature(&mut record, &queue), is_trusted);
        }
    }

    #[test]
    fn only_an_unchanged_record_of_the_same_queue_has_its_user_id() {
        let [mut queue, mut other, old] = ["a", "b", "c"].map(|it| Queue::example(it, &[]));
        (queue.stored.user_key, other.stored.user_key) = (new_key(), new_key());
        let mut message = Message::default();
        message.properties = message
            .properties
            .with(Property::UserId, Some("admin".into()));
        let record = |queue| message.to_record(queue, Duration::ZERO, TimestampMs::new(1));
        assert_eq!(Message::from_record(record(&queue), &queue), message);
        assert_eq!(Message::from_record(record(&old), &old), message);
        let mut changed = [record(&queue), record(&queue)];
        changed[0].value = Some("forged".into());
        changed[1].headers.push(headers::new("task", "forged"));
        for forged in changed.into_iter().chain([record(&other), record(&old)]) {
            let properties = Message::from_record(forged, &queue).properties;
            assert_eq!(properties.get(Property::UserId), None);
            assert_eq!(
                properties.headers().get("amqp-user-id"),
                Some(Value::text("admin"))
            );
        }
    }
}
