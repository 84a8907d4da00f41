//! Detects whether an address belongs to one of a broker's other ports instead of the gRPC port.

use std::time::Duration;

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

/// The maximum time for the whole check.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A Kafka ApiVersions request, version 0, with its length prefix. Bytes 8 to 12 are the
/// correlation id. The length is also a line break, after which a Redis listener answers.
const KAFKA_REQUEST: &[u8] = b"\0\0\0\x0a\0\x12\0\0quip\xff\xff";

/// A port of a broker that does not serve gRPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OtherPort {
    /// The port for Kafka clients.
    Kafka,
    /// The port for metrics and health checks, for SQS, or for the schema registry.
    Http,
    /// The port for Redis clients.
    Redis,
    /// The port for AMQP clients.
    Amqp,
}

/// Determines the protocol of `address`. Returns `None` for gRPC, for an unknown protocol, and if
/// there is no response.
pub(crate) async fn probe(address: &str) -> Option<OtherPort> {
    let ask = async {
        let mut stream = TcpStream::connect(address).await.ok()?;
        stream.write_all(KAFKA_REQUEST).await.ok()?;
        let mut answer = [0; 8];
        stream.read_exact(&mut answer).await.ok()?;
        Some(answer)
    };
    let answer = timeout(PROBE_TIMEOUT, ask).await.ok()??;
    // A Kafka listener responds with a length and the correlation id, an HTTP server with "HTTP/1.1
    // 400", a Redis listener with an error, and an AMQP listener with its version.
    match answer {
        _ if answer[4..] == KAFKA_REQUEST[8..12] => Some(OtherPort::Kafka),
        _ if answer.starts_with(b"HTTP/") => Some(OtherPort::Http),
        _ if answer.starts_with(b"-") => Some(OtherPort::Redis),
        _ if answer.starts_with(b"AMQP") => Some(OtherPort::Amqp),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    use super::{OtherPort, probe};

    #[tokio::test]
    async fn other_ports_are_recognized_by_their_answer() {
        for (answer, port) in [
            (&b"\0\0\x01\0quip\0\0"[..], Some(OtherPort::Kafka)),
            (b"HTTP/1.1 400 Bad Request\r\n\r\n", Some(OtherPort::Http)),
            (b"-ERR unknown command\r\n", Some(OtherPort::Redis)),
            (b"AMQP\0\0\x09\x01", Some(OtherPort::Amqp)),
            (b"\0\0\x18\x04\0\0\0\0\0\0", None),
            (b"", None),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap().to_string();
            tokio::spawn(async move {
                let (mut stream, _) = listener.accept().await.unwrap();
                stream.read_exact(&mut [0; 14]).await.unwrap();
                stream.write_all(answer).await.unwrap();
            });
            assert_eq!(probe(&address).await, port);
        }
    }
}
