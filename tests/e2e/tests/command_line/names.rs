//! Tests that commands and routes accept and show the name that a user gave a stream.

use std::{
    io::{Read, Write},
    net::TcpStream,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use quipu_tests::{Broker, Launch, free_address, scratch};
use serde_json::Value;

const PATIENCE: Duration = Duration::from_secs(60);
const TOPIC: &str = "orders_._new";

fn add_entry(redis: &str) -> Result<()> {
    let mut stream = TcpStream::connect(redis)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.write_all(
        b"*5\r\n$4\r\nXADD\r\n$10\r\norders:new\r\n$1\r\n*\r\n$4\r\nitem\r\n$4\r\nloom\r\n",
    )?;
    stream.write_all(b"*1\r\n$4\r\nQUIT\r\n")?;
    let mut reply = String::new();
    stream.read_to_string(&mut reply)?;
    ensure!(reply.starts_with('$'), "the reply is {reply:?}");
    Ok(())
}

/// A node adds the routes of its console after it has become ready.
fn wait_for_console(broker: &Broker) -> Result<()> {
    let deadline = Instant::now() + PATIENCE;
    while !broker
        .get("/api/v1/topics", None)?
        .starts_with("HTTP/1.1 200 ")
    {
        ensure!(Instant::now() < deadline, "the API does not answer");
        thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

#[test]
fn the_key_of_a_stream_names_its_topic() -> Result<()> {
    let (dir, redis) = (scratch()?, free_address()?.to_string());
    let broker = Launch::dev(&dir.path().join("data"))
        .argument(&format!("--redis-listen={redis}"))
        .start()?;
    let run = |line: &str| broker.client_ok(&line.split(' ').collect::<Vec<_>>(), b"");
    run("queue create jobs")?;
    assert!(!run("queue list")?.contains("OWNER"));
    add_entry(&redis)?;

    let records = run("consume orders:new")?;
    assert!(records.contains("loom"), "{records}");
    assert_eq!(records, run(&format!("consume {TOPIC}"))?);

    let described: Value = serde_json::from_str(&run("topic describe orders:new --json")?)?;
    assert_eq!(described["name"], TOPIC);
    assert_eq!(described["role"], "redis-stream");
    assert_eq!(described["owner"], "orders:new");
    assert!(run("topic describe orders:new")?.contains("\"orders:new\""));

    let listed = run("topic list")?;
    let is_row = |line: &str| line.starts_with(TOPIC) && line.ends_with("\"orders:new\"");
    assert!(listed.lines().any(is_row), "{listed}");

    wait_for_console(&broker)?;
    for path in ["/api/v1/topics/orders:new", "/api/v1/topics?q=orders:new"] {
        let response = broker.get(path, None)?;
        assert!(response.contains(r#""owner":"orders:new""#), "{response}");
    }
    let response = broker.get("/api/v1/topics/orders:old", None)?;
    assert!(response.starts_with("HTTP/1.1 404 "), "{response}");

    let error = run("consume orders:old").unwrap_err().to_string();
    assert!(error.contains("no topic, queue or stream has"), "{error}");
    assert!(error.contains("1 to 249 characters"), "{error}");
    Ok(())
}
