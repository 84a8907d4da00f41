//! Serves one HTTP/2 connection of the gRPC port.
//!
//! The server of the gRPC library gives all connections the same fixed windows, and a client can
//! fill them while nothing reads its requests. This one sizes each [`Window`] from a budget.

mod call;
mod window;

use std::{future::poll_fn, pin::pin, sync::Arc, task::Poll, time::Duration};

use bytes::Bytes;
use futures::FutureExt;
use h2::{Ping, PingPong, server::Builder};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tower::Service;

use self::{
    call::RequestBody,
    window::{Flow, MIN_WINDOW_BYTES, Window},
};
use crate::{connections::Connection, shares::Shares};

/// This frame size doubles the throughput of a stream compared with the default of 16 KiB.
const MAX_FRAME_BYTES: u32 = 1 << 20;
const MAX_STREAMS: u32 = 256;
const MAX_HEADER_LIST_BYTES: u32 = 16 << 10;
/// h2 ends a connection whose unread frames have this much overhead. Its default follows the
/// window, and would end a throttled producer that fills a small window with single records.
const MAX_FRAME_OVERHEAD_BYTES: usize = 2 << 20;
/// It is shorter than the time after which a silent connection of another node is closed.
const PING_INTERVAL: Duration = Duration::from_secs(25);
/// A ping waits behind the records in a consumer's window of 8 MiB, which take 67 s at 1 Mbit/s. A
/// vanished client is noticed after two minutes, as on the other ports.
const PING_TIMEOUT: Duration = Duration::from_secs(95);

type Http2 = h2::server::Connection<Connection, Bytes>;

/// Serves the calls of a connection until it ends. After `stop`, it accepts no new ones.
pub(crate) async fn serve(
    connection: Connection,
    mut routes: Routes,
    windows: Shares,
    stop: CancellationToken,
) -> Result<(), h2::Error> {
    let permit = connection.permit();
    let handshake = Builder::new()
        .initial_connection_window_size(MIN_WINDOW_BYTES)
        .initial_window_size(MIN_WINDOW_BYTES / 2)
        .max_frame_size(MAX_FRAME_BYTES)
        .max_concurrent_streams(MAX_STREAMS)
        .max_header_list_size(MAX_HEADER_LIST_BYTES)
        .data_frame_budget(MAX_FRAME_OVERHEAD_BYTES)
        .handshake(connection);
    let Some(opened) = stop.run_until_cancelled(Box::pin(handshake)).await else {
        return Ok(());
    };
    let (mut http2, flow): (Http2, _) = (opened?, Arc::<Flow>::default());
    let mut window = Window::new(Arc::clone(&flow), windows, Arc::clone(&permit));
    let mut vanished = pin!(keep_alive(http2.ping_pong(), &flow));
    let mut stopping = pin!(stop.cancelled().fuse());
    let mut calls = JoinSet::new();
    poll_fn(|cx| {
        if stopping.poll_unpin(cx).is_ready() {
            http2.graceful_shutdown();
        }
        if vanished.poll_unpin(cx).is_ready() {
            return Poll::Ready(Ok(()));
        }
        loop {
            window.adjust(&mut http2);
            let (mut request, sender) = match http2.poll_accept(cx)? {
                Poll::Ready(Some(call)) => call,
                Poll::Ready(None) => return Poll::Ready(Ok(())),
                Poll::Pending if window.announce(&mut http2) => continue,
                Poll::Pending => return Poll::Pending,
            };
            request.extensions_mut().insert(Arc::clone(&permit));
            let request = request.map(|stream| RequestBody::new(stream, Arc::clone(&flow)));
            while calls.try_join_next().is_some() {}
            calls.spawn(call::respond(routes.call(request), sender));
        }
    })
    .await
}

/// Pings the client and notes the round trips. Resolves when a ping gets no answer.
async fn keep_alive(pings: Option<PingPong>, flow: &Flow) {
    // h2 withholds the handle only from a second caller.
    let Some(mut pings) = pings else { return };
    loop {
        let sent_at = Instant::now();
        match timeout(PING_TIMEOUT, pings.ping(Ping::opaque())).await {
            Ok(Ok(_)) => flow.note_round_trip(sent_at.elapsed()),
            Ok(Err(_)) | Err(_) => return,
        }
        sleep(PING_INTERVAL).await;
    }
}
