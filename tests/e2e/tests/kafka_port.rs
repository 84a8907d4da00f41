//! Sends malformed data to the Kafka port. The broker must close the connection, log the reason,
//! and not allocate memory for data that was only announced.

use std::{
    io::{ErrorKind, Read, Write},
    net::TcpStream,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use quipu_tests::{Broker, Launch, scratch};

/// The number of requests that are only sent partially.
const PARTIAL_REQUESTS: usize = 200;
const ANNOUNCED_REQUEST_BYTES: u32 = 1 << 20;
/// The maximum increase of the broker's memory in bytes.
const MAX_MEMORY_GROWTH_BYTES: u64 = 64 << 20;

fn send(broker: &Broker, bytes: &[u8]) -> Result<TcpStream> {
    let mut stream = TcpStream::connect(broker.kafka())?;
    // After 30 s, the broker closes every silent connection, whatever it has sent.
    stream.set_read_timeout(Some(Duration::from_secs(20)))?;
    stream.write_all(bytes)?;
    Ok(stream)
}

fn wait_for_log(broker: &Broker, words: &str) -> Result<()> {
    let end = Instant::now() + Duration::from_secs(60);
    loop {
        let log = broker.log()?;
        let mut lines = log.lines();
        if lines.any(|line| line.contains("a Kafka connection was closed") && line.contains(words))
        {
            return Ok(());
        }
        ensure!(Instant::now() < end, "no line with {words:?} in:\n{log}");
        thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn malformed_requests_close_connection_and_are_logged() -> Result<()> {
    let directory = scratch()?;
    let mut broker = Launch::dev(&directory.path().join("data")).start()?;
    let bad: [(&[u8], &str); 6] = [
        (&[0x16, 3, 1, 2, 0, 1, 0, 1], "the client uses TLS"),
        (b"GET / HTTP/1.1\r\n\r\n", "the client uses HTTP"),
        (
            &[0x7f, 0xff, 0xff, 0xff, 0, 0, 0, 9],
            "length of 2147483647 bytes",
        ),
        (&[0xff, 0xff, 0xff, 0xff, 0, 0, 0, 9], "length of -1 bytes"),
        // An unknown API key.
        (&[0, 0, 0, 10, 0x7f, 0xff, 0, 0, 0, 0, 0, 1, 0, 0], "32767"),
        // A Metadata request with more topics than fit into its length.
        (
            &[
                0, 0, 0, 14, 0, 3, 0, 1, 0, 0, 0, 1, 0xff, 0xff, 0x7f, 0xff, 0xff, 0xff,
            ],
            "exceeds the size of the request",
        ),
    ];
    for (bytes, words) in bad {
        let mut stream = send(&broker, bytes)?;
        let mut answer = Vec::new();
        if let Err(error) = stream.read_to_end(&mut answer) {
            let is_reset = error.kind() == ErrorKind::ConnectionReset;
            ensure!(is_reset, "{bytes:?} did not close the connection: {error}");
        }
        ensure!(
            answer.is_empty(),
            "{bytes:?} received a response: {answer:?}"
        );
        wait_for_log(&broker, words)?;
    }
    ensure!(!broker.has_ended()?, "the broker ended");
    Ok(())
}

#[test]
fn announced_request_size_allocates_no_memory() -> Result<()> {
    let directory = scratch()?;
    let broker = Launch::dev(&directory.path().join("data")).start()?;
    broker.client_ok(&["topic", "create", "orders"], b"")?;
    broker.client_ok(&["produce", "orders"], b"before\n")?;
    let before = broker.anonymous_bytes()?;
    let mut head = ANNOUNCED_REQUEST_BYTES.to_be_bytes().to_vec();
    // A Produce request in a supported version.
    head.extend([0, 0, 0, 9, 0, 0, 0, 1]);
    let held: Vec<_> = (0..PARTIAL_REQUESTS)
        .map(|_| send(&broker, &head))
        .collect::<Result<_>>()?;
    // Other clients are served at the same time.
    broker.client_ok(&["produce", "orders"], b"meanwhile\n")?;
    let grown = broker.anonymous_bytes()?.saturating_sub(before);
    ensure!(
        grown < MAX_MEMORY_GROWTH_BYTES,
        "the broker's memory grew by {grown} bytes"
    );
    drop(held);
    let read = broker.client_ok(&["consume", "orders", "--format", "raw"], b"")?;
    ensure!(read == "before\nmeanwhile\n", "{read:?}");
    Ok(())
}
