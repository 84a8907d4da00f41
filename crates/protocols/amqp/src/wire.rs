//! The frames of AMQP 0-9-1. The module is public for the fuzzer.

mod method;
mod reply;

use bytes::{Buf, Bytes, BytesMut};
use quipu_broker::api::amqp::{Malformed, Properties};

pub use self::method::Method;
pub(crate) use self::{
    method::{BASIC, Consume, PUBLISH},
    reply::{Arguments, Reply, put_content, put_heartbeat},
};
use crate::error::{Code, Error};

pub(crate) const PROTOCOL_HEADER: &[u8; 8] = b"AMQP\x00\x00\x09\x01";
const METHOD: u8 = 1;
const HEADER: u8 = 2;
const BODY: u8 = 3;
const HEARTBEAT: u8 = 8;
const END: u8 = 0xce;
/// The type, the channel and the size.
const PREFIX_BYTES: usize = 7;
const OVERHEAD_BYTES: usize = PREFIX_BYTES + 1;

#[derive(Debug)]
pub enum Frame {
    /// With its class and its id.
    Method((u16, u16), Method),
    Header {
        body_bytes: u64,
        properties: Properties,
    },
    Body(Bytes),
    Heartbeat,
}

/// Removes the next frame from a buffer. Returns it with its channel and its size, or `None` if it
/// is incomplete.
///
/// # Errors
/// Returns an error if the frame is malformed or exceeds `frame_max`.
pub fn decode(
    buffer: &mut BytesMut,
    frame_max: usize,
) -> Result<Option<(u16, Frame, usize)>, Error> {
    let Some(mut prefix) = buffer.get(..PREFIX_BYTES) else {
        return Ok(None);
    };
    let (kind, channel, size) = (prefix.get_u8(), prefix.get_u16(), prefix.get_u32() as usize);
    if ![METHOD, HEADER, BODY, HEARTBEAT].contains(&kind) {
        return Err(Code::FrameError.error(format!("unknown frame type {kind}")));
    }
    // Like RabbitMQ, this tolerates clients that do not count the overhead.
    if size > frame_max {
        return Err(Code::FrameError.error(format!(
            "frame_too_large: a frame has {size} bytes, but the limit is {frame_max}"
        )));
    }
    if buffer.len() < size + OVERHEAD_BYTES {
        return Ok(None);
    }
    if buffer[PREFIX_BYTES + size] != END {
        return Err(
            Code::FrameError.error("invalid_frame_end_marker: the size of a frame is wrong")
        );
    }
    buffer.advance(PREFIX_BYTES);
    let payload = buffer.split_to(size).freeze();
    buffer.advance(1);
    let frame = match kind {
        METHOD => method::decode(payload)?,
        HEADER => decode_header(payload)?,
        BODY => Frame::Body(payload),
        _ => Frame::Heartbeat,
    };
    Ok(Some((channel, frame, size)))
}

fn decode_header(mut payload: Bytes) -> Result<Frame, Error> {
    if payload.len() < 12 {
        return Err(Malformed::Truncated.into());
    }
    let (class, _weight, body_bytes) = (payload.get_u16(), payload.get_u16(), payload.get_u64());
    if class != BASIC {
        return Err(Code::UnexpectedFrame.error(format!(
            "expected content header for class {BASIC}, got one for class {class} instead"
        )));
    }
    Ok(Frame::Header {
        body_bytes,
        properties: Properties::parse(payload)?,
    })
}

#[cfg(test)]
mod tests {
    use quipu_broker::api::amqp::{Message, Property};

    use super::*;

    #[test]
    fn content_arrives_whole_however_it_is_split() {
        let properties = Properties::default().with(Property::ReplyTo, Some("there".into()));
        let message = Message {
            properties,
            body: vec![7; 10_000].into(),
            ..Message::default()
        };
        let (mut sent, mut received, mut body) = (BytesMut::new(), BytesMut::new(), Vec::new());
        put_content(&mut sent, 3, &message, 4096);
        for byte in sent {
            received.extend([byte]);
            match decode(&mut received, 4096 - OVERHEAD_BYTES).unwrap() {
                Some((
                    3,
                    Frame::Header {
                        body_bytes: 10_000,
                        properties,
                    },
                    _,
                )) => assert_eq!(properties, message.properties),
                Some((3, Frame::Body(part), _)) => body.extend(part),
                other => assert!(other.is_none(), "{other:?}"),
            }
        }
        assert_eq!(body, message.body);
    }

    #[test]
    fn a_large_frame_is_refused_before_it_arrives() {
        let error = decode(
            &mut BytesMut::from(&[1, 0, 0, 0xff, 0xff, 0xff, 0xff][..]),
            4096,
        )
        .unwrap_err();
        assert_eq!(error.code, Code::FrameError);
    }
}
