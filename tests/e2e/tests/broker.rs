//! Tests a single broker: producing, consuming, stopping and restarting.

use std::{
    fs,
    io::Write,
    path::Path,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use quipu_client::{ErrorReason, NewTopic};
use quipu_tests::{Broker, Launch, quipu, scratch};
use serde_json::Value;

fn lines(range: std::ops::Range<u32>) -> String {
    range.map(|n| format!("k{}\tvalue {n}\n", n % 7)).collect()
}

fn produce(broker: &Broker, topic: &str, range: std::ops::Range<u32>) -> Result<()> {
    let input = lines(range);
    broker.client_ok(
        &["produce", topic, "--key-separator", "\t"],
        input.as_bytes(),
    )?;
    Ok(())
}

fn consume(broker: &Broker, topic: &str, arguments: &[&str]) -> Result<Vec<Value>> {
    let all = [&["consume", topic, "--format", "json"], arguments].concat();
    let text = broker.client_ok(&all, b"")?;
    text.lines()
        .map(|line| serde_json::from_str(line).with_context(|| line.to_owned()))
        .collect()
}

fn values(records: &[Value]) -> Vec<&str> {
    records.iter().filter_map(|r| r["value"].as_str()).collect()
}

fn check_records(broker: &Broker, topic: &str, range: std::ops::Range<u32>) -> Result<()> {
    let records = consume(broker, topic, &["--from", "earliest"])?;
    let wanted: Vec<String> = range.map(|n| format!("value {n}")).collect();
    ensure!(
        values(&records) == wanted,
        "the records differ from those written"
    );
    let offsets: Vec<u64> = records
        .iter()
        .filter_map(|r| r["offset"].as_u64())
        .collect();
    ensure!(
        offsets.iter().copied().eq(0..wanted.len() as u64),
        "offsets have gaps: {offsets:?}"
    );
    Ok(())
}

#[test]
fn records_are_read_in_write_order() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    broker.client_ok(&["topic", "create", "orders", "--partitions", "1"], b"")?;
    produce(&broker, "orders", 0..1000)?;
    check_records(&broker, "orders", 0..1000)?;

    let range = consume(&broker, "orders", &["--from", "10", "--to", "20"])?;
    let wanted: Vec<String> = (10..20).map(|n| format!("value {n}")).collect();
    assert_eq!(values(&range), wanted);
    let last = consume(&broker, "orders", &["--from", "-2"])?;
    assert_eq!(values(&last), ["value 998", "value 999"]);
    let some = consume(&broker, "orders", &["--from", "earliest", "--count", "3"])?;
    assert_eq!(values(&some), ["value 0", "value 1", "value 2"]);
    assert_eq!(some[1]["key"], "k1");
    Ok(())
}

#[test]
fn raw_output_equals_input() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    broker.client_ok(&["topic", "create", "t", "--partitions", "1"], b"")?;
    broker.client_ok(&["produce", "t"], b"first\n\nthird\n")?;
    let raw = broker.client_ok(
        &["consume", "t", "--from", "earliest", "--format", "raw"],
        b"",
    )?;
    assert_eq!(raw, "first\n\nthird\n");
    Ok(())
}

#[test]
fn sigterm_exits_cleanly_and_keeps_data() -> Result<()> {
    let dir = scratch()?;
    let data = dir.path().join("data");
    let broker = Launch::dev(&data).start()?;
    broker.client_ok(&["topic", "create", "t", "--partitions", "1"], b"")?;
    produce(&broker, "t", 0..100)?;
    let status = broker.terminate()?;
    assert_eq!(status.code(), Some(0));

    let broker = Launch::dev(&data).start()?;
    check_records(&broker, "t", 0..100)?;
    produce(&broker, "t", 100..200)?;
    check_records(&broker, "t", 0..200)
}

#[test]
fn sigkill_loses_no_acknowledged_record() -> Result<()> {
    let dir = scratch()?;
    let data = dir.path().join("data");
    for round in 0..5 {
        let broker = Launch::dev(&data).start()?;
        if round == 0 {
            broker.client_ok(&["topic", "create", "t", "--partitions", "1"], b"")?;
        }
        check_records(&broker, "t", 0..round * 100)?;
        produce(&broker, "t", round * 100..(round + 1) * 100)?;
        broker.kill()?;
    }
    let broker = Launch::dev(&data).start()?;
    check_records(&broker, "t", 0..500)
}

#[test]
fn producer_of_previous_cluster_is_rejected() -> Result<()> {
    let dir = scratch()?;
    let first = Launch::dev(&dir.path().join("first")).start()?;
    let address = first.grpc().to_owned();
    first.client_ok(&["topic", "create", "orders"], b"")?;
    let mut old = Command::new(quipu())
        .args(["produce", "orders"])
        .env("QUIPU_BROKER", &address)
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let mut input = old.stdin.take().context("its input is not piped")?;
    writeln!(input, "of the first cluster")?;
    while consume(&first, "orders", &[])?.is_empty() {
        ensure!(old.try_wait()?.is_none(), "the broker ended");
    }
    first.kill()?;

    let second = Launch::server(&dir.path().join("second"), 1, &address)
        .argument("--voters")
        .argument(&format!("1@{address}"))
        .start()?;
    second.client_ok(&["topic", "create", "orders"], b"")?;
    writeln!(input, "too late")?;
    drop(input);
    let refused = old.wait_with_output()?;
    let stderr = String::from_utf8(refused.stderr)?;
    ensure!(!refused.status.success(), "the request succeeded: {stderr}");
    ensure!(stderr.contains("restart the client"), "{stderr}");
    second.client_ok(&["produce", "orders"], b"of the second cluster\n")?;
    let records = consume(&second, "orders", &[])?;
    ensure!(values(&records) == ["of the second cluster"]);
    Ok(())
}

#[test]
fn data_directory_allows_one_process() -> Result<()> {
    let dir = scratch()?;
    let data = dir.path().join("data");
    let first = Launch::dev(&data).start()?;
    let refusal = refused(&data, dir.path())?;
    assert!(refusal.contains("in use"), "{refusal}");
    first.client_ok(&["topic", "create", "t", "--partitions", "1"], b"")?;
    Ok(())
}

#[test]
fn newer_data_format_is_rejected_unchanged() -> Result<()> {
    let dir = scratch()?;
    let data = dir.path().join("data");
    Launch::dev(&data).start()?.terminate()?;
    let format = data.join("FORMAT");
    let text = fs::read_to_string(&format)?;
    let (lines, _) = text
        .split_once("crc ")
        .context("there is no checksum at the end")?;
    let lines = lines.replacen("quipu 1", "quipu 1000000", 1);
    let crc = crc32fast::hash(lines.as_bytes());
    fs::write(&format, format!("{lines}crc {crc:08x}\n"))?;
    let before = fs::read(&format)?;
    let refusal = refused(&data, dir.path())?;
    assert!(
        refusal.contains("1000000") && refusal.contains("newer"),
        "{refusal}"
    );
    assert_eq!(fs::read(&format)?, before);
    Ok(())
}

/// Starts a broker that must reject its data directory, and returns its log.
fn refused(data: &Path, scratch: &Path) -> Result<String> {
    let mut broker = Launch::dev(data)
        .log(&scratch.join("refused.log"))
        .spawn()?;
    let status = broker.wait()?;
    let log = broker.log()?;
    ensure!(
        status.code() == Some(1),
        "the broker ended with {status}: {log}"
    );
    ensure!(!log.contains("panicked"), "{log}");
    Ok(log)
}

#[test]
fn user_errors_are_one_line() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    broker.client_ok(&["topic", "create", "t", "--partitions", "1"], b"")?;
    let mistakes: [(&[&str], &str); 7] = [
        (&["topic", "create", "t"], "t"),
        (&["topic", "create", "a/b"], "a/b"),
        (&["topic", "create", ".."], ".."),
        (
            &["topic", "create", "x", "--config", "no.such=1"],
            "no.such",
        ),
        (&["topic", "describe", "absent"], "absent"),
        (&["consume", "absent", "--from", "earliest"], "absent"),
        (
            &["consume", "t", "--partition", "7", "--from", "earliest"],
            "7",
        ),
    ];
    for (arguments, named) in mistakes {
        let output = broker.client(arguments, b"")?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{arguments:?}: {stderr}");
        assert_eq!(
            stderr.trim_end().lines().count(),
            1,
            "{arguments:?}: {stderr}"
        );
        assert!(stderr.contains(named), "{arguments:?}: {stderr}");
    }
    assert!(!broker.log()?.contains("panicked"));
    Ok(())
}

#[tokio::test]
async fn a_topic_is_usable_when_its_creation_is_refused_as_a_duplicate() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    let admin = crate::patient::connect(broker.grpc()).await?.admin();
    // The clients that lose the first race create the next topic while the broker is still busy.
    let create_and_use = async || {
        for (name, partitions) in [("large", 500), ("small", 1)] {
            let topic = NewTopic::new(name).partitions(partitions);
            if let Err(error) = admin.create_topic(topic).await {
                ensure!(error.is(ErrorReason::TopicAlreadyExists), error);
            }
        }
        Ok(admin.describe_topic("small").await?)
    };
    tokio::try_join!(create_and_use(), create_and_use(), create_and_use())?;
    Ok(())
}

#[test]
fn node_spreads_partitions_over_its_directories_and_needs_all_of_them() -> Result<()> {
    let dir = scratch()?;
    let [first, second, wal] = ["first", "second", "wal"].map(|name| dir.path().join(name));
    let option = |name: &str, path: &Path| format!("--{name}={}", path.display());
    let launch = || Launch::dev(&first).argument(&option("data-dir", &second));
    let topics = ["a", "b", "c", "d"];

    let broker = launch().start()?;
    for topic in topics {
        broker.client_ok(&["topic", "create", topic, "--partitions", "1"], b"")?;
        produce(&broker, topic, 0..100)?;
    }
    broker.kill()?;
    assert!(fs::read_dir(second.join("topics"))?.count() >= 2);
    let [backup, first_backup] = ["backup", "first-backup"].map(|name| dir.path().join(name));
    ensure!(
        Command::new("cp")
            .arg("-R")
            .args([&first, &first_backup])
            .status()?
            .success()
    );
    ensure!(
        Command::new("cp")
            .arg("-R")
            .args([&second, &backup])
            .status()?
            .success()
    );

    let broker = launch().argument(&option("wal-dir", &wal)).start()?;
    for topic in topics {
        produce(&broker, topic, 100..200)?;
    }
    broker.kill()?;
    assert_eq!(fs::read_dir(&wal)?.count(), 2);

    let refusal = |launch: Launch| -> Result<String> {
        let mut broker = launch.log(&dir.path().join("refusal.log")).spawn()?;
        ensure!(!broker.wait()?.success());
        broker.log()
    };
    let missing = refusal(Launch::dev(&first))?;
    assert!(missing.contains("needs its further directory"), "{missing}");
    let older = refusal(Launch::dev(&first).argument(&option("data-dir", &backup)))?;
    assert!(older.contains("backup is an older copy than"), "{older}");
    let older = refusal(Launch::dev(&first_backup).argument(&option("data-dir", &second)))?;
    assert!(
        older.contains("first-backup is an older copy than"),
        "{older}"
    );
    for (name, path, message) in [
        ("data-dir", first.join("inside"), "overlap"),
        ("data-dir", second.join("."), "give each directory once"),
        ("data-dir", wal.clone(), "is not empty"),
        (
            "wal-dir",
            second.join("wal"),
            "is inside the data directory",
        ),
    ] {
        let refused = refusal(launch().argument(&option(name, &path)))?;
        assert!(refused.contains(message), "{refused}");
    }
    let mistyped = dir.path().join("secnod");
    refusal(Launch::dev(&first).argument(&option("data-dir", &mistyped)))?;
    assert!(!mistyped.exists());

    let broker = launch().start()?;
    topics
        .iter()
        .try_for_each(|topic| check_records(&broker, topic, 0..200))
}

#[test]
fn a_command_that_hangs_fails_its_test() {
    let mut command = Command::new("sleep");
    let limit = std::time::Duration::from_millis(50);
    let error = quipu_tests::run_within(command.arg("1000"), b"", limit).unwrap_err();
    assert!(error.to_string().contains("did not end within"), "{error}");
}

#[test]
fn the_first_request_for_the_http_api_waits_for_the_start() -> Result<()> {
    let dir = scratch()?;
    let mut broker = Launch::dev(&dir.path().join("data")).spawn()?;
    // The port opens before the node has any routes.
    let answer = loop {
        match broker.get("/api/v1/topics", None) {
            Ok(answer) => break answer,
            Err(_) => ensure!(!broker.has_ended()?, "{}", broker.log()?),
        }
        std::thread::yield_now();
    };
    assert!(answer.contains(" 200 "), "{answer}");
    Ok(())
}
