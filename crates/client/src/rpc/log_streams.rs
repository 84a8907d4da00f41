//! The streams that carry record batches. The generated client would copy each fetched batch out of
//! its frame, and would send each large request in a frame of its own.

use std::fmt;

use bytes::{Buf, BufMut, Bytes, BytesMut, buf::Take};
use futures::{Stream, StreamExt, stream};
use http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use prost::{
    Message,
    encoding::{self, DecodeContext, WireType},
};
use quipu_proto::v1::{FetchResponse, FetchStreamRequest, ProduceRequest, ProduceResponse};
use tonic::{Code, Request, Status, body::Body};

use super::chunks::Chunks;
use crate::broker_channel::BrokerChannel;

/// The largest message that the client accepts from a broker: the largest batch that a topic may
/// allow, and 64 KiB for the fields around it.
pub(crate) const MAX_MESSAGE_BYTES: usize =
    quipu_model::TopicConfig::MAX_MESSAGE_BYTES_LIMIT as usize + (64 << 10);
/// Each message starts with a flag for compression and its length.
const PREFIX_BYTES: usize = 5;
/// The number of `FetchResponse.batches`.
const BATCHES_FIELD: u32 = 2;
/// The position of a batch's length, which counts the bytes after it.
const BATCH_LENGTH_AT: usize = 8;
/// Requests that are ready share a frame up to this size. Each frame costs system calls.
const MAX_SHARED_FRAME_BYTES: usize = 272 << 10;
const MAX_REQUESTS_PER_FRAME: usize = 16;

/// Opens a produce stream.
pub(crate) async fn produce(
    channel: BrokerChannel,
    requests: Request<impl Stream<Item = ProduceRequest> + Send + 'static>,
) -> Result<Responses, Status> {
    let request = requests.map(produce_body);
    open(channel, "/quipu.v1.Log/ProduceStream", request).await
}

/// Opens a fetch stream.
pub(crate) async fn fetch(
    channel: BrokerChannel,
    request: Request<FetchStreamRequest>,
) -> Result<Responses, Status> {
    let request = request.map(|message| {
        let mut bytes = BytesMut::new();
        put_message(&mut bytes, &message);
        Body::new(Full::new(bytes.freeze()))
    });
    open(channel, "/quipu.v1.Log/FetchStream", request).await
}

async fn open(
    channel: BrokerChannel,
    path: &'static str,
    request: Request<Body>,
) -> Result<Responses, Status> {
    let (metadata, _, body) = request.into_parts();
    let mut headers = metadata.into_headers();
    headers.insert(header::TE, HeaderValue::from_static("trailers"));
    headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/grpc"),
    );
    let mut request = http::Request::new(body);
    *request.method_mut() = Method::POST;
    *request.version_mut() = http::Version::HTTP_2;
    *request.uri_mut() = Uri::from_static(path);
    *request.headers_mut() = headers;
    let response = channel.send(request).await.map_err(Status::from_error)?;
    let (head, body) = response.into_parts();
    let has_ended = has_ended(&head.headers)?;
    let code = match head.status {
        StatusCode::OK => {
            return Ok(Responses {
                headers: head.headers,
                body,
                received: Chunks::default(),
                has_ended,
            });
        }
        // These come from a proxy.
        StatusCode::UNAUTHORIZED => Code::Unauthenticated,
        StatusCode::FORBIDDEN => Code::PermissionDenied,
        StatusCode::NOT_FOUND => Code::Unimplemented,
        _ => Code::Unavailable,
    };
    Err(Status::new(code, format!("HTTP status {}", head.status)))
}

/// Returns whether headers or trailers end the call, or its error.
fn has_ended(headers: &HeaderMap) -> Result<bool, Status> {
    match Status::from_header_map(headers) {
        Some(status) if status.code() != Code::Ok => Err(status),
        status => Ok(status.is_some()),
    }
}

fn produce_body(requests: impl Stream<Item = ProduceRequest> + Send + 'static) -> Body {
    let frames = requests
        .ready_chunks(MAX_REQUESTS_PER_FRAME)
        .flat_map(|requests| stream::iter(produce_frames(requests)))
        .map(|bytes| Ok::<_, Status>(Frame::data(bytes)));
    Body::new(StreamBody::new(frames))
}

fn produce_frames(mut requests: Vec<ProduceRequest>) -> impl Iterator<Item = Bytes> + Send {
    std::iter::from_fn(move || {
        let (mut count, mut bytes) = (0, 0);
        for request in &requests {
            let more = bytes + PREFIX_BYTES + request.encoded_len();
            if count > 0 && more > MAX_SHARED_FRAME_BYTES {
                break;
            }
            (count, bytes) = (count + 1, more);
        }
        let mut frame = BytesMut::with_capacity(bytes);
        for request in requests.drain(..count) {
            put_message(&mut frame, &request);
        }
        (count > 0).then(|| frame.freeze())
    })
}

fn put_message(frame: &mut BytesMut, message: &impl Message) {
    frame.put_u8(0);
    // A batch has at most 2 GiB.
    frame.put_u32(message.encoded_len() as u32);
    message.encode_raw(frame);
}

/// The responses of a stream. The methods are cancel safe, and return `None` at its regular end.
pub(crate) struct Responses {
    pub(crate) headers: HeaderMap,
    body: Body,
    received: Chunks,
    has_ended: bool,
}

/// A response whose batches are beside it, one by one and unchecked.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Fetched {
    pub(crate) response: FetchResponse,
    pub(crate) batches: Vec<Bytes>,
}

impl Responses {
    pub(crate) async fn produced(&mut self) -> Result<Option<ProduceResponse>, Status> {
        let message = self.message().await?;
        message
            .map(ProduceResponse::decode)
            .transpose()
            .map_err(invalid)
    }

    pub(crate) async fn fetched(&mut self) -> Result<Option<Fetched>, Status> {
        self.message().await?.map(decode_fetched).transpose()
    }

    async fn message(&mut self) -> Result<Option<Take<&mut Chunks>>, Status> {
        loop {
            if let Some(len) = self.received.peek_u32(1).map(|it| it as usize) {
                if self.received.chunk()[0] != 0 {
                    return Err(invalid("it is compressed"));
                }
                if len > MAX_MESSAGE_BYTES {
                    return Err(Status::out_of_range(format!("it has {len} bytes")));
                }
                if self.received.remaining() >= PREFIX_BYTES + len {
                    self.received.advance(PREFIX_BYTES);
                    return Ok(Some(Buf::take(&mut self.received, len)));
                }
            }
            if self.has_ended && !self.received.has_remaining() {
                return Ok(None);
            }
            let frame = self.body.frame().await;
            let frame = frame.ok_or_else(|| invalid("the stream was cut off"))??;
            if let Some(trailers) = frame.trailers_ref() {
                self.has_ended = has_ended(trailers)?;
            }
            self.received.push(frame.into_data().unwrap_or_default());
        }
    }
}

fn decode_fetched(mut message: Take<&mut Chunks>) -> Result<Fetched, Status> {
    let mut fetched = Fetched::default();
    while message.has_remaining() {
        let (field, kind) = encoding::decode_key(&mut message).map_err(invalid)?;
        if (field, kind) != (BATCHES_FIELD, WireType::LengthDelimited) {
            let merged =
                fetched
                    .response
                    .merge_field(field, kind, &mut message, DecodeContext::default());
            merged.map_err(invalid)?;
            continue;
        }
        let mut left = prost::decode_length_delimiter(&mut message).map_err(invalid)?;
        if left > message.remaining() {
            return Err(invalid("its batches are longer than itself"));
        }
        while left > 0 {
            let rest = message.get_ref().peek_u32(BATCH_LENGTH_AT).unwrap_or(0) as usize;
            // The check of the batch reports a wrong length.
            let len = if rest == 0 {
                left
            } else {
                left.min(rest.saturating_add(BATCH_LENGTH_AT + 4))
            };
            fetched.batches.push(message.copy_to_bytes(len));
            left -= len;
        }
    }
    Ok(fetched)
}

fn invalid(cause: impl fmt::Display) -> Status {
    Status::internal(format!("a response is invalid: {cause}"))
}

#[cfg(test)]
mod tests {
    use quipu_proto::v1::produce_request::Payload;

    use super::*;

    fn batch(len: u32) -> Bytes {
        [&[0; 8][..], &len.to_be_bytes(), &vec![7; len as usize]]
            .concat()
            .into()
    }

    fn responses(frames: Vec<Bytes>, status: Option<Status>) -> Responses {
        let trailers = status.map(|it| Frame::trailers(it.into_http::<()>().headers().clone()));
        let frames = frames.into_iter().map(Frame::data).chain(trailers);
        Responses {
            headers: HeaderMap::new(),
            body: Body::new(StreamBody::new(stream::iter(frames.map(Ok::<_, Status>)))),
            received: Chunks::default(),
            has_ended: false,
        }
    }

    fn fetched(sizes: &[u32]) -> (Fetched, Bytes) {
        let batches: Vec<_> = sizes.iter().copied().map(batch).collect();
        let mut response = FetchResponse {
            batches: batches.concat().into(),
            next_offset: Some(300),
            ..FetchResponse::default()
        };
        let mut bytes = BytesMut::new();
        put_message(&mut bytes, &response);
        response.batches.clear();
        (Fetched { response, batches }, bytes.freeze())
    }

    #[tokio::test]
    async fn frames_may_end_anywhere() {
        let (expected, bytes) = fetched(&[50, 90]);
        let twice = bytes.repeat(2);
        for size in 1..=twice.len() {
            let frames = twice.chunks(size).map(Bytes::copy_from_slice).collect();
            let mut stream = responses(frames, Some(Status::ok("")));
            for expected in [Some(&expected), Some(&expected), None] {
                assert_eq!(stream.fetched().await.unwrap().as_ref(), expected);
            }
        }
    }

    #[tokio::test]
    async fn only_a_complete_stream_ends_without_an_error() {
        let (_, bytes) = fetched(&[50]);
        for (frame, status, code) in [
            (Bytes::new(), None, Code::Internal),
            (Bytes::new(), Some(Status::data_loss("")), Code::DataLoss),
            (bytes.slice(..20), Some(Status::ok("")), Code::Internal),
            (vec![0, 255, 0, 0, 0].into(), None, Code::OutOfRange),
            (vec![0, 0, 0, 0, 2, 0x12, 9].into(), None, Code::Internal),
        ] {
            let error = responses(vec![frame], status).fetched().await.unwrap_err();
            assert_eq!(error.code(), code);
        }
    }

    #[tokio::test]
    async fn a_batch_within_a_large_frame_is_not_copied() {
        let (_, bytes) = fetched(&[50_000, 50_000]);
        let frames = vec![bytes.slice(..70_000), bytes.slice(70_000..)];
        let read = responses(frames, None).fetched().await.unwrap().unwrap();
        assert!(bytes.as_ptr_range().contains(&read.batches[0].as_ptr()));
    }

    #[tokio::test]
    async fn requests_of_each_size_arrive_unchanged() {
        let requests = [50, 50_000, 50_000, 50, 300_000, 50].map(|len| ProduceRequest {
            transactional_id: "id".to_owned(),
            payload: Some(Payload::Batch(batch(len))),
            ..ProduceRequest::default()
        });
        let frames = produce_frames(requests.to_vec()).collect();
        let mut stream = responses(frames, Some(Status::ok("")));
        for request in requests {
            let message = stream.message().await.unwrap().unwrap();
            assert!(ProduceRequest::decode(message).unwrap() == request);
        }
        assert!(stream.message().await.unwrap().is_none());
    }
}
