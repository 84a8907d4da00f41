//! Calls any method over TLS, without the retries of the client.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use futures::{StreamExt, stream};
use hyper_util::rt::TokioIo;
use prost::Message;
use quipu_client::TlsConfig;
use quipu_proto::v1::{self, ErrorReason, session_response::Response};
use tokio::{net::TcpStream, sync::mpsc};
use tokio_rustls::{
    TlsConnector,
    rustls::{self, pki_types::pem::PemObject},
};
use tonic::{
    Request, Status, Streaming,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    transport::Channel,
};

use super::fixture::{SecureNode, promptly};
use crate::support::error_of;

/// Passes encoded messages through.
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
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

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

/// A connection, and the `authorization` header of its calls.
pub(super) struct Caller {
    channel: Channel,
    pub(super) header: Option<String>,
}

impl Caller {
    pub(super) fn new(secure: &SecureNode, tls: TlsConfig) -> Self {
        let mut roots = rustls::RootCertStore::empty();
        roots
            .add(PemObject::from_pem_file(tls.ca.unwrap()).unwrap())
            .unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let builder = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);
        let mut config = match tls.identity {
            None => builder.with_no_client_auth(),
            Some(identity) => {
                let chain = vec![PemObject::from_pem_file(identity.cert).unwrap()];
                let key = PemObject::from_pem_file(identity.key).unwrap();
                builder.with_client_auth_cert(chain, key).unwrap()
            }
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        let (config, address) = (Arc::new(config), secure.node.grpc_address());
        let connector = tower::service_fn(move |_| {
            let tls = TlsConnector::from(Arc::clone(&config));
            async move {
                let tcp = TcpStream::connect(address).await?;
                tcp.set_nodelay(true)?;
                tls.connect(address.ip().into(), tcp)
                    .await
                    .map(TokioIo::new)
            }
        });
        Self {
            channel: Channel::from_static("http://node").connect_with_connector_lazy(connector),
            header: None,
        }
    }

    /// Starts a call. Its request stream ends when the sender is dropped.
    pub(super) async fn open(
        &self,
        path: &str,
        mut requests: mpsc::UnboundedReceiver<Bytes>,
    ) -> Result<Responses, Status> {
        let mut request = Request::new(stream::poll_fn(move |cx| requests.poll_recv(cx)));
        if let Some(header) = &self.header {
            request
                .metadata_mut()
                .insert("authorization", header.parse().unwrap());
        }
        let mut grpc = Grpc::new(self.channel.clone());
        grpc.ready().await.unwrap();
        let response = promptly(grpc.streaming(request, path.parse().unwrap(), RawCodec)).await?;
        Ok(Responses {
            path: path.to_owned(),
            messages: response.into_inner(),
        })
    }

    /// Sends one request. Returns the error in the first response, if there is one.
    pub(super) async fn call(
        &self,
        path: &str,
        request: Bytes,
    ) -> Result<Option<v1::Error>, Status> {
        let (_, requests) = requests(request);
        self.open(path, requests).await?.next().await
    }
}

pub(super) fn requests(
    first: Bytes,
) -> (mpsc::UnboundedSender<Bytes>, mpsc::UnboundedReceiver<Bytes>) {
    let (sender, receiver) = mpsc::unbounded_channel();
    sender.send(first).unwrap();
    (sender, receiver)
}

#[derive(Debug)]
pub(super) struct Responses {
    path: String,
    messages: Streaming<Bytes>,
}

impl Responses {
    /// Returns the error in the next message, if there is one.
    pub(super) async fn next(&mut self) -> Result<Option<v1::Error>, Status> {
        let message = promptly(self.messages.next())
            .await
            .ok_or_else(|| Status::aborted("the stream has ended"))??;
        Ok(match self.path.rsplit('/').next().unwrap() {
            "ProduceStream" => v1::ProduceResponse::decode(message).unwrap().error,
            "FetchStream" => v1::FetchResponse::decode(message).unwrap().error,
            "CommitOffsets" => v1::CommitOffsetsResponse::decode(message)
                .unwrap()
                .refused
                .pop()
                .and_then(|it| it.error),
            "ReadKeys" | "AppendToKeys" => {
                let mut results = v1::KeyResults::decode(message).unwrap().results;
                match results.pop().unwrap().outcome {
                    Some(v1::key_result::Outcome::Error(error)) => Some(error),
                    _ => None,
                }
            }
            "Session" => match v1::SessionResponse::decode(message).unwrap().response {
                Some(Response::Error(error)) => Some(error),
                _ => None,
            },
            _ => None,
        })
    }
}

/// Returns the reason of an error in a message or a status.
pub(super) fn reason(result: &Result<Option<v1::Error>, Status>) -> Option<ErrorReason> {
    match result {
        Ok(error) => error.as_ref().map(v1::Error::reason),
        Err(status) => {
            assert!(!status.details().is_empty(), "{status:?}");
            Some(error_of(status).reason())
        }
    }
}
