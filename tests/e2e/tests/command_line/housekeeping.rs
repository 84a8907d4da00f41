//! Tests the commands that find and delete what is no longer needed.

use std::time::UNIX_EPOCH;

use anyhow::Result;
use quipu_tests::{Broker, Launch, scratch};
use serde_json::Value;

const DAY_MS: u64 = 86_400_000;

fn run(broker: &Broker, line: &str) -> Result<String> {
    broker.client_ok(&Vec::from_iter(line.split(' ')), b"")
}

/// Creates a topic with a record of each age in each of its two partitions.
fn fill(broker: &Broker, topic: &str, now: u64, days: &[u64]) -> Result<()> {
    run(
        broker,
        &format!("topic create {topic} --partitions 2 --config retention.ms=-1"),
    )?;
    let lines = days.iter().flat_map(|days| {
        let time = now - days * DAY_MS;
        [0, 1]
            .map(|it| format!("{{\"value\":\"{days}\",\"partition\":{it},\"timestamp\":{time}}}\n"))
    });
    broker.client_ok(
        &["produce", topic, "--format", "json", "--keep-partitions"],
        String::from_iter(lines).as_bytes(),
    )?;
    Ok(())
}

#[test]
fn records_are_deleted_by_time_only_after_a_confirmation() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    fill(
        &broker,
        "t",
        UNIX_EPOCH.elapsed()?.as_millis() as u64,
        &[30, 20, 5, 25, 0],
    )?;
    let delete = |options: &str| {
        run(
            &broker,
            &format!("topic delete-records t --before {options}"),
        )
    };
    let left = || run(&broker, "consume t --partition 1 --format raw");
    let plan = delete("@-7d --dry-run")?;
    assert!(
        plan.contains("loses 4 record(s)") && plan.ends_with("and keeps 6\n"),
        "{plan}"
    );
    for refused in ["@-7d", "latest", "2 --yes", "@2099-01-01 --yes"] {
        assert!(delete(refused).is_err(), "{refused}");
    }
    assert_eq!(left()?, "30\n20\n5\n25\n0\n");
    delete("@-7d --yes")?;
    assert_eq!(left()?, "5\n25\n0\n");
    delete("latest --yes")?;
    assert_eq!(run(&broker, "consume t")?, "");
    Ok(())
}

#[test]
fn unused_topics_are_found_and_deleted_together() -> Result<()> {
    let (dir, now) = (scratch()?, UNIX_EPOCH.elapsed()?.as_millis() as u64);
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    for (topic, days) in [
        ("test-old", &[90, 40, 60][..]),
        ("test-empty", &[]),
        ("read", &[]),
        ("queued", &[]),
        ("emptied", &[1]),
    ] {
        fill(&broker, topic, now, days)?;
    }
    run(
        &broker,
        "group reset-offsets reader --topic read --to latest",
    )?;
    run(&broker, "queue create queued --group workers")?;
    run(&broker, "topic alter test-old --config quipu.team=payments")?;
    assert!(run(&broker, "topic list")?.contains("payments"));

    run(
        &broker,
        "topic delete-records emptied --before latest --yes",
    )?;

    let unused = |broker: &Broker, time: &str| {
        let listed = run(broker, &format!("topic list --unused {time} --json"))?;
        let listed: Vec<Value> = serde_json::from_str(&listed)?;
        let each = listed.iter().map(|it| {
            let name = it["name"].as_str().unwrap_or_default();
            (name.to_owned(), it["last_record_ms"].as_u64())
        });
        anyhow::Ok(Vec::from_iter(each))
    };
    // The old timestamps have just been written.
    assert_eq!(unused(&broker, "30d")?, [("test-empty".to_owned(), None)]);
    let old = ("test-old".to_owned(), Some(now - 40 * DAY_MS));
    let since_then = unused(&broker, "1ms")?;
    assert!(since_then.contains(&old), "{since_then:?}");
    assert!(since_then.iter().all(|it| it.0 != "queued"));

    assert_eq!(
        run(&broker, "topic delete --match test-* --dry-run")?
            .matches("would delete topic")
            .count(),
        2
    );
    for refused in ["--match test-*", "test-* --yes", "test-old missing --yes"] {
        assert!(
            run(&broker, &format!("topic delete {refused}")).is_err(),
            "{refused}"
        );
    }
    let count = || {
        anyhow::Ok(
            run(&broker, "topic describe --match * --json")?
                .lines()
                .count(),
        )
    };
    assert_eq!(count()?, 5);
    run(&broker, "topic delete --match test-* --yes")?;
    assert_eq!(count()?, 3);
    Ok(())
}
