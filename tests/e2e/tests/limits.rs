//! Exhausts resources: slow readers, file size limits, open files. Memory use must stay bounded, no
//! acknowledged record may be lost, and the broker must report the cause.

mod compressed;
mod records;
pub(crate) mod stalls;

use std::{
    io::{Read, Write},
    net::TcpStream,
};

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt};
use quipu_client::{GroupOffset, NewTopic, Offset};
use quipu_proto::v1::{
    Acks, FetchStreamRequest, PlainRecord, PlainRecords, ProduceRequest, produce_request::Payload,
};
use quipu_tests::{Launch, scratch};
use rustix::process::{Resource, getrlimit, setrlimit};

use records::{append, append_until_refused, check, create_topic, end, log, no_panic};

#[test]
fn idle_kafka_connections_use_little_memory() -> Result<()> {
    const CONNECTIONS: u64 = 500;
    const MAX_GROWTH_BYTES: u64 = 50 << 10;
    // An ApiVersions request in version 0, which clients send first.
    const REQUEST: [u8; 15] = [0, 0, 0, 11, 0, 18, 0, 0, 0, 0, 0, 7, 0, 1, b'c'];
    // The other tests share this process, whose default limit may be 1024 open files.
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files)?;
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    let before = broker.anonymous_bytes()?;
    let mut connections = Vec::new();
    for _ in 0..CONNECTIONS {
        let mut stream = TcpStream::connect(broker.kafka())?;
        stream.write_all(&REQUEST)?;
        let mut answer = [0; 8];
        stream.read_exact(&mut answer)?;
        ensure!(
            answer[4..] == REQUEST[8..12],
            "the response belongs to another request"
        );
        connections.push(stream);
    }
    let each = broker.anonymous_bytes()?.saturating_sub(before) / CONNECTIONS;
    assert!(
        each < MAX_GROWTH_BYTES,
        "each idle connection costs {each} bytes"
    );
    drop(connections);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_readers_use_bounded_memory() -> Result<()> {
    const READERS: usize = 40;
    const MAX_GROWTH_BYTES: u64 = 400 << 20;
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    create_topic(&broker).await?;
    let mut client = log(&broker).await?;
    for number in 0..60 {
        append(&mut client, number).await?;
    }
    let before = broker.anonymous_bytes()?;
    let mut readers = Vec::new();
    for _ in 0..READERS {
        let request = FetchStreamRequest {
            isolation: quipu_proto::v1::Isolation::ReadCommitted.into(),
            topic: "t".to_owned(),
            ..Default::default()
        };
        let mut stream = log(&broker)
            .await?
            .fetch_stream(request)
            .await?
            .into_inner();
        stream
            .message()
            .await?
            .context("the stream ended before the first message")?;
        readers.push(stream);
    }
    // Other clients are served at the same time. These reads also leave time for data to
    // accumulate.
    check(&mut client, 60).await?;
    append(&mut client, 60).await?;
    let grown = broker.anonymous_bytes()?.saturating_sub(before);
    assert!(
        grown < MAX_GROWTH_BYTES,
        "{READERS} silent readers cost {grown} bytes"
    );
    drop(readers);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn many_groups_use_bounded_memory() -> Result<()> {
    const GROUPS: u64 = 10_000;
    const MAX_GROWTH_BYTES: u64 = 64 << 20;
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    create_topic(&broker).await?;
    let client = crate::patient::connect(broker.grpc()).await?;
    let admin = client.admin();
    let store = |number: u64| {
        let random = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let (admin, name) = (admin.clone(), format!("{random:0255x}"));
        async move {
            let offset = GroupOffset::new("t", 0, Offset::ZERO);
            admin.alter_group_offsets(&name, &[offset]).await
        }
    };
    store(0).await?;
    let before = broker.anonymous_bytes()?;
    let storing = futures::stream::iter(1..GROUPS).map(store);
    storing
        .buffer_unordered(64)
        .try_for_each(|()| std::future::ready(Ok(())))
        .await?;
    let grown = broker.anonymous_bytes()?.saturating_sub(before);
    assert!(
        grown < MAX_GROWTH_BYTES,
        "{GROUPS} groups cost {grown} bytes"
    );
    assert_eq!(admin.list_groups().await?.len() as u64, GROUPS);
    // Other requests still work.
    append(&mut log(&broker).await?, 0).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn file_size_limit_is_reported_and_loses_nothing() -> Result<()> {
    let dir = scratch()?;
    let data = dir.path().join("data");
    // The limit is in blocks of 512 bytes. It allows the files of the write-ahead log but not a
    // whole segment.
    let broker = Launch::dev(&data)
        .full_size()
        .prelude("ulimit -f 200000")
        .start()?;
    create_topic(&broker).await?;
    let mut client = log(&broker).await?;
    let (acknowledged, refusal) = append_until_refused(&mut client, 400).await?;
    assert!(acknowledged > 10, "{acknowledged} fit: {refusal}");
    assert!(refusal.message().contains("room"), "{refusal}");
    check(&mut client, acknowledged).await?;
    no_panic(&broker)?;
    broker.kill()?;

    let broker = Launch::dev(&data).start()?;
    let mut client = log(&broker).await?;
    assert!(end(&mut client).await? >= acknowledged);
    check(&mut client, acknowledged).await
}

#[tokio::test(flavor = "multi_thread")]
async fn too_small_file_size_limit_is_reported() -> Result<()> {
    let dir = scratch()?;
    let mut broker = Launch::dev(&dir.path().join("data"))
        .full_size()
        .prelude("ulimit -f 2048")
        .spawn()?;
    let status = broker.wait()?;
    let log = broker.log()?;
    assert_eq!(status.code(), Some(1), "{status}: {log}");
    assert!(log.to_lowercase().contains("file too large"), "{log}");
    no_panic(&broker)?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_has_more_partitions_than_descriptors() -> Result<()> {
    let dir = scratch()?;
    let data = dir.path().join("data");
    let launch = || Launch::dev(&data).prelude("ulimit -n 200 && ulimit -S -n 100");
    let broker = launch().start()?;
    let admin = crate::patient::connect(broker.grpc()).await?.admin();
    admin
        .create_topic(NewTopic::new("t").partitions(200))
        .await?;
    let mut client = log(&broker).await?;
    append(&mut client, 0).await?;
    let produce = |partition| ProduceRequest {
        topic: "t".to_owned(),
        partition,
        acks: Acks::All.into(),
        payload: Some(Payload::Records(PlainRecords {
            records: vec![PlainRecord::default()],
        })),
        ..ProduceRequest::default()
    };
    for partition in 1..200 {
        client.produce(produce(partition)).await?;
    }
    assert_eq!(broker.metric("process_max_fds")?, 200.0);
    append(&mut client, 1).await?;
    broker.kill()?;

    let broker = launch().start()?;
    check(&mut log(&broker).await?, 2).await?;
    let all = broker.client_ok(&["consume", "t"], b"")?;
    assert_eq!(all.lines().count(), 201);
    no_panic(&broker)
}
