//! The frames that the server sends.

use bytes::{BufMut, BytesMut};
use quipu_broker::api::amqp::Message;

use super::{BASIC, BODY, END, HEADER, HEARTBEAT, METHOD, OVERHEAD_BYTES, PREFIX_BYTES};
use crate::error::Error;

/// A method of the server, as its class and its id.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reply(u16, u16);

/// Writes the arguments of a method.
#[derive(Debug)]
pub(crate) struct Arguments<'a>(&'a mut BytesMut);

impl Reply {
    pub(crate) const START: Self = Self(10, 10);
    pub(crate) const TUNE: Self = Self(10, 30);
    pub(crate) const OPEN_OK: Self = Self(10, 41);
    pub(crate) const CLOSE: Self = Self(10, 50);
    pub(crate) const CLOSE_OK: Self = Self(10, 51);
    pub(crate) const BLOCKED: Self = Self(10, 60);
    pub(crate) const UNBLOCKED: Self = Self(10, 61);
    pub(crate) const CHANNEL_OPEN_OK: Self = Self(20, 11);
    pub(crate) const FLOW_OK: Self = Self(20, 21);
    pub(crate) const CHANNEL_CLOSE: Self = Self(20, 40);
    pub(crate) const CHANNEL_CLOSE_OK: Self = Self(20, 41);
    pub(crate) const ACCESS_OK: Self = Self(30, 11);
    pub(crate) const EXCHANGE_DECLARE_OK: Self = Self(40, 11);
    pub(crate) const EXCHANGE_DELETE_OK: Self = Self(40, 21);
    pub(crate) const EXCHANGE_BIND_OK: Self = Self(40, 31);
    pub(crate) const EXCHANGE_UNBIND_OK: Self = Self(40, 51);
    pub(crate) const QUEUE_DECLARE_OK: Self = Self(50, 11);
    pub(crate) const QUEUE_BIND_OK: Self = Self(50, 21);
    pub(crate) const PURGE_OK: Self = Self(50, 31);
    pub(crate) const QUEUE_DELETE_OK: Self = Self(50, 41);
    pub(crate) const QUEUE_UNBIND_OK: Self = Self(50, 51);
    pub(crate) const QOS_OK: Self = Self(BASIC, 11);
    pub(crate) const CONSUME_OK: Self = Self(BASIC, 21);
    pub(crate) const CANCEL: Self = Self(BASIC, 30);
    pub(crate) const CANCEL_OK: Self = Self(BASIC, 31);
    pub(crate) const RETURN: Self = Self(BASIC, 50);
    pub(crate) const DELIVER: Self = Self(BASIC, 60);
    pub(crate) const GET_OK: Self = Self(BASIC, 71);
    pub(crate) const GET_EMPTY: Self = Self(BASIC, 72);
    pub(crate) const ACK: Self = Self(BASIC, 80);
    pub(crate) const RECOVER_OK: Self = Self(BASIC, 111);
    pub(crate) const NACK: Self = Self(BASIC, 120);
    pub(crate) const CONFIRM_SELECT_OK: Self = Self(85, 11);
    pub(crate) const TX_SELECT_OK: Self = Self(90, 11);
    pub(crate) const COMMIT_OK: Self = Self(90, 21);
    pub(crate) const ROLLBACK_OK: Self = Self(90, 31);

    pub(crate) fn put(
        self,
        out: &mut BytesMut,
        channel: u16,
        arguments: impl FnOnce(Arguments<'_>) -> Arguments<'_>,
    ) {
        put_frame(out, METHOD, channel, |out| {
            arguments(Arguments(out).short(self.0).short(self.1));
        });
    }
}

impl Arguments<'_> {
    /// Writes one bit. No method of the server has two that are set.
    pub(crate) fn flag(self, is_set: bool) -> Self {
        self.0.put_u8(is_set.into());
        self
    }

    pub(crate) fn short(self, number: u16) -> Self {
        self.0.put_u16(number);
        self
    }

    /// Writes 32 bits. A larger number becomes the largest one that Java's clients can read.
    pub(crate) fn long(self, number: u64) -> Self {
        self.0.put_i32(number.try_into().unwrap_or(i32::MAX));
        self
    }

    pub(crate) fn tag(self, number: u64) -> Self {
        self.0.put_u64(number);
        self
    }

    /// Writes a short string, which is cut after 255 bytes.
    pub(crate) fn text(self, text: impl AsRef<[u8]>) -> Self {
        let text = text.as_ref();
        let length = text.len().try_into().unwrap_or(u8::MAX);
        self.0.put_u8(length);
        self.0.put_slice(&text[..length.into()]);
        self
    }

    /// Writes a long string or a table.
    pub(crate) fn blob(self, bytes: impl AsRef<[u8]>) -> Self {
        self.0.put_u32(bytes.as_ref().len() as u32);
        self.0.put_slice(bytes.as_ref());
        self
    }

    pub(crate) fn address(self, message: &Message) -> Self {
        self.text(&message.exchange).text(&message.routing_key)
    }

    pub(crate) fn error(self, error: &Error) -> Self {
        self.short(error.code as u16)
            .text(error.text())
            .short(error.method.0)
            .short(error.method.1)
    }
}

fn put_frame(out: &mut BytesMut, kind: u8, channel: u16, payload: impl FnOnce(&mut BytesMut)) {
    out.put_u8(kind);
    out.put_u16(channel);
    out.put_u32(0);
    let start = out.len();
    payload(out);
    let size = (out.len() - start) as u32;
    out[start - 4..start].copy_from_slice(&size.to_be_bytes());
    out.put_u8(END);
}

pub(crate) fn put_heartbeat(out: &mut BytesMut) {
    put_frame(out, HEARTBEAT, 0, |_| ());
}

pub(crate) fn put_content(out: &mut BytesMut, channel: u16, message: &Message, frame_max: usize) {
    // A header cannot be split. Like RabbitMQ, Quipu sends it whole even if it exceeds the limit.
    let (room, properties) = (frame_max - OVERHEAD_BYTES, &message.properties);
    out.reserve(properties.bytes().len() + message.body.len() + 4 * PREFIX_BYTES);
    put_frame(out, HEADER, channel, |out| {
        Arguments(out)
            .short(BASIC)
            .short(0)
            .tag(message.body.len() as u64);
        out.put_slice(properties.bytes());
    });
    for part in message.body.chunks(room) {
        put_frame(out, BODY, channel, |out| out.put_slice(part));
    }
}
