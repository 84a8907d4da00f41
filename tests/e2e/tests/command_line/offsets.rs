//! Tests files of offsets.

use anyhow::Result;

use super::shell::Shell;

#[test]
fn offsets_fit_another_topic_only_if_it_has_the_same_records() -> Result<()> {
    let mut shell = Shell::new()?;
    let broker = shell.start("data")?;
    shell.export("QUIPU_BROKER", broker.grpc());
    let replace_topic = |first: u64| {
        let line =
            |it| format!("{{\"value\":\"{it}\",\"timestamp\":\"2026-01-01T00:00:{it:02}Z\"}}\n");
        shell.ok("topic delete t")?;
        shell.ok("topic create t --config retention.ms=-1")?;
        let records: String = (first..first + 10).map(line).collect();
        shell.pipe(&records, "produce t --format json")
    };
    shell.ok("topic create t")?;
    replace_topic(0)?;
    for (file, count) in [("middle", 4), ("end", 6)] {
        shell.ok(&format!("consume t --group g --count {count}"))?;
        shell.ok(&format!("group reset-offsets g --to-file {file}"))?;
    }
    let restore = "group reset-offsets g --from-file middle";
    assert!(!shell.ok(restore)?.contains("warning"));
    let next = || shell.ok("consume t --group g --count 1 --format raw");

    // A restore has a new id and the same offsets.
    replace_topic(0)?;
    shell.prints(restore, "another topic")?;
    assert!(next()?.starts_with('4'));

    // A copy of a trimmed topic starts at offset 0.
    replace_topic(3)?;
    shell.refuses("group reset-offsets g --from-file end", "at offset 9")?;
    let advice = "--topic t --partition 0 --to @2026-01-01T00:00:04.000Z";
    shell.refuses(restore, advice)?;
    shell.ok(&format!("group reset-offsets g {advice}"))?;
    assert!(next()?.starts_with('4'));
    shell.prints(&format!("{restore} --force"), "another topic")?;
    assert!(next()?.starts_with('7'));
    Ok(())
}

#[test]
fn offsets_pass_through_standard_output_and_input() -> Result<()> {
    let mut shell = Shell::new()?;
    let broker = shell.start("data")?;
    shell.export("QUIPU_BROKER", broker.grpc());
    shell.ok("topic create t")?;
    shell.pipe("a\nb\nc\n", "produce t")?;
    shell.ok("group reset-offsets g --topic t --to 2")?;
    let saved = shell.ok("group reset-offsets g --to-file -")?;
    assert!(!shell.path("-").exists());
    shell.pipe(&saved, "group reset-offsets other --from-file -")?;
    let rest = shell.ok("consume t --group other --count 1 --format raw")?;
    assert!(rest.starts_with('c'), "{rest}");
    Ok(())
}

#[test]
fn offsets_need_proof_that_they_fit_another_topic() -> Result<()> {
    let mut shell = Shell::new()?;
    let broker = shell.start("data")?;
    shell.export("QUIPU_BROKER", broker.grpc());
    shell.ok("topic create t")?;
    shell.pipe("a\nb\ntick\n", "produce t")?;
    shell.ok("group reset-offsets g --topic t --to 2")?;
    shell.ok("group reset-offsets g --to-file f")?;
    let restore = "group reset-offsets g --from-file f";
    for (copy, doubt) in [
        ("b\ntick\ntick\n", Some("at offset 1 or at 2")),
        ("b\ntick\n", Some("no readable record at offset 2")),
        ("a\nb\ntick\ntick\n", None),
    ] {
        shell.ok("topic delete t")?;
        shell.ok("topic create t")?;
        shell.pipe(copy, "produce t")?;
        if let Some(doubt) = doubt {
            shell.refuses(restore, doubt)?;
        } else {
            shell.ok(restore)?;
        }
    }
    Ok(())
}

#[test]
fn a_file_is_not_emptied_and_a_partial_restore_warns() -> Result<()> {
    let mut shell = Shell::new()?;
    let broker = shell.start("data")?;
    shell.export("QUIPU_BROKER", broker.grpc());
    for topic in ["t", "u"] {
        shell.ok(&format!("topic create {topic}"))?;
        shell.pipe("a\nb\n", &format!("produce {topic}"))?;
    }
    shell.ok("group reset-offsets g --topic t --to earliest")?;
    shell.prints(
        "group reset-offsets g --to-file f --dry-run",
        "would write 1",
    )?;
    assert!(!shell.path("f").exists());
    shell.ok("group reset-offsets g --to-file f")?;
    shell.refuses("group reset-offsets typo --to-file f", "f was not replaced")?;
    shell.prints("group reset-offsets typo --to-file empty", "warning")?;
    shell.refuses(
        "group reset-offsets g --from-file empty",
        "empty has no offsets",
    )?;

    shell.ok("group reset-offsets g --topic u --to latest")?;
    shell.ok("topic delete-records t --partition 0 --before 1 --yes")?;
    let restore = "group reset-offsets g --from-file f";
    shell.prints(restore, "is deleted: the group continues at 1")?;
    shell.prints(restore, r#"no offset for partition 0 of topic "u""#)
}

#[test]
fn a_file_of_offsets_does_not_pretend_to_move_a_queue() -> Result<()> {
    let mut shell = Shell::new()?;
    let broker = shell.start("data")?;
    shell.export("QUIPU_BROKER", broker.grpc());
    shell.ok("queue create q")?;
    shell.ok("group reset-offsets old --topic q --to latest")?;
    shell.ok("group reset-offsets old --to-file f")?;
    shell.refuses("group reset-offsets q --from-file f", "is a queue")
}
