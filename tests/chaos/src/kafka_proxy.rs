//! A proxy in front of a node's Kafka listener. It can hold back a request that ends a transaction.

use std::{
    io::{self, Read, Write},
    net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{Arc, mpsc::Sender},
    thread,
    time::Duration,
};

use anyhow::{Result, ensure};
use parking_lot::Mutex;

/// The API key of `EndTxn` and version 5. In older versions, a broker can't recognize a late
/// request.
const END_TXN: [u8; 4] = [0, 26, 0, 5];
/// The position of the client id in a request: after the size, the API key, the version, the
/// correlation id and the length of the client id.
const CLIENT_ID_START: usize = 14;
const MAX_MESSAGE_BYTES: usize = 16 << 20;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// A request that has not reached its node.
#[derive(Debug)]
pub(crate) struct HeldRequest {
    message: Vec<u8>,
    node: SocketAddr,
}

impl HeldRequest {
    /// Sends the request and waits for the response.
    ///
    /// # Errors
    /// Returns an error if the node does not respond.
    pub(crate) fn deliver(&self) -> Result<()> {
        let mut node = TcpStream::connect(self.node)?;
        node.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        node.write_all(&self.message)?;
        read_message(&mut node).map(drop)
    }
}

/// The client whose next `EndTxn` is held back, and the receiver of that request. The proxies of a
/// cluster share it.
pub(crate) type Trap = Arc<Mutex<Option<(String, Sender<HeldRequest>)>>>;

/// Starts a proxy on a free port and returns its address. It runs until the program exits.
///
/// # Errors
/// Returns an error if no port is free.
pub(crate) fn start(host: IpAddr, node: SocketAddr, trap: Trap) -> Result<SocketAddr> {
    let listener = TcpListener::bind((host, 0))?;
    let address = listener.local_addr()?;
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let trap = Arc::clone(&trap);
            thread::spawn(move || serve(&client, node, &trap));
        }
    });
    Ok(address)
}

fn serve(client: &TcpStream, node: SocketAddr, trap: &Trap) -> Result<()> {
    let server = TcpStream::connect(node)?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    // However one direction ends, both connections are closed, and the client reconnects.
    let close = || [client, &server].map(|stream| stream.shutdown(Shutdown::Both).is_ok());
    thread::scope(|scope| {
        scope.spawn(|| {
            let _ = io::copy(&mut &server, &mut &*client);
            close();
        });
        let forwarded = forward_requests(client, &server, trap);
        close();
        forwarded
    })
}

/// Forwards requests until one is held back.
fn forward_requests(mut client: &TcpStream, mut server: &TcpStream, trap: &Trap) -> Result<()> {
    let node = server.peer_addr()?;
    loop {
        let message = read_message(&mut client)?;
        let caught = trap.lock().take_if(|(id, _)| is_end_txn(&message, id));
        match caught {
            Some((_, receiver)) => return Ok(receiver.send(HeldRequest { message, node })?),
            None => server.write_all(&message)?,
        }
    }
}

fn is_end_txn(message: &[u8], client_id: &str) -> bool {
    let sender = message.get(CLIENT_ID_START..).unwrap_or_default();
    message[4..].starts_with(&END_TXN) && sender.starts_with(client_id.as_bytes())
}

/// Reads a request or a response, including its size.
fn read_message(stream: &mut impl Read) -> Result<Vec<u8>> {
    let mut size = [0; 4];
    stream.read_exact(&mut size)?;
    let len = u32::from_be_bytes(size) as usize;
    ensure!(len <= MAX_MESSAGE_BYTES, "a message has {len} bytes");
    let mut message = size.to_vec();
    message.resize(size.len() + len, 0);
    stream.read_exact(&mut message[size.len()..])?;
    Ok(message)
}
