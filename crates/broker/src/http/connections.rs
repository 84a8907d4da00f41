//! Limits the number and the age of HTTP connections, so that idle ones cannot use up the file
//! descriptors of the process.

use std::{
    cmp::Reverse,
    collections::VecDeque,
    future::{Pending, pending},
    io,
    net::IpAddr,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use axum::serve::Listener;
use futures::future::{AbortHandle, Abortable, abortable};
use quipu_auth::Origin;
use quipu_transport::{Acceptor, Stream};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpListener,
    time::{Instant, Sleep},
};

/// The maximum number of connections. At the limit, a new connection evicts the oldest connection
/// of the address that has the most. Other clients therefore cannot block health checks.
const MAX_CONNECTIONS: usize = 64;
/// The maximum age of a connection. Clients with persistent connections, like Prometheus, then
/// reconnect. The value is not a multiple of the usual scrape intervals, so that connections do not
/// end during a scrape.
const MAX_AGE: Duration = Duration::from_secs(67);
/// The maximum time from accepting a connection until the broker starts its first response. It
/// includes the time to send the request.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The listener of the HTTP port.
#[derive(Debug)]
pub(super) struct LimitedListener {
    listener: quipu_transport::Listener,
    /// The open connections, the oldest first. The handles of closed connections are aborted.
    open: VecDeque<(IpAddr, AbortHandle, Activity)>,
}

impl LimitedListener {
    pub(super) fn new(listener: TcpListener, acceptor: Acceptor) -> Self {
        Self {
            listener: quipu_transport::Listener::http(listener, acceptor),
            open: VecDeque::new(),
        }
    }

    fn admit(&mut self, stream: Stream, origin: Origin) -> Connection {
        self.open
            .retain(|(_, connection, _)| !connection.is_aborted());
        if self.open.len() == MAX_CONNECTIONS
            && let Some((_, replaced, _)) = self.open.remove(self.eviction_candidate())
        {
            replaced.abort();
        }
        let (eviction, handle) = abortable(pending());
        let activity = Activity::default();
        self.open
            .push_back((origin.address, handle.clone(), activity.clone()));
        Connection {
            stream,
            origin,
            activity,
            eviction,
            end: Box::pin(tokio::time::sleep(MAX_AGE)),
            response_deadline: Some(Box::pin(tokio::time::sleep(FIRST_RESPONSE_TIMEOUT))),
            handle,
        }
    }

    /// Returns the index of the oldest connection of the address with the most connections. Idle
    /// connections come first.
    fn eviction_candidate(&self) -> usize {
        let connections_of = |address: IpAddr| {
            let open = self.open.iter();
            open.filter(|(other, ..)| *other == address).count()
        };
        let open = self.open.iter().enumerate();
        let found = open.max_by_key(|(at, (address, _, activity))| {
            let is_idle = !activity.0.is_busy.load(Ordering::Relaxed);
            (connections_of(*address), is_idle, Reverse(*at))
        });
        found.map_or(0, |(at, _)| at)
    }
}

impl Listener for LimitedListener {
    type Io = Connection;
    type Addr = IpAddr;

    async fn accept(&mut self) -> (Connection, IpAddr) {
        let (stream, origin) = self.listener.accept().await;
        let address = origin.address;
        (self.admit(stream, origin), address)
    }

    fn local_addr(&self) -> io::Result<IpAddr> {
        Ok(self.listener.local_addr()?.ip())
    }
}

/// The requests of a connection to the console. They can change data, so neither the age of the
/// connection nor an idle connection of the same address should end them.
#[derive(Clone, Debug, Default)]
pub(super) struct Activity(Arc<ActivityFlags>);

#[derive(Debug, Default)]
struct ActivityFlags {
    restarts_age: AtomicBool,
    is_busy: AtomicBool,
}

impl Activity {
    pub(super) async fn serve<T>(&self, request: impl Future<Output = T>) -> T {
        self.0.restarts_age.store(true, Ordering::Relaxed);
        self.0.is_busy.store(true, Ordering::Relaxed);
        let response = request.await;
        self.0.is_busy.store(false, Ordering::Relaxed);
        response
    }
}

/// A connection that ends when it reaches its maximum age, is replaced, or sends no request.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) stream: Stream,
    pub(super) origin: Origin,
    pub(super) activity: Activity,
    eviction: Abortable<Pending<()>>,
    end: Pin<Box<Sleep>>,
    /// `None` after the first response.
    response_deadline: Option<Pin<Box<Sleep>>>,
    handle: AbortHandle,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.handle.abort();
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if this.activity.0.restarts_age.swap(false, Ordering::Relaxed) {
            this.end.as_mut().reset(Instant::now() + MAX_AGE);
            this.response_deadline = None;
        }
        let deadline = this.response_deadline.as_mut();
        if Pin::new(&mut this.eviction).poll(cx).is_ready()
            || this.end.as_mut().poll(cx).is_ready()
            || deadline.is_some_and(|deadline| deadline.as_mut().poll(cx).is_ready())
        {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.response_deadline = None;
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use axum::{Router, routing::get};
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpStream,
    };

    use super::*;

    async fn serve() -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let router = Router::new().route("/", get(|| async { "ok" }));
        tokio::spawn(async move {
            axum::serve(LimitedListener::new(listener, Acceptor::new(None)), router).await
        });
        address
    }

    /// Opens a connection and sends an incomplete request.
    async fn idle(address: SocketAddr) -> TcpStream {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(b"G").await.unwrap();
        stream
    }

    async fn wait_until_closed(mut stream: TcpStream) {
        let mut rest = Vec::new();
        // The connection may also end with a reset.
        let _ = stream.read_to_end(&mut rest).await;
    }

    #[tokio::test]
    async fn new_connection_replaces_oldest_idle_one() {
        let address = serve().await;
        let mut open = VecDeque::new();
        for _ in 0..MAX_CONNECTIONS {
            open.push_back(idle(address).await);
        }
        let mut asking = TcpStream::connect(address).await.unwrap();
        let request = b"GET / HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n";
        asking.write_all(request).await.unwrap();
        let mut answer = String::new();
        asking.read_to_string(&mut answer).await.unwrap();
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
        wait_until_closed(open.pop_front().unwrap()).await;
    }

    #[tokio::test(start_paused = true)]
    async fn connection_without_complete_request_is_closed() {
        let idle = idle(serve().await).await;
        let before = tokio::time::Instant::now();
        wait_until_closed(idle).await;
        assert!((FIRST_RESPONSE_TIMEOUT..MAX_AGE).contains(&before.elapsed()));
    }

    #[tokio::test(start_paused = true)]
    async fn old_connection_is_closed() {
        let mut asking = TcpStream::connect(serve().await).await.unwrap();
        let before = tokio::time::Instant::now();
        let request = b"GET / HTTP/1.1\r\nHost: test\r\n\r\n";
        asking.write_all(request).await.unwrap();
        wait_until_closed(asking).await;
        assert!(before.elapsed() >= MAX_AGE);
    }

    #[tokio::test(start_paused = true)]
    async fn renewed_connection_outlives_its_maximum_age() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut listener = LimitedListener::new(listener, Acceptor::new(None));
        let _client = idle(address).await;
        let (mut connection, _) = listener.accept().await;
        tokio::time::sleep(MAX_AGE * 2).await;
        connection.activity.serve(async {}).await;
        let renewed = Instant::now();
        connection.read_to_end(&mut Vec::new()).await.unwrap_err();
        assert!(renewed.elapsed() >= MAX_AGE);
    }

    #[tokio::test]
    async fn connections_of_the_busiest_address_are_replaced_first() {
        let mut listener = LimitedListener::new(
            TcpListener::bind("127.0.0.1:0").await.unwrap(),
            Acceptor::new(None),
        );
        for host in [1, 2, 3, 2, 3, 2] {
            let (handle, _) = AbortHandle::new_pair();
            listener
                .open
                .push_back(([10, 0, 0, host].into(), handle, Activity::default()));
        }
        assert_eq!(listener.eviction_candidate(), 1);
        let while_busy = listener.open[1]
            .2
            .serve(async { listener.eviction_candidate() });
        assert_eq!(while_busy.await, 3);
    }
}
