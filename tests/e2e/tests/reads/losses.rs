//! The command line and the HTTP API return a whole range, or name what is lost and how to go on.

use anyhow::Result;
use quipu_tests::{Cluster, scratch};
use serde_json::{Value, json};

use crate::roles::fronts::{Fronts, eventually};

/// Writes one record for each timestamp. Its value is the timestamp.
fn produce(fronts: &Fronts, partition: u32, times: &[i64]) -> Result<()> {
    let line = |time| {
        format!(
            "{}\n",
            json!({"value": time, "timestamp": 1000 * 1000 * 1000 + time})
        )
    };
    let command = format!("produce t --format json --partition {partition}");
    fronts.pipe(&String::from_iter(times.iter().map(line)), &command)?;
    Ok(())
}

fn get(fronts: &Fronts, query: &str) -> Result<Value> {
    fronts.http(&format!("GET /api/v1/topics/t/{query}"), &Value::Null)
}

fn values(page: &Value) -> Vec<i64> {
    let records = page["records"].as_array().unwrap().iter();
    let text = |it: &Value| it["value"].to_string().trim_matches('"').parse().unwrap();
    records.map(text).collect()
}

fn cursor(page: &Value) -> &str {
    page["cursor"].as_str().unwrap()
}

fn assert_fails<T: std::fmt::Debug>(result: Result<T>, words: &[&str]) {
    let error = result.unwrap_err().to_string();
    assert!(words.iter().all(|it| error.contains(it)), "{error}");
}

#[test]
fn deleted_records_fail_each_read_until_it_skips_them() -> Result<()> {
    let dir = scratch()?;
    let fronts = Fronts::start(dir.path())?;
    fronts.cli("topic create t --partitions 1 --config retention.ms=-1")?;
    produce(&fronts, 0, &[1, 2, 3, 4])?;
    let first = get(&fronts, "records?limit=1")?;
    let commit = json!({"topic": "t", "cursor": cursor(&first)});
    fronts.http("POST /api/v1/groups/g/offsets", &commit)?;
    fronts.cli("topic delete-records t --partition 0 --before 2 --yes")?;
    let continued = format!("records?cursor={}", cursor(&first));
    for query in [
        "records?group=g",
        "records?from=1",
        "records?from=@1000000002",
        "search?from=@1000000002",
        &continued,
    ] {
        assert_fails(get(&fronts, query), &["deleted", "skip_deleted=true"]);
        let skipping = get(&fronts, &format!("{query}&skip_deleted=true"))?;
        assert_eq!(values(&skipping), [3, 4], "{query}");
    }
    for options in ["--from 1", "--from @1000000002", "--from 1 --merge-by-time"] {
        let command = format!("consume t --format raw {options}");
        assert_fails(fronts.cli(&command), &["deleted", "--skip-deleted"]);
        assert_eq!(fronts.cli(&format!("{command} --skip-deleted"))?, "3\n4\n");
    }
    assert_eq!(
        fronts.cli("consume t --format raw --from @1000000003")?,
        "3\n4\n"
    );
    Ok(())
}

#[test]
fn a_cursor_remembers_its_time_its_topic_and_its_partitions() -> Result<()> {
    let dir = scratch()?;
    let fronts = Fronts::start(dir.path())?;
    fronts.cli("topic create t --partitions 1 --config retention.ms=-1")?;
    produce(&fronts, 0, &[1, 5, 9, 2, 6])?;
    let range = get(&fronts, "search?from=@1000000005&before=@1000000007")?;
    assert_eq!(values(&range), [5, 6]);
    let first = get(&fronts, "records?from=@1000000005&limit=2")?;
    let rest = get(&fronts, &format!("records?cursor={}", cursor(&first)))?;
    assert_eq!([values(&first), values(&rest)].concat(), [5, 9, 6]);

    let end = get(&fronts, "records?from=latest")?;
    let next = format!("records?from=latest&cursor={}", cursor(&end));
    fronts.cli("topic alter t --partitions 2")?;
    produce(&fronts, 1, &[7])?;
    assert_eq!(values(&get(&fronts, &next)?), [7]);
    fronts.cli("topic delete t --yes")?;
    fronts.cli("topic create t --partitions 1")?;
    produce(&fronts, 0, &[1, 2, 3, 4, 5, 6])?;
    assert_fails(get(&fronts, &next), &["was deleted"]);
    Ok(())
}

#[test]
fn a_group_stops_at_the_gap_of_a_forced_recovery_and_a_new_reader_passes_it() -> Result<()> {
    let dir = scratch()?;
    let mut cluster = Cluster::start(dir.path().to_owned())?;
    cluster.turn_balance_off()?;
    let run = |cluster: &Cluster, line: &str, input: &str| {
        cluster.client_ok(&Vec::from_iter(line.split(' ')), input.as_bytes())
    };
    run(&cluster, "topic create t --partitions 1", "")?;
    run(&cluster, "produce t", "a\nb\n")?;
    run(&cluster, "consume t --group g --count 1", "")?;
    run(&cluster, "cluster status --wait 60s", "")?;
    for node in 1..=3 {
        cluster.take(node)?.terminate()?;
    }
    let data = cluster.data(1);
    let recover = format!(
        "cluster recover --lost 2,3 --yes --data-dir {}",
        data.display()
    );
    run(&cluster, &recover, "")?;
    cluster.start_node(1)?;
    eventually("the first write", || {
        run(&cluster, "produce t", "c\n").is_ok()
    });

    assert_eq!(run(&cluster, "consume t --format raw", "")?, "a\nb\nc\n");
    assert_eq!(
        run(&cluster, "consume t --format raw --from -2", "")?,
        "b\nc\n"
    );
    let group = "consume t --group g --format raw";
    let stopped = cluster.client(&Vec::from_iter(group.split(' ')), b"")?;
    let error = String::from_utf8(stopped.stderr)?;
    let advice = "group reset-offsets g --topic t --shift-by 0";
    assert!(
        error.contains("forced recovery") && error.contains(advice),
        "{error}"
    );
    assert_eq!(
        (stopped.status.code(), &stopped.stdout[..]),
        (Some(1), &b"b\n"[..])
    );
    run(&cluster, advice, "")?;
    assert_eq!(run(&cluster, group, "")?, "c\n");
    Ok(())
}

#[test]
fn an_exact_hour_of_an_ordered_month_fetches_no_more_than_its_offsets() -> Result<()> {
    const MINUTE: i64 = 60_000;
    let dir = scratch()?;
    let fronts = Fronts::start(dir.path())?;
    let any_time = format!("--config message.timestamp.after.max.ms={}", i64::MAX);
    fronts.cli(&format!(
        "topic create t --partitions 1 --config retention.ms=-1 {any_time}"
    ))?;
    let times = Vec::from_iter((0..30 * 24 * 60).map(|it| it * MINUTE));
    for day in times.chunks(24 * 60) {
        produce(&fronts, 0, day)?;
    }
    // A restart must not make the node read the month again.
    fronts.broker.terminate()?;
    let fronts = Fronts::start(dir.path())?;
    let from = 1_000_000_000 + 10_000 * MINUTE;
    let fetched = |option: &str| {
        let before = fronts.broker.metric("quipu_fetched_bytes_total")?;
        let to = from + 60 * MINUTE;
        let read = fronts.cli(&format!("consume t --from=@{from} --to=@{to} {option}"))?;
        assert_eq!(read.lines().count(), 60);
        anyhow::Ok(fronts.broker.metric("quipu_fetched_bytes_total")? - before)
    };
    let (exact, approximate) = (fetched("--exact-times")?, fetched("--approximate-times")?);
    println!("{exact} bytes, and {approximate} by offsets");
    assert!(exact > 0.0 && exact <= 1.2 * approximate);
    Ok(())
}

#[test]
fn a_group_reports_the_deleted_records_of_an_added_partition() -> Result<()> {
    let dir = scratch()?;
    let fronts = Fronts::start(dir.path())?;
    fronts.cli("topic create t --partitions 1")?;
    fronts.pipe("1\n", "produce t")?;
    let groups = ["first --from earliest", "last --from latest", "web"];
    let consume = |group: &str| fronts.cli(&format!("consume t --format raw --group {group}"));
    groups.iter().try_for_each(|it| consume(it).map(drop))?;
    fronts.cli("topic alter t --partitions 2")?;
    fronts.pipe("2\n3\n", "produce t --partition 1")?;
    assert_eq!(
        values(&get(&fronts, "records?group=web&from=latest")?),
        [2, 3]
    );

    fronts.cli("topic delete-records t --partition 1 --before 1")?;
    assert_fails(get(&fronts, "records?group=web"), &["skip_deleted"]);
    for group in &groups[..2] {
        assert_fails(consume(group), &["--shift-by 0"]);
    }
    fronts.cli("group reset-offsets first --topic t --shift-by 0")?;
    assert_eq!(consume(groups[0])?, "3\n");
    assert_eq!(consume("last --from latest --skip-deleted")?, "3\n");
    assert_eq!(consume("new")?.lines().count(), 2);
    Ok(())
}

#[test]
fn a_read_refuses_a_bound_that_it_would_ignore() -> Result<()> {
    let dir = scratch()?;
    let fronts = Fronts::start(dir.path())?;
    fronts.cli("topic create t --partitions 1")?;
    assert_fails(
        get(&fronts, "records?before=1"),
        &["no parameter", "before"],
    );
    assert_fails(get(&fronts, "search?to=1"), &["no parameter", "to"]);
    assert_fails(
        get(&fronts, "download?from=@-1h&before=@-2h"),
        &["later than"],
    );
    Ok(())
}
