//! Tests that a new queue cannot make the other queues of its group lose messages.

use anyhow::Result;
use quipu_tests::{Launch, free_address};

use super::{
    apply::{create_sqs_queue, start},
    shell::Shell,
};

#[test]
fn a_new_queue_never_endangers_another_queue_of_its_group() -> Result<()> {
    let (mut shell, sqs) = (Shell::new()?, free_address()?.to_string());
    let launch = Launch::dev(&shell.path("data")).argument(&format!("--sqs-listen={sqs}"));
    let broker = launch.start()?;
    shell.export("QUIPU_BROKER", broker.grpc());
    let no_letters = "--config errors.deadletterqueue.topic.name=";
    shell.ok(&format!(
        "queue create first --group g --max-attempts 9 {no_letters}"
    ))?;
    create_sqs_queue(&sqs, "sqs")?;
    let amqp = |name: &str| format!(r#"{{"queues":[{{"name":"{name}","durable":true}}]}}"#);
    shell.write("amqp.json", amqp("amqp"))?;
    shell.ok("amqp import amqp.json")?;

    let push = format!("push create new --url http://{}/", broker.http());
    for (topic, group) in [("first", "g"), ("sqs", "sqs"), ("amqp", "amqp")] {
        let describe = format!("queue describe {topic} --group {group} --json");
        let before = shell.ok(&describe)?;
        for command in [
            "queue create new --max-attempts 1",
            "queue create new --max-attempts 1 --if-not-exists",
            "queue create new --from latest",
            &format!("{push} --max-attempts 1 --if-not-exists"),
        ] {
            let line = format!("{command} --group {group}");
            shell.refuses(&line, &format!("also has the queue of topic {topic}"))?;
        }
        assert_eq!(shell.ok(&describe)?, before);
    }
    for (group, owner) in [("sqs", "SQS queue"), ("amqp", "AMQP queue")] {
        for command in ["queue create new", "queue create first", &push] {
            shell.refuses(&format!("{command} --group {group}"), owner)?;
        }
    }
    let before = shell.ok("queue describe first --group g --json")?;
    let refused = create_sqs_queue(&sqs, "g").unwrap_err().to_string();
    assert!(refused.contains("topic first"), "{refused}");
    shell.write("amqp.json", amqp("g"))?;
    shell.refuses("amqp import amqp.json", "topic first")?;
    assert!(!shell.ok("topic list")?.contains("new"));

    shell.ok("queue create second --group g")?;
    shell.ok("queue create third --group g --max-attempts 9 --lock 30s --from earliest")?;
    shell.ok(&format!(
        "{push} --group g --config quipu.share.backoff.ms="
    ))?;
    assert_eq!(shell.ok("queue describe first --group g --json")?, before);

    let warning = "topic first has the same group";
    shell.prints("queue create second --group g --max-attempts 8", warning)?;
    shell.prints(&format!("{push} --group g --max-attempts 7"), warning)?;
    let loss = "changed too; the queue discards messages that fail";
    shell.prints("queue create second --group g --max-attempts 6", loss)?;
    shell.ok("queue create second --group g --max-attempts 7")?;
    shell.prints("queue describe first -g g --json", r#"count.limit":"7""#)?;

    // The dead letters keep what the queue gives up.
    shell.ok("queue create first --group kept")?;
    shell.prints("queue create second --group kept --max-attempts 1", warning)?;
    let line = format!("queue create third --group kept {no_letters}");
    shell.refuses(&line, "can lose messages")?;

    shell.ok(&format!("queue create gone --group h {no_letters}"))?;
    shell.ok("queue delete gone --group h")?;
    shell.ok("queue create first --group h --max-attempts 1")?;
    Ok(())
}

#[test]
fn a_file_changes_the_queues_of_a_group_only_in_its_plan() -> Result<()> {
    let (shell, _broker) = start()?;
    let table =
        |topic: &str, rest: &str| format!("[[queue]]\ntopic='{topic}'\ngroup='g'\n{rest}\n");
    shell.write("f", table("a", "") + &table("b", "max-attempts=9"))?;
    shell.prints("apply f", "plan: 2 to create, 0 to change")?;

    shell.write("f", table("c", "max-attempts=2"))?;
    shell.refuses("apply f --yes", "settings of queue a of group g")?;
    shell.prints("queue describe a -g g --json", r#"count.limit":"9""#)?;

    shell.write("f", table("c", "max-attempts=2") + &table("a", ""))?;
    shell.prints("apply f", "also for queue b of group g")?;
    shell.prints("queue describe c -g g --json", r#"count.limit":"2""#)?;
    shell.prints("apply f", "nothing to change")
}

#[test]
fn a_queue_that_has_gone_with_its_topic_leaves_no_settings() -> Result<()> {
    let (shell, _broker) = start()?;
    shell.ok("topic create t")?;
    shell.ok("queue create t --group g --from latest --config quipu.share.filter.key=eu")?;
    shell.ok("topic delete t --yes")?;
    shell.ok("topic create t")?;
    shell.pipe("kept\n", "produce t")?;
    shell.ok("queue create t --group g")?;
    shell.prints("queue receive t --group g", "kept")
}

#[test]
fn a_new_queue_names_the_start_that_it_takes_from_its_group() -> Result<()> {
    let (shell, _broker) = start()?;
    shell.ok("queue create first --group g --from latest")?;
    let inherited = r#"share.auto.offset.reset="latest" from its group"#;
    shell.prints("queue create second --group g", inherited)?;
    shell.write("f", "[[queue]]\ntopic='third'\ngroup='g'\n")?;
    shell.prints("apply f", inherited)
}

#[test]
fn each_way_to_create_a_queue_gives_its_topic_a_role() -> Result<()> {
    let (shell, broker) = start()?;
    shell.ok("queue create made")?;
    shell.ok(&format!(
        "push create pushed --group pushed --url http://{}/",
        broker.http()
    ))?;
    shell.write("f", "[[queue]]\ntopic='applied'\n")?;
    shell.ok("apply f")?;
    for topic in ["made", "pushed", "applied"] {
        shell.prints(
            &format!("topic describe {topic} --json"),
            r#""role":"queue""#,
        )?;
    }
    Ok(())
}
