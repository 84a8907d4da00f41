//! Tests reads and appends by key on the command line and over HTTP, and searches with the index.

use anyhow::{Context, Result};
use quipu_client::partition_for_key;
use quipu_tests::{Broker, run};
use serde_json::{Value, json};

use super::{apply::start, shell::Shell};
use crate::roles::fronts::{eventually, exchange};

const INDEX: &str = "--config quipu.key.index.enable=true";
const FIRST_TIME: u64 = 1_798_000_000_000;

struct Response {
    status: u16,
    etag: Option<String>,
    body: String,
}

impl Response {
    fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap()
    }

    fn values(&self) -> Vec<Value> {
        let records = self.json()["records"].take();
        let records = records.as_array().expect(&self.body).iter();
        records.map(|it| it["value"].clone()).collect()
    }
}

/// With HTTP/1.0, a download has no chunks.
fn request(
    broker: &Broker,
    method: &str,
    path: &str,
    headers: &str,
    body: &str,
) -> Result<Response> {
    let head = format!("{method} /api/v1/topics/{path} HTTP/1.0\r\nHost: localhost\r\n{headers}");
    let text = format!("{head}Content-Length: {}\r\n\r\n{body}", body.len());
    let text = exchange(broker.http(), &text)?;
    let (head, body) = text.split_once("\r\n\r\n").context("no body")?;
    Ok(Response {
        status: head.split(' ').nth(1).context("no status")?.parse()?,
        etag: head
            .lines()
            .find_map(|it| Some(it.strip_prefix("etag: ")?.to_owned())),
        body: body.to_owned(),
    })
}

fn get(broker: &Broker, path: &str) -> Result<Response> {
    request(broker, "GET", path, "", "")
}

/// A node adds the routes of its console after it has become ready.
fn await_api(broker: &Broker, topic: &str) {
    eventually("the start of the API", || {
        get(broker, topic).is_ok_and(|it| it.status == 200)
    });
}

#[test]
fn http_appends_only_if_the_etag_still_holds() -> Result<()> {
    let (shell, broker) = start()?;
    shell.ok("topic create w --partitions 3")?;
    await_api(&broker, "w");
    let key = "w/keys/eu%2Fada";
    let post = |headers: &str, body| request(&broker, "POST", key, headers, body);
    let if_match = |it: &Response| format!("If-Match: {}\r\n", it.etag.as_deref().unwrap());
    let (one, two) = (r#"{"value":"a"}"#, r#"[{"value":"b"},{"value":"c"}]"#);

    let empty = get(&broker, &format!("{key}?last=true"))?;
    assert!(empty.values().is_empty());
    let opened = post("If-None-Match: *\r\n", one)?;
    assert_eq!(opened.status, 200, "{}", opened.body);
    for stale in ["If-None-Match: *\r\n", &if_match(&empty)] {
        let refused = post(stale, one)?;
        assert_eq!(refused.status, 412, "{}", refused.body);
        assert_eq!(refused.json()["conflict_offset"], 0);
        assert_eq!(refused.json()["may_have_happened"], false);
    }

    let headers = if_match(&opened) + "Idempotency-Key: seven\r\n";
    for is_repetition in [false, true] {
        let stored = post(&headers, two)?.json();
        assert_eq!(stored["offset"], 1, "{stored}");
        assert_eq!(stored["duplicate"], is_repetition);
    }
    let all = get(&broker, key)?;
    assert_eq!(all.values(), ["a", "b", "c"]);
    assert_eq!(all.json()["records"][0]["key"], "eu/ada");
    assert_eq!(get(&broker, &format!("{key}?last=true"))?.values(), ["c"]);
    let from = format!("{key}?from={}", opened.json()["cursor"].as_str().unwrap());
    assert_eq!(get(&broker, &from)?.values(), ["b", "c"]);

    for (headers, body, status) in [
        ("", one, 428),
        ("If-Match: *\r\n", one, 400),
        ("If-None-Match: \"3\"\r\n", one, 400),
        ("If-Match: \"3\"\r\nIf-None-Match: *\r\n", one, 400),
        (
            "If-Match: \"3\"\r\n",
            r#"{"value":"d"} {"key":"bob","value":"e"}"#,
            400,
        ),
    ] {
        assert_eq!(post(headers, body)?.status, status, "{headers}{body}");
    }
    assert_eq!(get(&broker, key)?.values(), ["a", "b", "c"]);
    assert_eq!(
        get(&broker, &format!("{key}?last=true&from=1"))?.status,
        400
    );

    shell.ok("topic delete w --yes")?;
    shell.ok("topic create w --partitions 3")?;
    assert_eq!(post(&if_match(&empty), one)?.status, 404);
    assert_eq!(get(&broker, &from)?.status, 404);
    Ok(())
}

#[test]
fn the_command_line_takes_an_etag_as_http_prints_it() -> Result<()> {
    let (shell, broker) = start()?;
    shell.ok("topic create w --partitions 1")?;
    await_api(&broker, "w");
    let etag = get(&broker, "w/keys/ada")?.etag.context("no ETag")?;
    assert!(etag.starts_with('"'), "{etag}");
    broker.client_ok(
        &["key", "append", "w", "ada", "--unchanged-since", &etag],
        b"a\n",
    )?;
    let read = broker.client_ok(&["key", "read", "w", "ada", "--from", &etag], b"")?;
    assert!(read.contains("ada\ta"), "{read}");
    Ok(())
}

#[test]
fn only_a_conflict_ends_an_append_with_status_3() -> Result<()> {
    let (shell, _broker) = start()?;
    shell.ok("topic create w --partitions 1")?;
    let status = |input: &str, line: &str| {
        let output = run(&mut shell.command(line)?, input.as_bytes())?;
        anyhow::Ok(output.status.code())
    };
    shell.pipe("a\n", "key append w ada --no-record")?;
    assert_eq!(status("b\n", "key append w ada --no-record")?, Some(3));
    let last: Value = serde_json::from_str(&shell.ok("key read w ada --last --json")?)?;
    assert_eq!(last["records"][0]["value"], "a");

    let append = format!(
        "key append w ada --unchanged-since {}",
        last["cursor"].as_str().unwrap()
    );
    shell.pipe("x\n", "key append w bob --no-record")?;
    for expected in [
        "record(s) stored from offset 2",
        "already stored from offset 2",
    ] {
        let output = shell.pipe("b\nc\n", &format!("{append} --id seven"))?;
        assert!(output.contains(expected), "{output}");
    }
    assert_eq!(status("d\n", &append)?, Some(3));
    assert_eq!(status("d\n", "key append none ada --no-record")?, Some(1));
    assert_eq!(status("", "key append w eve --no-record")?, Some(1));
    shell.pipe(
        r#"{"value":null}"#,
        "key append w ada --unchanged-since 4 --format json",
    )?;
    shell.prints(
        "key read w ada",
        "0\t0\tada\ta\n0\t2\tada\tb\n0\t3\tada\tc\n0\t4\tada\t-\ncursor: 5@",
    )?;

    shell.ok("topic delete-records w --partition 0 --before 3 --yes")?;
    shell.refuses("key read w ada --from 1", "deleted")?;
    shell.prints(
        "key read w ada --from 1 --skip-deleted --format raw",
        "c\n\ncursor: 5@",
    )
}

#[test]
fn a_history_of_several_pages_is_printed_in_full() -> Result<()> {
    let (shell, _broker) = start()?;
    let shape = "--keys 2 --records-per-key 30 --record-size 100KiB";
    shell.ok(&format!("bench keys fill {shape}"))?;
    let printed = shell.ok("key read bench-keys 00000001 --format json")?;
    assert_eq!(printed.lines().filter(|it| it.starts_with('{')).count(), 30);
    for operation in ["history", "last", "command"] {
        shell.prints(
            &format!("bench keys {operation} {shape} --tasks 3 --duration 200ms"),
            "p99",
        )?;
    }
    Ok(())
}

/// Writes the same records to both topics. Some of the key `ada` are not in its partition.
fn write_both(shell: &Shell, numbers: std::ops::Range<u64>, partitions: u32) -> Result<()> {
    let line = |n: u64| {
        let key = if n.is_multiple_of(50) {
            "ada".to_owned()
        } else {
            format!("k{}", n % 7)
        };
        let partition = match n % 200 {
            0 => (n / 200) as u32 % partitions,
            _ => partition_for_key(key.as_bytes(), partitions),
        };
        // A few records are late.
        let timestamp = FIRST_TIME + n - if n % 350 == 300 { 290 } else { 0 };
        let value = json!({ "n": n, "padding": "x".repeat(200) });
        let record =
            json!({ "key": key, "partition": partition, "timestamp": timestamp, "value": value });
        format!("{record}\n")
    };
    let lines: String = numbers.map(line).collect();
    for topic in ["scanned", "indexed"] {
        let options = "--format json --keep-partitions --batch-bytes 4KiB";
        shell.pipe(&lines, &format!("produce {topic} {options}"))?;
    }
    Ok(())
}

fn sorted_lines(text: &str) -> Vec<String> {
    let mut lines = Vec::from_iter(
        text.replace("indexed", "scanned")
            .lines()
            .map(str::to_owned),
    );
    lines.sort_unstable();
    lines
}

/// Repeats the steps of a search until its end.
fn search(broker: &Broker, topic: &str, query: &str) -> Result<Vec<String>> {
    let (mut found, mut cursor) = (Vec::new(), String::new());
    loop {
        let step = get(broker, &format!("{topic}/search?{query}{cursor}"))?;
        found.extend(step.values().iter().map(Value::to_string));
        match step.json()["cursor"].as_str() {
            Some(next) => cursor = format!("&cursor={next}"),
            None => return Ok(sorted_lines(&found.join("\n"))),
        }
    }
}

fn compare_searches(shell: &Shell, broker: &Broker, matches: usize) -> Result<()> {
    let (early, late) = (FIRST_TIME + 280, FIRST_TIME + 2520);
    let times = format!("--from @{early} --to @{late}");
    let approximate = format!("{times} --approximate-times");
    for options in [
        "",
        "--last 7",
        "--from -300",
        "--to 400",
        "--where n>999",
        &times,
        &approximate,
    ] {
        let consume = |topic| shell.ok(&format!("consume {topic} --where key=ada {options}"));
        let scanned = sorted_lines(&consume("scanned")?);
        assert!(!scanned.is_empty() && (!options.is_empty() || scanned.len() == matches));
        assert_eq!(sorted_lines(&consume("indexed")?), scanned, "{options}");
    }
    for range in [
        "",
        "&from=earliest",
        &format!("&from=@{early}&before=@{late}"),
    ] {
        let query = format!("where=key%3Dada{range}");
        let scanned = search(broker, "scanned", &query)?;
        assert!(range.contains('@') || scanned.len() == matches);
        assert_eq!(search(broker, "indexed", &query)?, scanned, "{query}");
        let download = |topic| anyhow::Ok(get(broker, &format!("{topic}/download?{query}"))?.body);
        assert_eq!(
            sorted_lines(&download("indexed")?),
            sorted_lines(&download("scanned")?)
        );
    }
    Ok(())
}

#[test]
fn a_search_with_the_index_finds_what_a_scan_finds_in_all_partitions() -> Result<()> {
    let (shell, broker) = start()?;
    shell.ok("topic create scanned --partitions 2")?;
    shell.ok(&format!("topic create indexed --partitions 2 {INDEX}"))?;
    await_api(&broker, "indexed");
    write_both(&shell, 0..6000, 2)?;
    compare_searches(&shell, &broker, 120)?;

    let home = partition_for_key(b"ada", 2);
    let fetched = |topic| {
        let total = || broker.metric("quipu_topic_fetched_bytes_total");
        let before = total()?;
        for options in ["", "--last 1000"] {
            shell.ok(&format!("consume {topic} --where key=ada {options}"))?;
        }
        search(&broker, topic, "where=key%3Dada")?;
        anyhow::Ok(total()? - before)
    };
    let (scanned, indexed) = (fetched("scanned")?, fetched("indexed")?);
    assert!(
        indexed * 4.0 < scanned,
        "{indexed} bytes, and {scanned} for scans"
    );

    let more = (3..)
        .find(|it| partition_for_key(b"ada", *it) != home)
        .unwrap();
    for topic in ["scanned", "indexed"] {
        shell.ok(&format!("topic alter {topic} --partitions {more} --yes"))?;
    }
    write_both(&shell, 6000..7000, more)?;
    compare_searches(&shell, &broker, 140)
}
