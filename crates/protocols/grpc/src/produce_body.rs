//! The request body of a produce stream. tonic copies each frame into a buffer, and copies again
//! when the buffer grows. This body decodes the messages itself. It copies a message at most once,
//! and a large message that arrives in one frame not at all.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes, BytesMut};
use futures::Stream;
use http_body::Body as _;
use prost::Message;
use quipu_proto::v1::ProduceRequest;
use quipu_transport::MAX_MESSAGE_BYTES;
use tonic::{Status, body::Body};

use crate::handover;

/// Each gRPC message starts with a flag for compression and its length.
pub(crate) const PREFIX_BYTES: usize = 5;
/// Smaller messages are copied. A slice keeps the connection's whole buffer in memory, and the
/// memory budget counts only the slice.
const MIN_UNCOPIED_BYTES: usize = 256 << 10;

/// The requests of a produce stream. Do not poll it after an error.
#[derive(Debug)]
pub(crate) struct ProduceBody {
    body: Body,
    /// The unread rest of the last frame.
    frame: Bytes,
    /// The received part of the current prefix or message.
    partial: BytesMut,
    /// The length of the current message, once its prefix has arrived.
    length: Option<usize>,
}

/// Takes the body of a produce stream, so that the generated service receives an empty one. The
/// handler gets it with [`handover::take`]. Other requests stay unchanged.
pub(crate) fn divert(request: &mut http::Request<Body>) {
    if request.uri().path() == "/quipu.v1.Log/ProduceStream" {
        let body = ProduceBody::new(std::mem::take(request.body_mut()));
        handover::put(request.extensions_mut(), body);
    }
}

impl ProduceBody {
    fn new(body: Body) -> Self {
        Self {
            body,
            frame: Bytes::new(),
            partial: BytesMut::new(),
            length: None,
        }
    }

    /// Returns the next request if the frames so far contain all of it.
    fn decode(&mut self) -> Result<Option<ProduceRequest>, Status> {
        if self.length.is_none() && self.fill(PREFIX_BYTES) {
            self.length = Some(parse_prefix(&mut self.partial)?);
        }
        let Some(length) = self.length else {
            return Ok(None);
        };
        let is_in_frame = self.partial.is_empty() && self.frame.len() >= length;
        let message = if is_in_frame && length >= MIN_UNCOPIED_BYTES {
            self.frame.split_to(length)
        } else if self.fill(length) {
            std::mem::take(&mut self.partial).freeze()
        } else {
            return Ok(None);
        };
        self.length = None;
        let request = ProduceRequest::decode(message);
        request
            .map(Some)
            .map_err(|error| Status::internal(error.to_string()))
    }

    /// Copies from the frame until `partial` has `length` bytes. Returns whether it has.
    fn fill(&mut self, length: usize) -> bool {
        let missing = length - self.partial.len();
        let available = missing.min(self.frame.len());
        if available > 0 {
            self.partial.reserve(missing);
            self.partial.extend_from_slice(&self.frame[..available]);
            self.frame.advance(available);
        }
        available == missing
    }

    /// Returns an error if the body has ended within a message.
    fn check_end(&self) -> Result<(), Status> {
        if self.length.is_none() && self.partial.is_empty() {
            return Ok(());
        }
        Err(Status::internal(
            "the produce stream ended within a message: send complete messages",
        ))
    }
}

/// Consumes a prefix, and returns the length of its message. The codes of the errors are those of
/// the other calls.
fn parse_prefix(prefix: &mut BytesMut) -> Result<usize, Status> {
    let (is_compressed, length) = (prefix.get_u8() != 0, prefix.get_u32() as usize);
    if is_compressed {
        return Err(Status::internal(
            "the message is compressed by gRPC: compress the batch instead",
        ));
    }
    if length > MAX_MESSAGE_BYTES {
        return Err(Status::out_of_range(format!(
            "the message has {length} bytes, but the limit is {MAX_MESSAGE_BYTES}: send smaller batches"
        )));
    }
    Ok(length)
}

impl Stream for ProduceBody {
    type Item = Result<ProduceRequest, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(decoded) = self.decode().transpose() {
                return Poll::Ready(Some(decoded));
            }
            // Even an empty slice keeps the connection from reusing its buffer.
            self.frame = Bytes::new();
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(frame) => self.frame = frame?.into_data().unwrap_or_default(),
                None => return Poll::Ready(self.check_end().err().map(Err)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use futures::{FutureExt, TryStreamExt};
    use http_body::Frame;
    use quipu_proto::v1::produce_request::Payload;
    use tonic::Code;

    use super::*;

    struct Frames(VecDeque<Bytes>);

    impl http_body::Body for Frames {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            Poll::Ready(self.0.pop_front().map(Frame::data).map(Ok))
        }
    }

    fn request(batch_bytes: usize) -> ProduceRequest {
        ProduceRequest {
            payload: Some(Payload::Batch((0..batch_bytes).map(|n| n as u8).collect())),
            ..ProduceRequest::default()
        }
    }

    fn encode(requests: &[ProduceRequest]) -> Bytes {
        let framed = |request: &ProduceRequest| {
            let length = (request.encoded_len() as u32).to_be_bytes();
            [&[0][..], &length, &request.encode_to_vec()].concat()
        };
        requests.iter().flat_map(framed).collect()
    }

    fn decode(bytes: &Bytes, frame_bytes: usize) -> Result<Vec<ProduceRequest>, Status> {
        let frames = bytes.chunks(frame_bytes).map(|part| bytes.slice_ref(part));
        let body = ProduceBody::new(Body::new(Frames(frames.collect())));
        body.try_collect().now_or_never().unwrap()
    }

    #[test]
    fn requests_arrive_unchanged_in_frames_of_any_size() {
        let empty = ProduceRequest::default;
        let sent = [request(3), empty(), request(300), request(0), empty()];
        let bytes = encode(&sent);
        for frame_bytes in 1..=bytes.len() {
            assert_eq!(decode(&bytes, frame_bytes).unwrap(), sent);
        }
    }

    #[test]
    fn only_large_batches_share_the_memory_of_their_frame() {
        let sent = [request(100), request(MIN_UNCOPIED_BYTES), request(100)];
        let bytes = encode(&sent);
        let is_shared = |request: &ProduceRequest| {
            let frame = bytes.as_ptr_range();
            matches!(&request.payload, Some(Payload::Batch(batch)) if frame.contains(&batch.as_ptr()))
        };
        let received = decode(&bytes, bytes.len()).unwrap();
        assert_eq!(received, sent);
        assert!(received.iter().map(is_shared).eq([false, true, false]));
        assert_eq!(decode(&bytes, 1000).unwrap(), sent);
    }

    #[test]
    fn malformed_streams_end_with_an_error() {
        let code = |bytes: &[u8]| decode(&bytes.to_vec().into(), 4).unwrap_err().code();
        assert_eq!(code(&[0, 0xFF, 0xFF, 0xFF, 0xFF]), Code::OutOfRange);
        assert_eq!(code(&[1, 0, 0, 0, 0]), Code::Internal);
        assert_eq!(code(&[0, 0, 0, 0, 1, 0xFF]), Code::Internal);
        let whole = encode(&[request(3)]);
        for end in 1..whole.len() {
            assert_eq!(code(&whole[..end]), Code::Internal);
        }
    }
}
