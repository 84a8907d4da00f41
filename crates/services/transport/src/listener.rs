//! An accept loop for servers that expect established connections.

use std::{io, net::SocketAddr, time::Duration};

use quipu_auth::Origin;
use tokio::{
    net::{TcpListener, TcpSocket, TcpStream},
    task::JoinSet,
};

use crate::{acceptor::Acceptor, stream::Stream, tls::Alpn};

/// All clients reconnect at once after a restart. Beyond the backlog, each waits a second or more.
const MAX_BACKLOG: u32 = 4096;
/// The pause after a connection could not be accepted, usually because of too many open files.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Listens on an address, with a backlog for thousands of connections.
///
/// # Errors
/// Returns an error if the address is in use or not available.
pub fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(MAX_BACKLOG)
}

/// Returns the next TCP connection.
pub async fn accept(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) => {
                let listener = listener
                    .local_addr()
                    .map(|it| it.to_string())
                    .unwrap_or_default();
                tracing::warn!(%listener, %error, "could not accept a connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

/// Accepts connections. Each handshake has its own task, so a slow client delays no other.
#[derive(Debug)]
pub struct Listener {
    tcp: TcpListener,
    acceptor: Acceptor,
    alpn: Alpn,
    handshakes: JoinSet<io::Result<(Stream, Origin)>>,
}

impl Listener {
    /// Creates a listener for HTTP/1.1.
    pub fn http(tcp: TcpListener, acceptor: Acceptor) -> Self {
        Self {
            tcp,
            acceptor,
            alpn: Alpn::Http1,
            handshakes: JoinSet::new(),
        }
    }

    /// Creates a listener for gRPC. It also returns connections that lack the required TLS, because
    /// only the status of a call can report the reason to a gRPC client.
    pub(crate) fn grpc(tcp: TcpListener, acceptor: Acceptor) -> Self {
        Self {
            alpn: Alpn::Http2,
            ..Self::http(tcp, acceptor)
        }
    }

    /// Returns the address of the listener.
    ///
    /// # Errors
    /// Returns the error of the operating system.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.tcp.local_addr()
    }

    /// Returns the next established connection.
    pub async fn accept(&mut self) -> (Stream, Origin) {
        loop {
            let (tcp, peer) = tokio::select! {
                biased;
                Some(finished) = self.handshakes.join_next() => match finished {
                    Ok(Ok(connection)) => return connection,
                    _ => continue,
                },
                accepted = accept(&self.tcp) => accepted,
            };

            let (acceptor, alpn) = (self.acceptor.clone(), self.alpn);
            let pending = acceptor.admit(peer.ip()).await;
            let handshake = async move {
                match alpn {
                    Alpn::Http2 => acceptor.open(tcp, alpn, &pending).await,
                    _ => acceptor.handshake(tcp, alpn, &pending).await,
                }
            };
            if self.acceptor.security.is_some() {
                self.handshakes.spawn(handshake);
            } else if let Ok(connection) = handshake.await {
                return connection;
            }
        }
    }
}
