//! Tests interrupted commands, and the backup and restoration of a topic with the command line.

mod apply;
mod bench;
mod bundle;
mod existing;
mod housekeeping;
mod input;
mod keys;
mod leaks;
mod names;
mod offsets;
mod pipes;
mod profiles;
mod redrive;
mod schemas;
mod search;
mod shared_groups;
mod shell;
mod transactions;

use std::{
    io::{BufRead, BufReader, Read, Write},
    os::unix::process::ExitStatusExt,
    process::{Child, Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use quipu_tests::{Broker, Launch, quipu, scratch};
use serde_json::Value;

const SIGINT: i32 = 2;
const SIGTERM: i32 = 15;

fn spawn(broker: &Broker, arguments: &[&str]) -> Result<Child> {
    let child = Command::new(quipu())
        .args(arguments)
        .env("QUIPU_BROKER", broker.grpc())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    Ok(child)
}

fn send(signal: i32, child: &Child) -> Result<()> {
    let (signal, pid) = (format!("-{signal}"), child.id().to_string());
    let status = Command::new("kill").args([signal, pid]).status()?;
    ensure!(status.success(), "the process has already ended");
    Ok(())
}

fn json(text: &str) -> Result<Vec<Value>> {
    text.lines()
        .map(|line| serde_json::from_str(line).with_context(|| line.to_owned()))
        .collect()
}

/// Writes records of 1 kB to a topic. The callers write more than a pipe can buffer.
fn fill(broker: &Broker, topic: &str, records: usize) -> Result<()> {
    let lines = format!("{}\n", "x".repeat(1000)).repeat(records);
    broker.client_ok(&["produce", topic], lines.as_bytes())?;
    Ok(())
}

#[test]
fn sigterm_stops_consume_during_output() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    broker.client_ok(&["topic", "create", "t"], b"")?;
    fill(&broker, "t", 1000)?;
    let mut child = spawn(&broker, &["consume", "t", "--follow"])?;
    let mut output = BufReader::new(child.stdout.take().context("stdout")?);
    // The rest does not fit into the pipe, so the command is blocked while writing its output.
    output.read_line(&mut String::new())?;
    // Do not use SIGINT here: background jobs of a shell ignore it, and the command would inherit
    // this.
    send(SIGTERM, &child)?;
    assert_eq!(child.wait()?.signal(), Some(SIGTERM));
    Ok(())
}

#[test]
fn interrupted_member_commits_and_leaves() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    broker.client_ok(&["topic", "create", "t"], b"")?;
    fill(&broker, "t", 3000)?;
    let group = ["consume", "t", "--group", "g", "--format", "json"];
    let mut child = spawn(&broker, &[&group[..], &["--follow"]].concat())?;
    let mut output = BufReader::new(child.stdout.take().context("stdout")?);
    let mut first = String::new();
    output.read_line(&mut first)?;
    send(SIGINT, &child)?;
    let mut rest = String::new();
    output.read_to_string(&mut rest)?;
    assert_eq!(child.wait()?.signal(), Some(SIGINT));

    let described = broker.client_ok(&["group", "describe", "g", "--json"], b"")?;
    let described = &json(&described)?[0];
    assert_eq!(described["members"], Value::Array(Vec::new()));
    let later = broker.client_ok(&group, b"")?;
    let records = json(&(first + &rest + &later))?;
    let offsets = records
        .iter()
        .filter_map(|record| record["offset"].as_u64());
    assert!(offsets.eq(0..3000), "a record is missing or duplicated");
    Ok(())
}

#[test]
fn member_does_not_wait_for_the_end_of_a_deleted_topic() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    broker.client_ok(&["topic", "create", "t"], b"")?;
    fill(&broker, "t", 3000)?;
    let mut child = spawn(&broker, &["consume", "t", "--group", "g"])?;
    let mut output = BufReader::new(child.stdout.take().context("stdout")?);
    output.read_line(&mut String::new())?;
    broker.client_ok(&["topic", "delete", "t", "--yes"], b"")?;
    broker.client_ok(&["topic", "create", "t"], b"")?;
    output.read_to_string(&mut String::new())?;
    let ended = child.wait_with_output()?;
    let error = String::from_utf8(ended.stderr)?;
    assert!(
        !ended.status.success() && error.contains("created again"),
        "{error}"
    );
    Ok(())
}

#[test]
fn interrupt_stops_produce_waiting_for_input() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    broker.client_ok(&["topic", "create", "t"], b"")?;
    let mut child = spawn(&broker, &["produce", "t"])?;
    let mut input = child.stdin.take().context("stdin")?;
    writeln!(input, "first")?;
    // When the record can be consumed, the command is waiting for the next line.
    broker.client_ok(&["consume", "t", "--follow", "--count", "1"], b"")?;
    send(SIGINT, &child)?;
    let output = child.wait_with_output()?;
    assert_eq!(output.status.signal(), Some(SIGINT));
    let message = String::from_utf8(output.stderr)?;
    assert!(message.contains("line 2"), "{message}");
    Ok(())
}

#[test]
fn consume_stops_when_output_is_closed() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    broker.client_ok(&["topic", "create", "t"], b"")?;
    broker.client_ok(&["produce", "t"], b"only\n")?;
    for arguments in [&["--follow"][..], &["--follow", "--group", "g"]] {
        let mut child = spawn(&broker, &[&["consume", "t"][..], arguments].concat())?;
        let mut output = BufReader::new(child.stdout.take().context("stdout")?);
        output.read_line(&mut String::new())?;
        drop(output);
        assert_eq!(child.wait()?.code(), Some(0));
    }
    Ok(())
}

#[test]
fn topic_is_restored_from_backup() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    for topic in ["original", "copy"] {
        broker.client_ok(&["topic", "create", topic, "--partitions", "3"], b"")?;
    }
    let produce = ["produce", "original", "--format", "json"];
    let input = concat!(
        r#"{"key":"ada","value":"buys a loom","timestamp":1700000000000}"#,
        "\n",
        r#"{"key":"bob","value":"line\nbreak","headers":[{"key":"a","value":"1"},{"key":"a","value":null}]}"#,
        "\n",
        r#"{"key_base64":"/wA=","value_base64":"AAH/","headers":[{"key":"b","value_base64":"/w=="}]}"#,
        "\n",
        r#"{"key":"ada","value":null}"#,
        "\n",
        r#"{"partition":2,"value":""}"#,
    );
    broker.client_ok(&produce, input.as_bytes())?;
    let backup = broker.client_ok(&["consume", "original", "--format", "json"], b"")?;
    let restore = ["produce", "copy", "--format", "json", "--keep-partitions"];
    broker.client_ok(&restore, backup.as_bytes())?;
    let copy = broker.client_ok(&["consume", "copy", "--format", "json"], b"")?;
    let by_place = |text: &str| -> Result<Vec<Value>> {
        let mut records = json(text)?;
        for record in &mut records {
            record["topic"].take();
        }
        records.sort_by_key(|record| (record["partition"].as_u64(), record["offset"].as_u64()));
        Ok(records)
    };
    let records = by_place(&backup)?;
    assert_eq!(records.len(), 5);
    assert_eq!(by_place(&copy)?, records);
    let tombstone = |record: &&Value| record["key"] == "ada" && record["value"].is_null();
    assert_eq!(records.iter().filter(tombstone).count(), 1);
    Ok(())
}

#[test]
fn the_offsets_of_another_topic_with_the_same_name_get_a_warning() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    let file = dir.path().join("offsets.json").display().to_string();
    let reset = |option| {
        let output = broker.client(&["group", "reset-offsets", "g", option, &file], b"")?;
        ensure!(output.status.success(), "{output:?}");
        Ok(String::from_utf8(output.stderr)?.contains("another topic"))
    };
    broker.client_ok(&["topic", "create", "t"], b"")?;
    broker.client_ok(&["produce", "t"], b"a\nb\nc\n")?;
    broker.client_ok(&["consume", "t", "--group", "g"], b"")?;
    assert!(!reset("--to-file")? && !reset("--from-file")?);
    broker.client_ok(&["topic", "delete", "t", "--yes"], b"")?;
    broker.client_ok(&["topic", "create", "t"], b"")?;
    broker.client_ok(&["produce", "t"], b"a\nb\nc\n")?;
    assert!(reset("--from-file")?);
    Ok(())
}

#[test]
fn a_group_from_the_latest_record_reads_a_partition_that_was_added_while_it_stopped() -> Result<()>
{
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    let run = |line: &str, input: &[u8]| broker.client_ok(&Vec::from_iter(line.split(' ')), input);
    let consume = "consume t --group g --from latest --format raw";
    run("topic create t --partitions 1", b"")?;
    run("produce t", b"old\n")?;
    assert_eq!(run(consume, b"")?, "");
    run("topic alter t --partitions 2", b"")?;
    run("produce t --partition 1", b"new\n")?;
    assert_eq!(run(consume, b"")?, "new\n");
    Ok(())
}

#[test]
fn failed_produce_reports_line_number() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    broker.client_ok(&["topic", "create", "t"], b"")?;
    let input = b"{\"value\":\"a\"}\n{\"value\":\"b\"}\n{\"vlaue\":\"c\"}\n{\"value\":\"d\"}\n";
    let output = broker.client(&["produce", "t", "--format", "json"], input)?;
    let message = String::from_utf8(output.stderr)?;
    assert_eq!(output.status.code(), Some(1), "{message}");
    assert!(message.contains("line 3"), "{message}");
    let stored = broker.client_ok(&["consume", "t", "--format", "raw"], b"")?;
    assert_eq!(stored, "a\nb\n");
    Ok(())
}

#[test]
fn last_records_are_merged_by_timestamp() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    broker.client_ok(&["topic", "create", "t", "--partitions", "3"], b"")?;
    let line = |n: u64| {
        let (partition, timestamp) = (n % 3, 1_700_000_000_000 + n);
        format!(r#"{{"partition":{partition},"timestamp":{timestamp},"value":"{n}"}}"#) + "\n"
    };
    let lines: String = (0..30).map(line).collect();
    let produce = ["produce", "t", "--format", "json", "--keep-partitions"];
    broker.client_ok(&produce, lines.as_bytes())?;
    let last = broker.client_ok(&["consume", "t", "--last", "4", "--format", "raw"], b"")?;
    assert_eq!(last, "26\n27\n28\n29\n");
    let since = ["consume", "t", "--from", "@-1h", "--format", "raw"];
    assert_eq!(broker.client_ok(&since, b"")?, "");
    Ok(())
}

#[test]
fn dlq_list_rejects_other_topics() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    broker.client_ok(&["topic", "create", "orders"], b"")?;
    broker.client_ok(&["produce", "orders"], b"an order\n")?;
    let listed = broker.client_ok(&["dlq", "list", "orders", "--group", "g"], b"")?;
    assert_eq!(listed, "");
    for wrong in [&["orders"][..], &["absent"], &["absent", "--group", "g"]] {
        let output = broker.client(&[&["dlq", "list"][..], wrong].concat(), b"")?;
        assert_eq!(output.status.code(), Some(1), "{wrong:?}");
    }
    Ok(())
}

#[test]
fn port_of_other_protocol_is_reported() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    for address in [broker.kafka(), broker.http()] {
        let output = broker.client(&["topic", "list", "--broker", address], b"")?;
        let message = String::from_utf8(output.stderr)?;
        assert_eq!(output.status.code(), Some(1), "{message}");
        assert!(message.contains("gRPC port"), "{message}");
    }
    Ok(())
}

#[test]
fn missing_key_separator_is_reported() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    broker.client_ok(&["topic", "create", "t"], b"")?;
    for (input, warns) in [("a\tb\nc\n", false), ("a b\n", true)] {
        let produce = ["produce", "t", "--key-separator", r"\t"];
        let message = String::from_utf8(broker.client(&produce, input.as_bytes())?.stderr)?;
        assert_eq!(message.contains("key separator"), warns, "{message}");
    }
    Ok(())
}

#[test]
fn completions_and_manual_name_the_commands() -> Result<()> {
    let output = Command::new(quipu())
        .args(["completions", "bash"])
        .output()?;
    assert!(String::from_utf8(output.stdout)?.contains("--key-separator"));
    let dir = scratch()?;
    Command::new(quipu()).arg("man").arg(dir.path()).output()?;
    assert!(dir.path().join("quipu-consume.1").exists());
    Ok(())
}

#[test]
fn member_warns_about_missing_topic() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    let mut child = spawn(&broker, &["consume", "absent", "--group", "g", "--follow"])?;
    let errors = BufReader::new(child.stderr.take().context("stderr")?);
    let (sender, first_line) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(errors.lines().next()));
    let line = first_line.recv_timeout(std::time::Duration::from_secs(60));
    child.kill()?;
    child.wait()?;
    let line = line?.context("the command has ended")??;
    assert!(line.contains("the topic does not exist"), "{line}");
    Ok(())
}
