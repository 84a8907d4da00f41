//! Tests `quipu consume --where`, CSV and several topics.

use std::fs;

use anyhow::Result;
use quipu_tests::{Launch, scratch};

#[test]
fn conditions_select_decoded_records_and_keep_their_bytes() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    let run = |line: &str, input: &str| {
        broker.client_ok(&Vec::from_iter(line.split(' ')), input.as_bytes())
    };
    let schema = dir.path().join("order.avsc");
    fs::write(
        &schema,
        r#"{"type":"record","name":"O","fields":[{"name":"n","type":"long"}]}"#,
    )?;
    run("topic create orders --partitions 3", "")?;
    run(
        &format!("schema register orders-value {}", schema.display()),
        "",
    )?;
    // The times run backwards, so the last record of a key is not its newest one.
    let line = |n: u64| {
        let time = 1_798_000_000_000 - n;
        format!(
            "{{\"key\":\"k{}\",\"value\":{{\"n\":{n}}},\"timestamp\":{time}}}\n",
            n % 7
        )
    };
    run(
        "produce orders --format json --encode",
        &String::from_iter((0..5000).map(line)),
    )?;

    let raw = |options: &str| {
        run(
            &format!("consume orders --decode --format raw {options}"),
            "",
        )
    };
    assert_eq!(
        raw("--where n>=10 --where n<20 --where key=k3")?,
        "{\"n\":10}\n{\"n\":17}\n"
    );
    assert_eq!(raw("--where key=k3 --last 1")?, "{\"n\":4994}\n");
    assert_eq!(raw("--where n=3 --last 2")?, "{\"n\":3}\n");
    assert_eq!(raw("--where key=k3 --where n>4000 -n 1")?, "{\"n\":4007}\n");
    let stored = run("consume orders --where n=1 --format raw", "")?;
    assert_eq!(stored, "\0\0\0\0\x01\x02\n");
    for refused in ["--where n", "--where n=1 --group g"] {
        assert!(raw(refused).is_err(), "{refused}");
    }
    Ok(())
}

#[test]
fn several_topics_are_read_as_text_and_as_csv() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    let run = |line: &str, input: &str| {
        broker.client_ok(&Vec::from_iter(line.split(' ')), input.as_bytes())
    };
    for (topic, value) in [("a", "=1+1\n"), ("b", "two\n")] {
        run(&format!("topic create {topic} --partitions 1"), "")?;
        run(&format!("produce {topic}"), value)?;
    }
    let text = run("consume a b a", "")?;
    let mut lines = Vec::from_iter(text.lines());
    lines.sort_unstable();
    assert_eq!(lines, ["a\t0\t0\t-\t=1+1", "b\t0\t0\t-\ttwo"]);
    assert_eq!(run("consume a b --follow -n 2", "")?.lines().count(), 2);
    let csv = run("consume a --format csv", "")?;
    assert!(
        csv.starts_with("\u{feff}topic,") && csv.ends_with(",,\"'=1+1\",\r\n"),
        "{csv}"
    );
    Ok(())
}
