//! The response body of a fetch stream. tonic copies each message into a buffer. This body encodes
//! the messages itself, so that large batches go from the segment's memory map to the socket.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::{BufMut, Bytes, BytesMut};
use futures::{
    StreamExt,
    stream::{self, BoxStream, Fuse},
};
use http_body::Frame;
use prost::{
    Message,
    encoding::{encode_varint, encoded_len_varint},
};
use quipu_broker::api::{Fetched, MemoryPermit};
use quipu_proto::v1::FetchResponse;
use tonic::{Status, body::Body};

use crate::{handover, produce_body::PREFIX_BYTES};

/// Smaller batches are copied, and share a frame with the following messages that are ready.
const MIN_UNCOPIED_BYTES: usize = Fetched::MIN_UNCOPIED_BYTES;
/// The Protobuf key of `FetchResponse::batches`: field 2, with a length.
const BATCHES_KEY: u8 = (2 << 3) | 2;

/// The stream that the generated service receives instead of the messages.
pub(crate) type Placeholder = stream::Empty<Result<FetchResponse, Status>>;

/// A message, with the memory that it takes until it is written to the socket.
pub(crate) struct Outgoing {
    pub(crate) message: FetchResponse,
    pub(crate) memory: MemoryPermit,
}

impl From<FetchResponse> for Outgoing {
    fn from(message: FetchResponse) -> Self {
        let memory = MemoryPermit::default();
        Self { message, memory }
    }
}

/// Returns a response that sends `messages` after it has passed through [`install`].
pub(crate) fn respond(messages: BoxStream<'static, Outgoing>) -> tonic::Response<Placeholder> {
    let mut response = tonic::Response::new(stream::empty());
    handover::put(response.extensions_mut(), FetchBody::new(messages));
    response
}

/// Replaces the placeholder in a response of [`respond`]. Other responses stay unchanged.
pub(crate) fn install(mut response: http::Response<Body>) -> http::Response<Body> {
    if let Some(body) = handover::take::<FetchBody>(response.extensions_mut()) {
        *response.body_mut() = Body::new(body);
    }
    response
}

/// Returns bytes that keep their memory permit. The connection drops them after it has sent them,
/// which may be long after it has polled the end of the body.
pub(crate) fn holding(bytes: Bytes, memory: impl Send + 'static) -> Bytes {
    struct Tracked<M> {
        bytes: Bytes,
        _memory: M,
    }

    impl<M> AsRef<[u8]> for Tracked<M> {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }

    Bytes::from_owner(Tracked {
        bytes,
        _memory: memory,
    })
}

struct FetchBody {
    messages: Fuse<BoxStream<'static, Outgoing>>,
    /// The batches that complete the last message of the previous frame.
    batches: Option<Bytes>,
    has_ended: bool,
}

impl FetchBody {
    fn new(messages: BoxStream<'static, Outgoing>) -> Self {
        Self {
            messages: messages.fuse(),
            batches: None,
            has_ended: false,
        }
    }

    /// Returns the next bytes of the encoded messages, or `None` after the last message.
    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        if let Some(batches) = self.batches.take() {
            return Poll::Ready(Some(batches));
        }
        let (mut buffer, mut of_buffer) = (BytesMut::new(), MemoryPermit::default());
        while self.batches.is_none() && buffer.len() < MIN_UNCOPIED_BYTES {
            let Outgoing { message, memory } = match self.messages.poll_next_unpin(cx) {
                Poll::Ready(Some(outgoing)) => outgoing,
                Poll::Ready(None) if buffer.is_empty() => return Poll::Ready(None),
                Poll::Pending if buffer.is_empty() => return Poll::Pending,
                Poll::Ready(None) | Poll::Pending => break,
            };
            let batches = encode_up_to_batches(message, &mut buffer);
            if batches.len() < MIN_UNCOPIED_BYTES {
                buffer.put_slice(&batches);
                of_buffer.merge(memory);
            } else {
                self.batches = Some(holding(batches, memory));
            }
        }
        Poll::Ready(Some(holding(buffer.freeze(), of_buffer)))
    }
}

impl http_body::Body for FetchBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        self.poll_data(cx).map(|data| match data {
            Some(data) => Some(Ok(Frame::data(data))),
            None => {
                self.has_ended = true;
                let mut trailers = http::HeaderMap::new();
                let added = Status::ok("").add_header(&mut trailers);
                Some(added.map(|()| Frame::trailers(trailers)))
            }
        })
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended
    }
}

/// Encodes a gRPC message except for the bytes of its batches, which it returns. Protobuf allows
/// any order of fields, so the batches can be last.
fn encode_up_to_batches(mut message: FetchResponse, buffer: &mut BytesMut) -> Bytes {
    let batches = std::mem::take(&mut message.batches);
    let fields = message.encoded_len() + 1 + encoded_len_varint(batches.len() as u64);
    let copied = Some(batches.len()).filter(|it| *it < MIN_UNCOPIED_BYTES);
    buffer.reserve(PREFIX_BYTES + fields + copied.unwrap_or(0));
    let is_compressed = 0;
    buffer.put_u8(is_compressed);
    // A fetch returns a few MiB or one batch, so the length has at most 32 bits.
    buffer.put_u32((fields + batches.len()) as u32);
    message.encode_raw(buffer);
    buffer.put_u8(BATCHES_KEY);
    encode_varint(batches.len() as u64, buffer);
    batches
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use bytes::Buf;
    use http_body::Body as _;

    use super::*;

    fn message(len: usize) -> FetchResponse {
        FetchResponse {
            batches: (0..len).map(|at| at as u8).collect(),
            high_watermark: len as u64,
            next_offset: Some(0),
            ..FetchResponse::default()
        }
    }

    /// Returns the frames that are ready.
    fn frames(messages: BoxStream<'static, FetchResponse>) -> Vec<Frame<Bytes>> {
        let response = respond(messages.map(Outgoing::from).boxed());
        let mut placeholder = http::Response::new(Body::empty());
        *placeholder.extensions_mut() = response.into_parts().2;
        let mut body = install(placeholder).into_body();
        let mut cx = Context::from_waker(Waker::noop());
        let mut frames = Vec::new();
        while let Poll::Ready(Some(frame)) = Pin::new(&mut body).poll_frame(&mut cx) {
            frames.push(frame.unwrap());
        }
        frames
    }

    fn decode(frames: &[Frame<Bytes>]) -> Vec<FetchResponse> {
        let data = frames.iter().filter_map(Frame::data_ref);
        let mut bytes: Bytes = data.flatten().copied().collect();
        let mut messages = Vec::new();
        while bytes.has_remaining() {
            assert_eq!(bytes.get_u8(), 0);
            let len = bytes.get_u32() as usize;
            messages.push(FetchResponse::decode(bytes.split_to(len)).unwrap());
        }
        messages
    }

    #[test]
    fn messages_arrive_unchanged_and_large_batches_are_not_copied() {
        let large = MIN_UNCOPIED_BYTES;
        let sent = [large, 0, 127, 128, large - 1, 1, large + 1, large, 5].map(message);
        let frames = frames(stream::iter(sent.clone()).boxed());
        assert_eq!(decode(&frames), sent);
        for message in &sent {
            let mut data = frames.iter().filter_map(Frame::data_ref);
            let is_shared = data.any(|data| data.as_ptr() == message.batches.as_ptr());
            assert_eq!(is_shared, message.batches.len() >= large);
        }
        let trailers = frames.last().unwrap().trailers_ref().unwrap();
        assert_eq!(trailers["grpc-status"], "0");
    }

    #[test]
    fn small_messages_share_a_frame_and_do_not_wait_for_more() {
        let sent = [10, 20, 30].map(message);
        let frames = frames(stream::iter(sent.clone()).chain(stream::pending()).boxed());
        assert_eq!(frames.len(), 1);
        assert_eq!(decode(&frames), sent);
    }
}
