//! Finds ports for servers whose address must be known before they listen.
//!
//! A port from the kernel (port 0) is not reserved after its socket is closed: any outgoing
//! connection or other test can take it. These ports are below the kernel's range, and each process
//! has its own blocks of them. A process owns a block while it holds the UDP port with the block's
//! first number.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    ops::Range,
    process,
    sync::{Mutex, PoisonError},
};

use anyhow::{Context, Result};
use tokio::net::TcpSocket;

const FIRST_PORT: u16 = 20_000;
const BLOCKS: u16 = 120;
const PORTS_PER_BLOCK: u16 = 100;

/// The blocks of this process, and the ports that it has not used yet.
struct Ports {
    claims: Vec<UdpSocket>,
    unused: Range<u16>,
}

impl Ports {
    fn claim_block(&mut self) -> Result<()> {
        // Successive processes start at different blocks, so a client that outlives its test does
        // not find the server of another one.
        let start = (process::id() % u32::from(BLOCKS)) as u16;
        let claim = (start..start + BLOCKS)
            .map(|block| FIRST_PORT + block % BLOCKS * PORTS_PER_BLOCK)
            .find_map(|first| UdpSocket::bind((Ipv4Addr::LOCALHOST, first)).ok())
            .context("tests have claimed all ports: end the tests that still run")?;
        let first = claim.local_addr()?.port();
        self.unused = first..first + PORTS_PER_BLOCK;
        self.claims.push(claim);
        Ok(())
    }
}

/// Returns a loopback address that no other test gets while this process runs. A server can
/// therefore stop, and listen on it again.
///
/// # Errors
/// Returns an error if no port is available.
pub fn free_address() -> Result<SocketAddr> {
    static PORTS: Mutex<Ports> = Mutex::new(Ports {
        claims: Vec::new(),
        unused: 0..0,
    });
    let mut ports = PORTS.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        let addresses = ports.unused.by_ref();
        let mut addresses = addresses.map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
        if let Some(address) = addresses.find(|address| probe(*address).is_ok()) {
            return Ok(address);
        }
        ports.claim_block()?;
    }
}

/// Fails if another program listens on the address. The probe itself does not listen: a child that
/// another thread starts holds a copy of the socket for a moment, which would block the port.
fn probe(address: SocketAddr) -> io::Result<()> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)
}
