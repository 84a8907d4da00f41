//! Measures the limit of gRPC: a server in a separate process that exchanges the same messages as a
//! broker but does nothing with them.

use std::{
    env,
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
};

use anyhow::{Context, Result};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream, stream::BoxStream};
use quipu_proto::v1::{
    FetchRecordsResponse, FetchRequest, FetchResponse, FetchStreamRequest, InitProducerIdRequest,
    InitProducerIdResponse, ListOffsetsRequest, ListOffsetsResponse, ProduceRequest,
    ProduceResponse,
    log_server::{Log, LogServer},
};
use tonic::{
    Request, Response, Status, Streaming,
    transport::{Server, server::TcpIncoming},
};

use crate::{
    batches,
    load::{self, CONNECTION_WINDOW, Client, MAX_FRAME, STREAM_WINDOW},
};

/// The argument that makes the benchmark program run as the bare server.
pub const SERVER_ARGUMENT: &str = "--bare-server";

/// The process of the bare server. Dropping this value kills it.
#[derive(Debug)]
pub struct BareServer {
    child: Child,
    address: String,
}

impl BareServer {
    /// Starts this program again as the bare server.
    ///
    /// # Errors
    /// Returns an error if the process can't be started.
    pub fn start() -> Result<Self> {
        let mut child = Command::new(env::current_exe()?)
            .arg(SERVER_ARGUMENT)
            .stdout(Stdio::piped())
            .spawn()?;
        let stdout = child.stdout.take().context("its output is not piped")?;
        let mut address = String::new();
        BufReader::new(stdout).read_line(&mut address)?;
        Ok(Self {
            child,
            address: address.trim().to_owned(),
        })
    }

    /// Opens a new connection with the same settings as for a broker.
    ///
    /// # Errors
    /// Returns an error if the server has exited.
    pub async fn connect(&self) -> Result<Client> {
        load::connect(&self.address).await
    }
}

impl Drop for BareServer {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}

/// Prints the server's address and serves until the process is killed.
///
/// # Errors
/// Returns an error if the server can't listen.
pub async fn serve() -> Result<()> {
    // `Server::tcp_nodelay` has no effect on connections from `serve_with_incoming`.
    let incoming = TcpIncoming::bind("127.0.0.1:0".parse()?)?.with_nodelay(Some(true));
    println!("{}", incoming.local_addr()?);
    let batch = batches::largest(1024, 1 << 20)?;
    Server::builder()
        .max_frame_size(MAX_FRAME)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .add_service(LogServer::new(BareLog { batch }))
        .serve_with_incoming(incoming)
        .await?;
    Ok(())
}

struct BareLog {
    batch: Bytes,
}

impl Log for BareLog {
    type ProduceStreamStream = BoxStream<'static, Result<ProduceResponse, Status>>;
    type FetchStreamStream = BoxStream<'static, Result<FetchResponse, Status>>;

    async fn produce_stream(
        &self,
        requests: Request<Streaming<ProduceRequest>>,
    ) -> Result<Response<Self::ProduceStreamStream>, Status> {
        let answers = requests.into_inner().map_ok(|request| ProduceResponse {
            correlation_id: request.correlation_id,
            base_offset: Some(0),
            ..ProduceResponse::default()
        });
        Ok(Response::new(answers.boxed()))
    }

    /// Sends one batch for each offset below the request's `end_offset`.
    async fn fetch_stream(
        &self,
        request: Request<FetchStreamRequest>,
    ) -> Result<Response<Self::FetchStreamStream>, Status> {
        let messages = request.into_inner().end_offset.unwrap_or_default();
        let batches = self.batch.clone();
        let answers = stream::iter(0..messages).map(move |_| {
            Ok(FetchResponse {
                batches: batches.clone(),
                ..FetchResponse::default()
            })
        });
        Ok(Response::new(answers.boxed()))
    }

    async fn produce(
        &self,
        _: Request<ProduceRequest>,
    ) -> Result<Response<ProduceResponse>, Status> {
        Err(not_measured())
    }

    async fn fetch(&self, _: Request<FetchRequest>) -> Result<Response<FetchResponse>, Status> {
        Err(not_measured())
    }

    async fn fetch_records(
        &self,
        _: Request<FetchRequest>,
    ) -> Result<Response<FetchRecordsResponse>, Status> {
        Err(not_measured())
    }

    async fn list_offsets(
        &self,
        _: Request<ListOffsetsRequest>,
    ) -> Result<Response<ListOffsetsResponse>, Status> {
        Err(not_measured())
    }

    async fn init_producer_id(
        &self,
        _: Request<InitProducerIdRequest>,
    ) -> Result<Response<InitProducerIdResponse>, Status> {
        Err(not_measured())
    }
}

fn not_measured() -> Status {
    Status::unimplemented("the bare server supports only streams")
}
