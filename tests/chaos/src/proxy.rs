//! A TCP proxy that delays or stalls traffic. The kernel's netem may not be available.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    thread,
    time::Duration,
};

use anyhow::{Context, Result};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, tcp},
    sync::{mpsc, watch},
    time::{Instant, sleep_until},
};

/// The maximum number of bytes that are read at once.
const CHUNK: usize = 16 << 10;
/// The maximum number of buffered chunks in each direction of a connection. When the buffer is
/// full, the proxy stops reading.
const MAX_CHUNKS: usize = 256;

/// The effect of a node's proxies on their traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// All connections are closed.
    Closed,
    /// All data is delayed by this time, and by up to half as much again.
    Delay(Duration),
    /// Connections are accepted, but no data is forwarded.
    Stall,
}

/// The proxies of one node, one for each other node.
#[derive(Debug)]
pub(crate) struct Proxies {
    mode: watch::Sender<Mode>,
}

impl Proxies {
    /// Starts the proxies on a thread in the network namespace at `path`. `routes` lists the local
    /// ports and the addresses of the peers.
    ///
    /// # Errors
    /// Returns an error if the namespace can't be entered or a port is in use.
    pub(crate) fn start(path: &str, routes: Vec<(u16, SocketAddr)>) -> Result<Self> {
        let (mode, modes) = watch::channel(Mode::Closed);
        let (report, started) = std::sync::mpsc::channel();
        let namespace = std::fs::File::open(path).with_context(|| path.to_owned())?;
        thread::spawn(move || {
            let listening = enter(&namespace).and_then(|runtime| {
                let listen = routes.into_iter().map(|(port, to)| {
                    let at = (IpAddr::V4(Ipv4Addr::UNSPECIFIED), port);
                    Ok((runtime.block_on(TcpListener::bind(at))?, to))
                });
                let listeners = listen.collect::<Result<Vec<_>>>()?;
                Ok((runtime, listeners))
            });
            let (runtime, listeners) = match listening {
                Ok(listening) => listening,
                Err(error) => return drop(report.send(Err(error))),
            };
            for (listener, to) in listeners {
                runtime.spawn(serve(listener, to, modes.clone()));
            }
            drop(report.send(Ok(())));
            // Run until `Proxies` is dropped.
            let mut modes = modes;
            runtime.block_on(async move { while modes.changed().await.is_ok() {} });
        });
        started
            .recv()
            .context("the thread of the proxies has ended")??;
        Ok(Self { mode })
    }

    pub(crate) fn set(&self, mode: Mode) {
        self.mode.send_replace(mode);
    }
}

#[cfg(not(target_os = "linux"))]
fn enter(_namespace: &std::fs::File) -> Result<tokio::runtime::Runtime> {
    anyhow::bail!("only Linux has network namespaces")
}

#[cfg(target_os = "linux")]
fn enter(namespace: &std::fs::File) -> Result<tokio::runtime::Runtime> {
    use std::os::fd::AsFd;

    use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    Ok(runtime)
}

async fn serve(listener: TcpListener, to: SocketAddr, modes: watch::Receiver<Mode>) {
    loop {
        let Ok((client, _)) = listener.accept().await else {
            continue;
        };
        let mut modes = modes.clone();
        tokio::spawn(async move {
            let closed = modes.clone();
            tokio::select! {
                _ = modes.wait_for(|mode| *mode == Mode::Closed) => {}
                // If one side of a connection fails, both sides are closed.
                _ = proxy_connection(client, to, closed) => {}
            }
        });
    }
}

async fn proxy_connection(
    client: TcpStream,
    to: SocketAddr,
    modes: watch::Receiver<Mode>,
) -> Result<()> {
    let server = TcpStream::connect(to).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (from_client, to_client) = client.into_split();
    let (from_server, to_server) = server.into_split();
    tokio::select! {
        ended = forward(from_client, to_server, modes.clone()) => ended,
        ended = forward(from_server, to_client, modes) => ended,
    }
}

async fn forward(
    mut from: tcp::OwnedReadHalf,
    mut to: tcp::OwnedWriteHalf,
    mut modes: watch::Receiver<Mode>,
) -> Result<()> {
    let (sender, mut chunks) = mpsc::channel::<(Instant, Arc<[u8]>)>(MAX_CHUNKS);
    let delays = modes.clone();
    let reading = async move {
        let mut chunk = vec![0; CHUNK];
        loop {
            let len = from.read(&mut chunk).await?;
            if len == 0 {
                return anyhow::Ok(());
            }
            let due = Instant::now() + added_delay(*delays.borrow());
            sender.send((due, chunk[..len].into())).await?;
        }
    };
    let writing = async move {
        while let Some((due, chunk)) = chunks.recv().await {
            modes.wait_for(|mode| *mode != Mode::Stall).await?;
            sleep_until(due).await;
            to.write_all(&chunk).await?;
        }
        anyhow::Ok(())
    };
    tokio::try_join!(reading, writing).map(drop)
}

fn added_delay(mode: Mode) -> Duration {
    match mode {
        Mode::Delay(delay) => delay.mul_f64(1.0 + rand::random::<f64>() / 2.0),
        Mode::Closed | Mode::Stall => Duration::ZERO,
    }
}

#[cfg(test)]
mod tests {
    use std::{io::Read, io::Write, net, time::Duration, time::Instant};

    use tokio::{net::TcpListener, runtime::Runtime, sync::watch};

    use super::{Mode, Proxies, serve};

    #[test]
    fn proxy_delays_traffic() {
        let server = net::TcpListener::bind("127.0.0.1:0").unwrap();
        // `Proxies::start` enters a network namespace, which requires privileges.
        let runtime = Runtime::new().unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let port = listener.local_addr().unwrap().port();
        let (mode, modes) = watch::channel(Mode::Closed);
        runtime.spawn(serve(listener, server.local_addr().unwrap(), modes));
        let proxies = Proxies { mode };
        let delay = Duration::from_millis(50);
        proxies.set(Mode::Delay(delay));
        let began = Instant::now();
        let mut client = net::TcpStream::connect(("127.0.0.1", port)).unwrap();
        client.write_all(b"knot").unwrap();
        let (mut peer, _) = server.accept().unwrap();
        let mut read = [0; 4];
        peer.read_exact(&mut read).unwrap();
        assert_eq!(&read, b"knot");
        assert!(began.elapsed() >= delay);
        proxies.set(Mode::Closed);
        assert_eq!(
            client.read(&mut read).unwrap(),
            0,
            "the connection was closed"
        );
    }
}
