//! Receipt handles. A handle contains all that a node needs to settle a delivery.
//!
//! The checksum detects corrupt handles and those of other queues. The random member id protects a
//! locked message from forged handles.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::{Buf, BufMut};
use quipu_broker::api::{MemberId, Receipt, Stamp};
use quipu_model::{Offset, PartitionId, TopicId};

const VERSION: u8 = 1;

fn checksum(topic: TopicId, fields: &[u8]) -> [u8; 4] {
    crc32c::crc32c_append(crc32c::crc32c(topic.as_bytes()), fields).to_be_bytes()
}

pub(crate) fn encode(topic: TopicId, member: &MemberId, receipt: Receipt) -> String {
    let mut bytes = vec![VERSION];
    bytes.put_u32(receipt.partition.get());
    bytes.put_u64(receipt.offset.get());
    bytes.put_u16(receipt.delivery);
    bytes.put_slice(member.as_str().as_bytes());
    bytes.extend(checksum(topic, &bytes));
    URL_SAFE_NO_PAD.encode(bytes)
}

pub(crate) fn decode(topic: TopicId, handle: &str) -> Option<(MemberId, Receipt)> {
    let bytes = URL_SAFE_NO_PAD.decode(handle).ok()?;
    let (mut fields, sum) = bytes.split_last_chunk()?;
    if *sum != checksum(topic, fields) || fields.try_get_u8().ok()? != VERSION {
        return None;
    }
    let receipt = Receipt {
        partition: PartitionId::new(fields.try_get_u32().ok()?),
        offset: Offset::new(fields.try_get_i64().ok()?.try_into().ok()?),
        delivery: fields.try_get_u16().ok()?,
        stamp: Some(Stamp::of(topic)),
    };
    Some((MemberId::new(str::from_utf8(fields).ok()?).ok()?, receipt))
}
