//! One copy of tonic's path for all unary methods. Only the decoding of a request, its handler and
//! the encoding of its response are compiled for each method.

use std::convert::Infallible;

use bytes::{Buf, Bytes};
use prost::{EncodeError, Message};
use tonic::{
    Request, Response, Status,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    codegen::{Body, BoxFuture, StdError, http},
    server::{Grpc, UnaryService},
};

/// Answers a request with the settings of a generated server.
macro_rules! serve {
    ($server:ident, $request:ident, $handle:expr) => {{
        let grpc = tonic::server::Grpc::new(crate::unary::AnyCodec)
            .apply_compression_config(
                $server.accept_compression_encodings,
                $server.send_compression_encodings,
            )
            .apply_max_message_size_config(
                $server.max_decoding_message_size,
                $server.max_encoding_message_size,
            );
        crate::unary::respond(grpc, $request, crate::unary::Method::new($handle))
    }};
}
pub(crate) use serve;

pub(crate) trait AnyMessage: Send {
    fn encode_to(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), EncodeError>;
}

impl<M: Message> AnyMessage for M {
    fn encode_to(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), EncodeError> {
        self.encode(buffer)
    }
}

type Reply = Box<dyn AnyMessage>;
type Replying = BoxFuture<Response<Reply>, Status>;

/// The handler of one request.
pub(crate) struct Method(Option<Box<dyn FnOnce(Request<Bytes>) -> Replying + Send>>);

impl Method {
    pub(crate) fn new<Q, R, F>(handle: impl FnOnce(Request<Q>) -> F + Send + 'static) -> Self
    where
        Q: Message + Default + 'static,
        R: Message + 'static,
        F: Future<Output = Result<Response<R>, Status>> + Send + 'static,
    {
        Self(Some(Box::new(|request| {
            Box::pin(async move {
                let (metadata, extensions, bytes) = request.into_parts();
                let message = Q::decode(bytes).map_err(internal)?;
                let response = handle(Request::from_parts(metadata, extensions, message)).await?;
                Ok(response.map(|it| Box::new(it) as Reply))
            })
        })))
    }
}

impl UnaryService<Bytes> for Method {
    type Response = Reply;
    type Future = Replying;

    fn call(&mut self, request: Request<Bytes>) -> Replying {
        match self.0.take() {
            Some(handle) => handle(request),
            None => Box::pin(async { Err(internal("a unary method was called twice")) }),
        }
    }
}

pub(crate) fn respond<B>(
    mut grpc: Grpc<AnyCodec>,
    request: http::Request<B>,
    method: Method,
) -> BoxFuture<http::Response<tonic::body::Body>, Infallible>
where
    B: Body + Send + 'static,
    B::Error: Into<StdError> + Send,
{
    Box::pin(async move { Ok(grpc.unary(method, request).await) })
}

/// gRPC reports a message that cannot be decoded with this code.
fn internal(error: impl ToString) -> Status {
    Status::internal(error.to_string())
}

pub(crate) struct AnyCodec;

impl Codec for AnyCodec {
    type Encode = Reply;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for AnyCodec {
    type Item = Reply;
    type Error = Status;

    fn encode(&mut self, reply: Reply, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        reply.encode_to(buffer).map_err(internal)
    }
}

impl Decoder for AnyCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
