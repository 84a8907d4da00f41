//! A request that stops arriving loses its memory when other clients need it.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Result, ensure};
use futures::{StreamExt, stream::FuturesUnordered};
use quipu_tests::{Launch, free_address, scratch};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream},
    time::timeout,
};

use crate::roles::fronts::eventually;

const PATIENCE: Duration = Duration::from_secs(240);

/// A front of a node with 32 MiB, and a request that takes 8.9 % of its budget.
struct Case {
    flag: &'static str,
    budget: &'static str,
    request: Vec<u8>,
    /// A part of the answer to the complete request.
    success: &'static [u8],
}

/// Sends bytes from another address of the loopback network.
pub(crate) async fn send_from(host: u8, to: SocketAddr, bytes: &[u8]) -> Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(([127, 0, 0, host], 0).into())?;
    let mut stream = socket.connect(to).await?;
    stream.write_all(bytes).await?;
    Ok(stream)
}

/// Reads until a text has come, or until the end.
pub(crate) async fn receives(stream: &mut TcpStream, text: &[u8]) -> bool {
    let mut received = Vec::new();
    while !received.windows(text.len()).any(|it| it == text) {
        if !matches!(stream.read_buf(&mut received).await, Ok(1..)) {
            return false;
        }
    }
    true
}

/// One address stalls just within its share, and then has more than a neighbour leaves free.
async fn only_the_largest_holder_loses_its_memory(case: Case) -> Result<()> {
    let (dir, address) = (scratch()?, free_address()?);
    let broker = Launch::dev(&dir.path().join("data"))
        .argument("--memory=32MiB")
        .argument(&format!("--{}={address}", case.flag))
        .start()?;
    let (start, end) = case.request.split_at(case.request.len() - 10);
    let (mut greedy, mut neighbours) = (Vec::new(), Vec::new());
    for _ in 0..5 {
        greedy.push(send_from(2, address, start).await?);
    }
    let metric = format!("quipu_memory_budget_ratio{{budget=\"{}\"", case.budget);
    eventually("the filling of the share", || {
        let metrics = broker.get("/metrics", None).unwrap_or_default();
        let lines = metrics.lines().filter(|it| it.starts_with(&metric));
        let mut ratios = lines.filter_map(|it| it.rsplit_once(' ')?.1.parse::<f64>().ok());
        ratios.any(|it| it > 0.85)
    });
    for _ in 0..2 {
        neighbours.push(send_from(3, address, start).await?);
    }
    let ends = greedy
        .iter_mut()
        .map(|it| receives(it, b"has stopped arriving"));
    let any = FuturesUnordered::from_iter(ends).any(async |it| it);
    ensure!(
        timeout(PATIENCE, any).await?,
        "no request has lost its memory"
    );
    for mut stream in neighbours {
        stream.write_all(end).await?;
        let is_served = timeout(PATIENCE, receives(&mut stream, case.success)).await?;
        ensure!(is_served, "a neighbour was not served");
    }
    Ok(())
}

fn http(flag: &'static str, head: &str, bytes: usize) -> Case {
    let body = "{}".to_owned() + &" ".repeat(bytes - 2);
    let headers = format!("Host: localhost\r\nConnection: close\r\nContent-Length: {bytes}");
    Case {
        flag,
        budget: "requests",
        request: format!("{head}\r\n{headers}\r\n\r\n{body}").into(),
        success: b"HTTP/1.1 200 ",
    }
}

#[tokio::test]
async fn stalled_sqs_requests_give_way() -> Result<()> {
    let head = "POST / HTTP/1.1\r\nX-Amz-Target: AmazonSQS.ListQueues";
    only_the_largest_holder_loses_its_memory(http("sqs-listen", head, 349_000)).await
}

#[tokio::test]
async fn stalled_requests_of_the_schema_registry_give_way() -> Result<()> {
    let head = "GET /schemas/types HTTP/1.1\r\nContent-Type: application/json";
    only_the_largest_holder_loses_its_memory(http("schema-listen", head, 262_000)).await
}

#[tokio::test]
async fn stalled_redis_commands_give_way() -> Result<()> {
    let text = "x".repeat(1_000_000);
    let case = Case {
        flag: "redis-listen",
        budget: "requests",
        request: format!("*2\r\n$4\r\nECHO\r\n${}\r\n{text}\r\n", text.len()).into(),
        success: b"$1000000",
    };
    only_the_largest_holder_loses_its_memory(case).await
}

#[tokio::test]
async fn stalled_amqp_messages_give_way() -> Result<()> {
    let frame = |kind: u8, channel: u8, payload: &[u8]| {
        let length = (payload.len() as u32).to_be_bytes();
        [&[kind, 0, channel][..], &length, payload, &[0xce]].concat()
    };
    let size = 370_000_u64.to_be_bytes();
    let frames = [
        b"AMQP\0\0\x09\x01".to_vec(),
        // The handshake, a channel with confirms, and a message without a queue.
        frame(
            1,
            0,
            b"\0\x0a\0\x0b\0\0\0\0\x05PLAIN\0\0\0\x04\0a\0b\x05en_US",
        ),
        frame(1, 0, &[0, 10, 0, 31, 0, 1, 0, 2, 0, 0, 0, 0]),
        frame(1, 0, &[0, 10, 0, 40, 1, b'/', 0, 0]),
        frame(1, 1, &[0, 20, 0, 10, 0]),
        frame(1, 1, &[0, 85, 0, 10, 0]),
        frame(1, 1, &[0, 60, 0, 40, 0, 0, 0, 1, b'q', 0]),
        frame(2, 1, &[&[0, 60, 0, 0][..], &size, &[0, 0]].concat()),
        frame(3, 1, &[b'x'; 10_000]).repeat(37),
    ];
    let case = Case {
        flag: "amqp-listen",
        budget: "arriving-messages",
        request: frames.concat(),
        success: &[0, 60, 0, 80],
    };
    only_the_largest_holder_loses_its_memory(case).await
}
