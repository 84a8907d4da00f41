//! A produce stream to one broker.

use std::sync::Arc;

use quipu_proto::v1::{self, ProduceRequest, ProduceResponse};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::{Acks, event::Event};
use crate::{
    Result, broker_channel::BrokerChannel, cluster::Cluster, error::Error, rpc::log_streams,
};

/// A produce stream. Its responses and its end are reported as [`Event`]s. Dropping it closes the
/// stream without an event.
#[derive(Debug)]
pub(super) struct Connection {
    /// Distinguishes events of this stream from those of earlier ones to the same broker.
    pub(super) generation: u64,
    /// This channel is unbounded. The limits of the producer for in-flight batches and buffered
    /// bytes bound its size.
    requests: mpsc::UnboundedSender<ProduceRequest>,
    task: tokio::task::JoinHandle<()>,
}

impl Connection {
    pub(super) fn open(
        cluster: Arc<Cluster>,
        channel: BrokerChannel,
        address: Box<str>,
        generation: u64,
        events: mpsc::UnboundedSender<Event>,
    ) -> Self {
        let (requests, outgoing) = mpsc::unbounded_channel();
        let task = tokio::spawn(async move {
            let respond = |response| {
                // This fails only after the producer was dropped.
                let _ = events.send(Event::Response(response));
            };
            let error = match exchange(&cluster, channel, &address, outgoing, respond).await {
                Ok(()) => Error::unreachable(format_args!("{address} closed the produce stream")),
                Err(error) => error,
            };
            let _ = events.send(Event::Disconnected {
                address,
                generation,
                error,
            });
        });
        Self {
            generation,
            requests,
            task,
        }
    }

    /// Sends a request. If the stream has ended, its [`Event::Disconnected`] covers this request
    /// too.
    pub(super) fn send(&self, request: ProduceRequest) {
        let _ = self.requests.send(request);
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn exchange(
    cluster: &Cluster,
    channel: BrokerChannel,
    address: &str,
    requests: mpsc::UnboundedReceiver<ProduceRequest>,
    respond: impl Fn(ProduceResponse),
) -> Result<()> {
    let failed = |status: tonic::Status| cluster.reachability.on_failure(address, &status);
    let requests = UnboundedReceiverStream::new(requests);
    let requests = cluster.with_client_id(requests);
    let line = Arc::clone(&channel.line);
    let answer = log_streams::produce(channel, requests).await;
    let mut responses = answer.map_err(failed)?;
    // This stream would outlast the redirects of all its batches.
    if line.has_reached_wrong_node() {
        let message = format_args!("{address} leads to another node than the metadata names");
        return Err(Error::unreachable(message));
    }
    while let Some(response) = responses.produced().await.map_err(failed)? {
        respond(response);
    }
    Ok(())
}

pub(super) fn acks(acks: Acks) -> v1::Acks {
    match acks {
        Acks::All => v1::Acks::All,
        Acks::Leader => v1::Acks::Leader,
        Acks::None => v1::Acks::None,
    }
}
