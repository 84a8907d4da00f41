//! Accepts connections and enforces the connection limit.
//!
//! If the broker closed a connection without a response, the client would assume that the broker is
//! down. Therefore a connection beyond the limit stays open for a moment, and each of its requests
//! fails with the reason. Clients cannot lock out other nodes, because such a connection stays open
//! long enough for a node to identify itself in its first message. Every connection is treated as a
//! client connection until then. Afterwards, the client limit no longer applies to it.
//!
//! On a secure node, a connection counts as a client's or a node's only after its authentication.

mod frame_budget;
mod permit;
mod shared_writes;

use std::{
    collections::VecDeque,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::{
    future::{AbortHandle, Abortable, abortable},
    stream,
};
use prometheus_client::metrics::gauge::Gauge;
use quipu_auth::Origin;
use quipu_model::Holder;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Instant, Sleep},
};

pub use self::permit::ConnectionPermit;
use self::{
    frame_budget::{FrameBudget, PREFACE_BYTES},
    permit::{ConnectionLimits, PermitState},
    shared_writes::SharedWrites,
};
use crate::{client_budgets::ClientBudgets, listener::Listener, stream::Stream};

/// How long a connection beyond the limit stays open. The client then retries with a new
/// connection, which may be accepted.
const REJECTED_CONNECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of open connections beyond the limit. A new one replaces the oldest.
const MAX_REJECTED_CONNECTIONS: usize = 32;
/// The time after which a silent connection of another node is closed. Nodes send a ping every
/// half second, unless they lack processor time.
const PEER_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The time limit for a client to send the HTTP/2 preface. From then on, the server sends pings to
/// detect dead connections.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);

/// An accepted connection with its permit.
#[derive(Debug)]
pub(crate) struct Connection {
    stream: Stream,
    /// `None` until the client opens a second stream of records.
    shared_writes: Option<SharedWrites>,
    /// `None` once the connection is authenticated.
    budget: Option<FrameBudget>,
    permit: Arc<ConnectionPermit>,
    /// The time at which a connection beyond the limit is closed.
    expiry: Option<Pin<Box<Abortable<Sleep>>>>,
    /// The deadline for the HTTP/2 preface. `None` once the preface has arrived.
    preface_deadline: Option<Pin<Box<Sleep>>>,
    /// The number of bytes received while waiting for the preface.
    preface_bytes: usize,
    /// The time at which bytes were last sent or received.
    last_activity: Instant,
    /// The time of the next check whether another node is silent.
    idle_check: Option<Pin<Box<Sleep>>>,
}

impl Connection {
    pub(crate) fn permit(&self) -> Arc<ConnectionPermit> {
        Arc::clone(&self.permit)
    }

    /// Returns whether the broker must close the connection.
    fn has_expired(&mut self, cx: &mut Context<'_>) -> bool {
        if self.permit.is_peer() {
            return self.is_idle(cx);
        }
        let expiry = self.expiry.as_mut();
        let deadline = self.preface_deadline.as_mut();
        expiry.is_some_and(|expiry| expiry.as_mut().poll(cx).is_ready())
            || deadline.is_some_and(|deadline| deadline.as_mut().poll(cx).is_ready())
    }

    fn count_preface(&mut self, received: usize) {
        if self.preface_deadline.is_some() {
            self.preface_bytes += received;
            self.preface_deadline
                .take_if(|_| self.preface_bytes >= PREFACE_BYTES);
        }
    }

    fn is_idle(&mut self, cx: &mut Context<'_>) -> bool {
        let last_activity = self.last_activity;
        let idle_check = self.idle_check.get_or_insert_with(|| {
            Box::pin(tokio::time::sleep_until(last_activity + PEER_IDLE_TIMEOUT))
        });
        while idle_check.as_mut().poll(cx).is_ready() {
            if last_activity.elapsed() >= PEER_IDLE_TIMEOUT {
                return true;
            }
            idle_check.as_mut().reset(last_activity + PEER_IDLE_TIMEOUT);
        }
        false
    }

    fn record_activity<T>(&mut self, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if let Poll::Ready(Ok(_)) = polled {
            self.last_activity = Instant::now();
        }
        polled
    }
}

struct Admission {
    listener: Listener,
    limits: Arc<ConnectionLimits>,
    /// The open connections beyond the limit, the oldest first.
    rejected: VecDeque<AbortHandle>,
}

/// Returns the connections of the listener. [`ConnectionPermit::check_limit`] rejects the requests
/// of connections beyond the limit.
pub(crate) fn accept(
    listener: Listener,
    max_clients: usize,
    budgets: &ClientBudgets,
    open_connections: Gauge,
) -> impl futures::Stream<Item = Connection> + use<> {
    let admission = Admission {
        listener,
        limits: Arc::new(ConnectionLimits::new(
            max_clients,
            budgets,
            open_connections,
        )),
        rejected: VecDeque::new(),
    };
    stream::unfold(admission, |mut admission| async {
        let (stream, origin) = admission.listener.accept().await;
        Some((admission.admit(stream, origin), admission))
    })
}

impl Admission {
    fn admit(&mut self, stream: Stream, origin: Origin) -> Connection {
        let pending = stream.pending().clone();
        let (state, expiry) = if pending.is_pending() {
            (PermitState::Pending, None)
        } else if let Some(client) = self.limits.admit_client(Holder::at(origin.address)) {
            (client, None)
        } else {
            let (expiry, handle) = abortable(tokio::time::sleep(REJECTED_CONNECTION_TIMEOUT));
            self.reject(handle.clone());
            (PermitState::Rejected(handle), Some(Box::pin(expiry)))
        };
        let permit = ConnectionPermit::new(Arc::clone(&self.limits), origin, pending, state);
        let calls = permit.unauthenticated_call();
        Connection {
            stream,
            shared_writes: None,
            budget: calls.map(|calls| FrameBudget::new(Arc::downgrade(&calls))),
            permit: Arc::new(permit),
            expiry,
            preface_deadline: Some(Box::pin(tokio::time::sleep(PREFACE_TIMEOUT))),
            preface_bytes: 0,
            last_activity: Instant::now(),
            idle_check: None,
        }
    }

    fn reject(&mut self, connection: AbortHandle) {
        self.rejected.retain(|before| !before.is_aborted());
        if self.rejected.len() == MAX_REJECTED_CONNECTIONS
            && let Some(oldest) = self.rejected.pop_front()
        {
            oldest.abort();
        }
        self.rejected.push_back(connection);
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.has_expired(cx) {
            // Return an error instead of the end of the stream. Otherwise, a client that reads no
            // responses could keep the connection open.
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        let filled = buffer.filled().len();
        let Self { stream, budget, .. } = &mut *self;
        budget.take_if(|budget| !stream.pending().is_pending() && !budget.holds_bytes());
        let polled = match budget {
            Some(budget) => budget.poll_read(stream, cx, buffer),
            None => Pin::new(stream).poll_read(cx, buffer),
        };
        self.count_preface(buffer.filled().len() - filled);
        self.record_activity(polled)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        if this.permit.has_several_fetch_streams() {
            this.shared_writes.get_or_insert_default();
        }
        let polled = match &mut this.shared_writes {
            Some(shared) => shared.poll_write(&mut this.stream, cx, slices),
            None => Pin::new(&mut this.stream).poll_write_vectored(cx, slices),
        };
        this.record_activity(polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        match &mut this.shared_writes {
            Some(shared) => shared.poll_flush(&mut this.stream, cx),
            None => Pin::new(&mut this.stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if let Some(shared) = &mut this.shared_writes {
            ready!(shared.poll_send(&mut this.stream, cx))?;
        }
        Pin::new(&mut this.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use futures::StreamExt;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::{TcpListener, TcpStream},
        time::timeout,
    };

    use super::*;
    use crate::acceptor::Acceptor;

    /// Longer than any timeout of the listener.
    const TEST_TIMEOUT: Duration = Duration::from_secs(60);

    struct TestListener {
        address: SocketAddr,
        accepted: Pin<Box<dyn futures::Stream<Item = Connection>>>,
        open_connections: Gauge,
    }

    impl TestListener {
        async fn with_limit(max_clients: usize) -> Self {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let listener = Listener::grpc(listener, Acceptor::new(None));
            let open_connections = Gauge::default();
            Self {
                address: listener.local_addr().unwrap(),
                accepted: Box::pin(accept(
                    listener,
                    max_clients,
                    &ClientBudgets::default(),
                    open_connections.clone(),
                )),
                open_connections,
            }
        }

        /// Opens a connection and returns both ends.
        async fn connect(&mut self) -> (Connection, TcpStream) {
            let far = TcpStream::connect(self.address).await.unwrap();
            (self.accepted.next().await.unwrap(), far)
        }
    }

    fn is_served(connection: &Connection) -> bool {
        connection.permit.check_limit().is_ok()
    }

    /// Returns whether the broker closes the connection while the client keeps it open.
    async fn times_out(connection: &mut Connection) -> bool {
        let read = timeout(TEST_TIMEOUT, connection.read_u8()).await;
        read.is_ok_and(|read| read.unwrap_err().kind() == io::ErrorKind::TimedOut)
    }

    #[tokio::test(start_paused = true)]
    async fn peers_connect_when_client_limit_is_reached() {
        let mut listener = TestListener::with_limit(1).await;
        let (client, _far) = listener.connect().await;
        let mut rejected = Vec::new();
        for _ in 0..2 * MAX_REJECTED_CONNECTIONS {
            rejected.push(listener.connect().await);
        }
        let (node, _far) = listener.connect().await;
        assert!(is_served(&client) && !is_served(&node));
        node.permit.mark_as_peer().unwrap();
        for _ in 0..2 * MAX_REJECTED_CONNECTIONS {
            rejected.push(listener.connect().await);
        }
        assert!(
            is_served(&node),
            "rejected connections should not replace a node's connection"
        );
        assert_eq!(listener.open_connections.get(), 1);
        for (mut connection, _far) in rejected {
            assert!(!is_served(&connection) && times_out(&mut connection).await);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn peer_connection_uses_no_client_slot() {
        let mut listener = TestListener::with_limit(1).await;
        let (node, _far) = listener.connect().await;
        node.permit.mark_as_peer().unwrap();
        let (client, _other_far) = listener.connect().await;
        assert!(is_served(&client) && is_served(&node));
        drop((client, node));
        assert_eq!(listener.open_connections.get(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_peer_is_disconnected_but_idle_client_is_not() {
        let mut listener = TestListener::with_limit(2).await;
        let (mut client, mut far) = listener.connect().await;
        far.write_all(&[0; PREFACE_BYTES]).await.unwrap();
        client.read_exact(&mut [0; PREFACE_BYTES]).await.unwrap();
        let (mut node, _other_far) = listener.connect().await;
        node.permit.mark_as_peer().unwrap();
        // The node still accepts data, so it is alive.
        for _ in 0..10 {
            assert!(
                timeout(PEER_IDLE_TIMEOUT / 2, node.read_u8())
                    .await
                    .is_err()
            );
            node.write_u8(1).await.unwrap();
        }
        let since = Instant::now();
        assert!(times_out(&mut node).await);
        assert!(since.elapsed() <= PEER_IDLE_TIMEOUT + Duration::from_millis(10));
        assert!(!times_out(&mut client).await);
    }

    #[tokio::test(start_paused = true)]
    async fn client_that_does_not_start_the_protocol_is_disconnected() {
        let mut listener = TestListener::with_limit(2).await;
        let (mut client, mut far) = listener.connect().await;
        let since = Instant::now();
        far.write_all(&[0; PREFACE_BYTES - 1]).await.unwrap();
        client
            .read_exact(&mut [0; PREFACE_BYTES - 1])
            .await
            .unwrap();
        assert!(times_out(&mut client).await);
        assert!(since.elapsed() <= PREFACE_TIMEOUT + Duration::from_millis(10));
    }

    #[tokio::test(start_paused = true)]
    async fn one_address_gets_half_of_the_connections() {
        let mut listener = TestListener::with_limit(4).await;
        let mut open = Vec::new();
        for number in 0..4 {
            let (connection, far) = listener.connect().await;
            assert_eq!(is_served(&connection), number < 2);
            open.push((connection, far));
        }
    }
}
