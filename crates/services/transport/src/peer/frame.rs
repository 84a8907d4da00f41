//! gRPC message framing without tonic's codec. Large batches go from memory to the socket, and
//! from the socket to the log, without being copied.

use std::{collections::VecDeque, io::IoSlice};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http::HeaderMap;
use http_body_util::BodyExt;
use prost::{
    Message,
    encoding::{self, DecodeContext, WireType},
};
use quipu_model::TopicConfig;
use quipu_proto::peer::v1::{
    self, Answer, Answers, Append, Copied, Entry, Request, Requests, answer, copy_answer,
    request::Kind,
};
use quipu_storage::Revision;
use tonic::{Code, Status, body::Body};

use super::Rejection;

/// The maximum size of a message, in bytes: the largest batch, the requests before it, and
/// overhead.
pub(super) const MAX_MESSAGE_BYTES: usize =
    TopicConfig::MAX_MESSAGE_BYTES_LIMIT as usize + 2 * super::TARGET_MESSAGE_BYTES;
/// The maximum size of the message that identifies a peer.
const MAX_HELLO_BYTES: usize = 64 << 10;
/// The maximum number of elements of a list in a message. An element that is encoded in two bytes
/// takes about 100 bytes of memory.
pub(super) const MAX_LIST_ELEMENTS: usize = 1 << 16;
/// The compression flag and the length as a 32-bit integer.
const PREFIX_BYTES: usize = 5;
/// Smaller pieces are copied, which is cheaper than passing them on as separate buffers.
const MIN_SHARED_BYTES: usize = 4096;
/// The same for sent batches. HTTP/2 passes at most 16 pieces to a system call.
const MIN_SENT_SHARED_BYTES: usize = 8 << 10;
/// Larger batches are sent in slices, so that the sender can observe the progress of the socket.
pub(super) const MAX_SLICE_BYTES: usize = 256 << 10;

/// The reason for the end of a stream.
#[derive(Debug, thiserror::Error)]
pub(super) enum StreamError {
    #[error("the connection broke: {0}")]
    ConnectionLost(String),
    #[error("{0}")]
    Ended(String),
    /// The peer rejects connections from this node.
    #[error("{}", .0.reason)]
    Rejected(Rejection),
    /// The address of the peer leads back to this node, which has rejected itself.
    #[error("{}", .0.reason)]
    LeadsBack(Rejection),
    #[error("received invalid data: {0}")]
    Malformed(String),
}

/// Returns the error with which a peer ended a stream, from its headers or trailers. Returns `None`
/// if there is no error.
pub(super) fn status_error(headers: &HeaderMap) -> Option<StreamError> {
    let status = Status::from_header_map(headers)?;
    match (status.code(), status.message()) {
        (Code::Ok, _) => None,
        (Code::PermissionDenied, _) => Some(StreamError::Rejected(from_status(&status))),
        (Code::AlreadyExists, _) => Some(StreamError::LeadsBack(from_status(&status))),
        (code, "") => Some(StreamError::Ended(code.description().to_owned())),
        (_, message) => Some(StreamError::Ended(message.to_owned())),
    }
}

/// Returns the status with which a node rejects another one.
pub(super) fn to_status(rejection: Rejection) -> Status {
    let missing = rejection.missing_revision.map(|missing| v1::Revision {
        number: missing.number,
        id: missing.id,
    });
    let details = missing.map_or_else(Vec::new, |missing| missing.encode_to_vec());
    Status::with_details(Code::PermissionDenied, rejection.reason, details.into())
}

fn from_status(status: &Status) -> Rejection {
    let details = Some(status.details()).filter(|details| !details.is_empty());
    let missing = details.and_then(|details| v1::Revision::decode(details).ok());
    Rejection {
        reason: status.message().to_owned(),
        missing_revision: missing.map(|missing| Revision {
            number: missing.number,
            id: missing.id,
        }),
    }
}

/// A message that a peer can send.
pub(super) trait InboundMessage: Message + Default {
    /// The field numbers that lead to each repeated field.
    const LIST_PATHS: &'static [&'static [u32]];
}

impl InboundMessage for Requests {
    /// The requests, the entries of append requests, and the led groups.
    const LIST_PATHS: &'static [&'static [u32]] = &[&[2], &[2, 4, 4], &[3]];
}

impl InboundMessage for Answers {
    const LIST_PATHS: &'static [&'static [u32]] = &[&[2]];
}

/// The bytes of a message in non-empty pieces.
#[derive(Clone, Debug, Default)]
pub(super) struct ChunkedBytes {
    pieces: VecDeque<Bytes>,
    len: usize,
}

impl ChunkedBytes {
    /// Takes the pieces for one frame of HTTP/2. The receiver would copy a batch that spans frames,
    /// so no piece is cut.
    pub(super) fn frame_from(pieces: &mut VecDeque<Bytes>) -> Self {
        let (mut count, mut len) = (0, 0);
        while let Some(piece) = pieces.get(count)
            && len < MAX_SLICE_BYTES
        {
            (count, len) = (count + 1, len + piece.len());
        }
        let rest = pieces.split_off(count);
        let pieces = std::mem::replace(pieces, rest);
        Self { pieces, len }
    }

    fn push(&mut self, piece: Bytes) {
        self.len += piece.len();
        self.pieces.push_back(piece);
    }

    /// Removes and returns the first `len` bytes. The buffer must contain at least that many.
    fn split_to(&mut self, len: usize) -> Self {
        let mut taken = Self::default();
        while taken.len < len {
            let Some(mut first) = self.pieces.pop_front() else {
                break;
            };
            let missing = len - taken.len;
            if first.len() > missing {
                self.pieces.push_front(first.split_off(missing));
            }
            taken.push(first);
        }
        self.len -= taken.len;
        taken
    }
}

impl Buf for ChunkedBytes {
    fn remaining(&self) -> usize {
        self.len
    }

    fn chunk(&self) -> &[u8] {
        self.pieces.front().map_or(&[], |piece| piece)
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        for (slice, piece) in slices.iter_mut().zip(&self.pieces) {
            *slice = IoSlice::new(piece);
        }
        slices.len().min(self.pieces.len())
    }

    fn advance(&mut self, mut count: usize) {
        self.len -= count;
        while let Some(first) = self.pieces.front_mut().filter(|_| count > 0) {
            let step = count.min(first.len());
            first.advance(step);
            count -= step;
            if first.is_empty() {
                self.pieces.pop_front();
            }
        }
    }

    fn copy_to_bytes(&mut self, len: usize) -> Bytes {
        match self.pieces.front_mut() {
            Some(first) if first.len() > len => {
                self.len -= len;
                first.split_to(len)
            }
            _ => {
                let mut taken = self.split_to(len);
                if taken.pieces.len() == 1 {
                    return taken.pieces.pop_front().unwrap_or_default();
                }
                let mut joined = BytesMut::with_capacity(taken.len);
                joined.extend(taken.pieces);
                joined.freeze()
            }
        }
    }
}

/// Received bytes that are not decoded yet.
#[derive(Debug, Default)]
struct ReceiveBuffer {
    pieces: ChunkedBytes,
    /// Small pieces, merged into one buffer. They follow all of `pieces`.
    tail: BytesMut,
}

impl ReceiveBuffer {
    fn len(&self) -> usize {
        self.pieces.len + self.tail.len()
    }

    fn push(&mut self, piece: Bytes) {
        if piece.is_empty() || (piece.len() < MIN_SHARED_BYTES && self.len() > 0) {
            self.tail.extend_from_slice(&piece);
        } else {
            self.flush_tail();
            self.pieces.push(piece);
        }
    }

    fn flush_tail(&mut self) {
        if !self.tail.is_empty() {
            self.pieces.push(self.tail.split().freeze());
        }
    }

    fn split_to(&mut self, len: usize) -> ChunkedBytes {
        self.flush_tail();
        self.pieces.split_to(len)
    }
}

/// Counts the elements of the repeated field at `path` without decoding them. `following` bytes
/// come after their message.
fn count(bytes: &mut ChunkedBytes, following: usize, path: &[u32]) -> Result<usize, StreamError> {
    let mut counted = 0;
    while bytes.remaining() > following {
        let (tag, wire_type) = encoding::decode_key(bytes).map_err(malformed)?;
        let is_on_path = path.first() == Some(&tag) && wire_type == WireType::LengthDelimited;
        if is_on_path && path.len() > 1 {
            let len = encoding::decode_varint(bytes).map_err(malformed)?;
            let after = (bytes.remaining() as u64)
                .checked_sub(len)
                .ok_or_else(overlong)?;
            counted += count(bytes, after as usize, &path[1..])?;
        } else {
            counted += usize::from(is_on_path);
            encoding::skip_field(wire_type, tag, bytes, DecodeContext::default())
                .map_err(malformed)?;
        }
    }
    (bytes.remaining() == following)
        .then_some(counted)
        .ok_or_else(overlong)
}

fn overlong() -> StreamError {
    malformed("a field longer than its message")
}

/// Reads the messages of a body.
#[derive(Debug)]
pub(super) struct Messages {
    body: Body,
    received: ReceiveBuffer,
    /// The maximum size of the next message.
    max_bytes: usize,
}

impl Messages {
    pub(super) fn new(body: Body) -> Self {
        Self {
            body,
            received: ReceiveBuffer::default(),
            max_bytes: MAX_MESSAGE_BYTES,
        }
    }

    /// Creates a reader that limits the first message to the size of a hello, because the peer is
    /// not identified yet.
    pub(super) fn starting_with_hello(body: Body) -> Self {
        Self {
            max_bytes: MAX_HELLO_BYTES,
            ..Self::new(body)
        }
    }

    /// Returns the next message, or `None` if the peer ended the stream without an error.
    ///
    /// # Errors
    /// Returns an error if the connection is lost, the peer ends the stream with an error, or a
    /// message is malformed.
    pub(super) async fn next<M: InboundMessage>(&mut self) -> Result<Option<M>, StreamError> {
        if !self.fill(PREFIX_BYTES).await? {
            return Ok(None);
        }
        self.received.flush_tail();
        let prefix = &mut self.received.pieces;
        let (flag, len) = (prefix.get_u8(), prefix.get_u32() as usize);
        if flag != 0 {
            return Err(malformed(format_args!("a message with flag {flag}")));
        }
        let max_bytes = std::mem::replace(&mut self.max_bytes, MAX_MESSAGE_BYTES);
        if len > max_bytes {
            return Err(malformed(format_args!(
                "a message of {len} bytes, but the maximum is {max_bytes}"
            )));
        }
        if len > 0 && !self.fill(len).await? {
            return Err(malformed("the stream ended within a message"));
        }
        let message = self.received.split_to(len);
        // An element takes at least two bytes.
        for path in M::LIST_PATHS.iter().filter(|_| len > 2 * MAX_LIST_ELEMENTS) {
            let elements = count(&mut message.clone(), 0, path)?;
            if elements > MAX_LIST_ELEMENTS {
                return Err(malformed(format_args!("a list of {elements} elements")));
            }
        }
        Ok(Some(M::decode(message).map_err(malformed)?))
    }

    /// Reads until `len` bytes are buffered. Returns `false` if the stream ends without an error
    /// before the first byte.
    async fn fill(&mut self, len: usize) -> Result<bool, StreamError> {
        while self.received.len() < len {
            let Some(frame) = self.body.frame().await else {
                return self.end_of_stream();
            };
            let frame =
                frame.map_err(|status| StreamError::ConnectionLost(super::error_chain(&status)))?;
            match frame.into_data() {
                Ok(data) => self.received.push(data),
                Err(frame) => {
                    let error = frame.trailers_ref().and_then(status_error);
                    return error.map_or_else(|| self.end_of_stream(), Err);
                }
            }
        }
        Ok(true)
    }

    fn end_of_stream(&self) -> Result<bool, StreamError> {
        if self.received.len() == 0 {
            Ok(false)
        } else {
            Err(malformed("the stream ended within a message"))
        }
    }
}

fn malformed(what: impl std::fmt::Display) -> StreamError {
    StreamError::Malformed(what.to_string())
}

/// Encodes a message for the socket.
#[derive(Debug)]
struct MessageEncoder {
    pieces: VecDeque<Bytes>,
    /// Encoded fields after the last piece.
    buffer: BytesMut,
}

/// Encodes requests with their frame. Large batches are shared, not copied.
pub(super) fn encode_requests(message: &Requests) -> VecDeque<Bytes> {
    let entries = message.requests.iter().flat_map(|it| match &it.kind {
        Some(Kind::Append(append)) => &append.entries[..],
        _ => &[],
    });
    let mut encoder = MessageEncoder::new(message.encoded_len(), entries.map(|it| &it.data));
    if let Some(hello) = &message.hello {
        encoding::message::encode(1, hello, &mut encoder.buffer);
    }
    for request in &message.requests {
        encoder.request(request);
    }
    encoding::message::encode_repeated(3, &message.led, &mut encoder.buffer);
    if let Some(full) = &message.disk_full {
        encoding::bool::encode(4, full, &mut encoder.buffer);
    }
    if let Some(asked) = &message.time_asked {
        encoding::uint64::encode(5, asked, &mut encoder.buffer);
    }
    encoder.finish()
}

/// Encodes answers with their frame. Large batches are shared, not copied.
pub(super) fn encode_answers(message: &Answers) -> VecDeque<Bytes> {
    let batches = message.answers.iter().filter_map(copied_bytes);
    let mut encoder = MessageEncoder::new(message.encoded_len(), batches);
    if let Some(hello) = &message.hello {
        encoding::message::encode(1, hello, &mut encoder.buffer);
    }
    for answer in &message.answers {
        encoder.answer(answer);
    }
    if let Some(time) = &message.time {
        encoding::message::encode(3, time, &mut encoder.buffer);
    }
    encoder.finish()
}

fn copied(answer: &Answer) -> Option<&Copied> {
    match &answer.kind {
        Some(answer::Kind::Copy(copy)) => match &copy.outcome {
            Some(copy_answer::Outcome::Copied(copied)) => Some(copied),
            _ => None,
        },
        _ => None,
    }
}

/// Returns the batches of a copy answer, or `None` for other answers.
pub(super) fn copied_bytes(answer: &Answer) -> Option<&Bytes> {
    copied(answer).map(|copied| &copied.batches)
}

impl MessageEncoder {
    /// Starts a message of `len` bytes, which include those of `batches`.
    fn new<'a>(len: usize, batches: impl Iterator<Item = &'a Bytes>) -> Self {
        let shared = batches
            .map(Bytes::len)
            .filter(|it| *it >= MIN_SENT_SHARED_BYTES);
        let mut buffer = BytesMut::with_capacity(PREFIX_BYTES + len - shared.sum::<usize>());
        buffer.put_u8(0);
        // The length fits, because senders respect `MAX_MESSAGE_BYTES`.
        buffer.put_u32(len as u32);
        let pieces = VecDeque::new();
        Self { pieces, buffer }
    }

    fn put_field_header(&mut self, tag: u32, len: usize) {
        encoding::encode_key(tag, WireType::LengthDelimited, &mut self.buffer);
        encoding::encode_varint(len as u64, &mut self.buffer);
    }

    /// Encodes a request. Protobuf fields may be encoded separately, so each level is encoded
    /// without its payload, and the payload follows.
    fn request(&mut self, request: &Request) {
        let Some(Kind::Append(append)) = &request.kind else {
            encoding::message::encode(2, request, &mut self.buffer);
            return;
        };
        self.put_field_header(2, request.encoded_len());
        let without_payload = Request {
            kind: None,
            group: request.group.clone(),
            ..*request
        };
        without_payload.encode_raw(&mut self.buffer);
        self.put_field_header(4, append.encoded_len());
        let without_payload = Append {
            entries: Vec::new(),
            ..*append
        };
        without_payload.encode_raw(&mut self.buffer);
        for entry in &append.entries {
            self.put_field_header(4, entry.encoded_len());
            let without_payload = Entry {
                data: Bytes::new(),
                ..*entry
            };
            without_payload.encode_raw(&mut self.buffer);
            if !entry.data.is_empty() {
                self.put_field_header(4, entry.data.len());
                self.put_bytes(entry.data.clone());
            }
        }
    }

    fn answer(&mut self, answer: &Answer) {
        let Some(copied) = copied(answer) else {
            encoding::message::encode(2, answer, &mut self.buffer);
            return;
        };
        self.put_field_header(2, answer.encoded_len());
        let without_payload = Answer {
            kind: None,
            ..*answer
        };
        without_payload.encode_raw(&mut self.buffer);
        let copied_len = copied.encoded_len();
        let outcome_len = 1 + encoding::encoded_len_varint(copied_len as u64) + copied_len;
        self.put_field_header(9, outcome_len);
        self.put_field_header(1, copied_len);
        let without_payload = Copied {
            batches: Bytes::new(),
            ..*copied
        };
        without_payload.encode_raw(&mut self.buffer);
        if !copied.batches.is_empty() {
            self.put_field_header(2, copied.batches.len());
            self.put_bytes(copied.batches.clone());
        }
    }

    fn put_bytes(&mut self, mut bytes: Bytes) {
        if bytes.len() < MIN_SENT_SHARED_BYTES {
            if self.buffer.len() + bytes.len() > MAX_SLICE_BYTES {
                self.pieces.push_back(self.buffer.split().freeze());
            }
            self.buffer.extend_from_slice(&bytes);
            return;
        }
        self.pieces.push_back(self.buffer.split().freeze());
        while bytes.len() > MAX_SLICE_BYTES {
            self.pieces.push_back(bytes.split_to(MAX_SLICE_BYTES));
        }
        self.pieces.push_back(bytes);
    }

    fn finish(mut self) -> VecDeque<Bytes> {
        if !self.buffer.is_empty() {
            self.pieces.push_back(self.buffer.freeze());
        }
        self.pieces
    }
}
