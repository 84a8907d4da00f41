//! The bytes of the tokens that clients of `quipu.v1.Records` pass from one call to the next.

use std::num::NonZeroU32;

use bytes::{BufMut, Bytes};
use prost::Message;
use quipu_broker::{
    BrokerError,
    api::{ConsumerToken, ProducerToken, Start},
};
use quipu_model::{PartitionId, TimestampMs, TopicId, TopicName};
use quipu_proto::peer::v1::{self as wire, Token, token::Kind};

use crate::convert::{invalid_request_error, producer_identity};

/// A token with the longest names and 10,000 partitions has less than 500 kB.
const MAX_TOKEN_BYTES: usize = 512 << 10;

fn encode(kind: Kind) -> Bytes {
    let mut bytes = Token { kind: Some(kind) }.encode_to_vec();
    let crc = crc32c::crc32c(&bytes);
    bytes.put_u32(crc);
    bytes.into()
}

/// A changed byte could turn a repetition into a new call, or commit unread records.
fn decode(bytes: &[u8]) -> Option<Kind> {
    let (token, crc) = bytes.split_last_chunk()?;
    if bytes.len() > MAX_TOKEN_BYTES || crc32c::crc32c(token) != u32::from_be_bytes(*crc) {
        return None;
    }
    Token::decode(token).ok()?.kind
}

pub(crate) fn encode_producer(token: &ProducerToken) -> Bytes {
    encode(Kind::Producer(wire::ProducerToken {
        topic: token.topic.to_string(),
        topic_id: Bytes::copy_from_slice(token.topic_id.as_bytes()),
        partitions: token.partitions.get(),
        producer_id: token.identity.id.get(),
        producer_epoch: token.identity.epoch.get().into(),
        issued_at_ms: token.issued_at.get(),
    }))
}

pub(crate) fn decode_producer(bytes: &[u8]) -> Result<ProducerToken, BrokerError> {
    let decoded = || {
        let Kind::Producer(token) = decode(bytes)? else {
            return None;
        };
        Some(ProducerToken {
            topic: TopicName::new(&token.topic).ok()?,
            topic_id: TopicId::from_bytes(token.topic_id[..].try_into().ok()?),
            partitions: NonZeroU32::new(token.partitions)?,
            identity: producer_identity(token.producer_id, token.producer_epoch).ok()?,
            issued_at: TimestampMs::new(token.issued_at_ms),
        })
    };
    decoded().ok_or_else(|| {
        invalid_request_error(
            "the request has no valid producer token: pass the one from OpenProducer or from the previous Append",
        )
    })
}

pub(crate) fn encode_consumer(token: &ConsumerToken) -> Bytes {
    let mut encoded = wire::ConsumerToken {
        member: Some((&token.member).into()),
        turn: token.turn.get(),
        skips_deleted: token.skips_deleted,
        ..Default::default()
    };
    token.start.encode_into(&mut encoded);
    encode(Kind::Consumer(encoded))
}

pub(crate) fn decode_consumer(bytes: &[u8]) -> Result<ConsumerToken, BrokerError> {
    let decoded = || {
        let Kind::Consumer(token) = decode(bytes)? else {
            return None;
        };
        Some(ConsumerToken {
            start: Start::decode(&token),
            member: token.member?.try_into().ok()?,
            turn: PartitionId::new(token.turn),
            skips_deleted: token.skips_deleted,
        })
    };
    decoded().ok_or_else(|| {
        invalid_request_error(
            "the request has no valid consumer token: pass the one from OpenConsumer or from the previous Poll",
        )
    })
}
