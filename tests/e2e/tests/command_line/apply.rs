//! Tests `quipu apply`.

use std::{
    fs,
    io::{Read, Write},
    net::TcpStream,
};

use anyhow::{Context, Result, ensure};
use quipu_tests::{Broker, Launch, free_address, repository};

use super::shell::{ADMIN, Shell};

pub(super) fn start() -> Result<(Shell, Broker)> {
    let mut shell = Shell::new()?;
    let broker = shell.start("data")?;
    shell.export("QUIPU_BROKER", broker.grpc());
    Ok((shell, broker))
}

fn start_secure() -> Result<(Shell, Broker)> {
    let mut shell = Shell::new()?;
    let broker = shell.start_secure()?;
    shell.export("QUIPU_BROKER", broker.grpc());
    Ok((shell, broker))
}

/// Returns the lines of a plan that start with a verb.
fn steps<'a>(plan: &'a str, verb: &str) -> Vec<&'a str> {
    let all = plan.lines().filter_map(|line| line.strip_prefix(verb));
    all.map(|it| it.split([':', '(']).next().unwrap().trim())
        .collect()
}

#[test]
fn the_documented_file_is_applied_once_in_any_encoding() -> Result<()> {
    let (mut shell, _broker) = start_secure()?;
    shell.export("QUIPU_CERTS_DIR", "secure/certs/users/admin");
    let page = fs::read_to_string(repository().join("docs/apply.md"))?;
    let blocks = page.split("```toml\n").skip(1);
    let file: String = blocks.filter_map(|it| it.split("```").next()).collect();
    shell.write("f", &file)?;

    let plan = shell.ok("apply f --dry-run")?;
    assert!(!shell.ok("topic list")?.contains("orders"));
    let applied = shell.ok("apply f")?;
    assert_eq!(steps(&applied, "create"), steps(&plan, "create"));
    shell.prints("topic describe orders.eu", "partitions 6")?;
    shell.prints("topic describe orders.eu", "retention.ms=2592000000")?;
    shell.prints("queue describe jobs --json", r#"backoff.ms":"1000,60000""#)?;
    shell.prints("topic describe jobs", "owner: queue")?;
    shell.ok("acl check billing --write --topic orders.us")?;
    shell.prints("quota list", "10485760")?;
    shell.prints("quota list", "25%")?;

    let history = shell.ok("cluster history")?;
    let windows = format!("\u{feff}{}", file.replace('\n', "\r\n"));
    let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for saved in [file.as_bytes(), windows.as_bytes(), &utf16] {
        shell.write("f", saved)?;
        shell.prints("apply f --prune", "nothing to change")?;
    }
    assert_eq!(shell.ok("cluster history")?, history);
    Ok(())
}

#[test]
fn a_file_that_does_not_fit_the_cluster_changes_nothing() -> Result<()> {
    let (shell, _broker) = start()?;
    shell.ok("topic create old --partitions 2")?;
    shell.ok("topic create stream --config redis.stream.enable=true")?;
    for (table, expected) in [
        (
            "[[topic]]\nname='old'\npartitions=1",
            "line 3: topic old: it has 2",
        ),
        (
            "[[queue]]\ntopic='old'\npartitions=1",
            "line 3: queue old: it has 2",
        ),
        (
            "[[topic]]\nname='old'\nreplication-factor=3",
            "it has 1 replica",
        ),
        ("[[topic]]\nname='b'\nreplication-factor=3", "needs 3 nodes"),
        (
            "[[topic]]\nname='b'\nconfig.min.insync.replicas=2",
            "use 1 to 1",
        ),
        ("[[topic]]\nname='stream'", "Redis stream"),
        ("[[queue]]\ntopic='old'\ngroup='stream'", "Redis stream"),
        (
            "[[queue]]\ntopic='b'\nmax-attempts=0",
            "line 5: share.delivery",
        ),
        (
            "[[acl]]\nprincipal='a'\nallow='all'\ncluster=true",
            "the ACLs",
        ),
    ] {
        shell.write("f", format!("[[topic]]\nname='first'\n{table}"))?;
        shell.refuses("apply f --yes", expected)?;
    }
    assert!(!shell.ok("topic list")?.contains("first"));

    // The reader of the plan is gone, as after `| head`.
    shell.write("f", "[[topic]]\nname='first'")?;
    let (_, closed) = std::io::pipe()?;
    let output = shell.command("apply f")?.stdout(closed).output()?;
    let exists = shell.ok("topic list")?.contains("first");
    // The child process of another test can hold the pipe open for a moment.
    assert_eq!(output.status.success(), exists, "{output:?}");
    Ok(())
}

#[test]
fn settings_that_lose_records_need_a_confirmation() -> Result<()> {
    let (shell, broker) = start()?;
    shell.ok("topic create t --config retention.ms=30d --config segment.ms=1h")?;
    shell.ok("queue create q")?;
    for topic in ["t", "q"] {
        broker.client_ok(&["produce", topic, "--key-separator", ":"], b"k:a\n")?;
    }
    for (table, expected) in [
        (
            "[[topic]]\nname='t'\nconfig.retention.ms='50s'",
            "retention deletes 1 record(s)",
        ),
        (
            "[[topic]]\nname='t'\nconfig.cleanup.policy='compact'",
            "compaction deletes",
        ),
        (
            "[[queue]]\ntopic='q'\ndead-letter-topic=''",
            "discards messages",
        ),
    ] {
        shell.write("f", table)?;
        shell.refuses("apply f", expected)?;
        shell.refuses("apply f", "add --yes")?;
        shell.prints("apply f --yes", "applied")?;
        shell.prints("apply f", "nothing to change")?;
    }
    shell.write(
        "f",
        "[[topic]]\nname='t'\npartitions=3\nconfig.retention.ms=-1",
    )?;
    shell.refuses("apply f", "keys move to other partitions")?;
    shell.prints(
        "apply f --yes",
        "plan: 0 to create, 2 to change, 0 to delete",
    )?;
    shell.prints("topic describe t", "partitions 3")?;
    shell.prints("topic describe t", "segment.ms=3600000")
}

pub(super) fn create_sqs_queue(address: &str, name: &str) -> Result<()> {
    let body = format!(r#"{{"QueueName":"{name}"}}"#);
    let (mut stream, mut response) = (TcpStream::connect(address)?, String::new());
    write!(
        stream,
        "POST / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Type: application/x-amz-json-1.0\r\nX-Amz-Target: AmazonSQS.CreateQueue\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )?;
    stream.read_to_string(&mut response)?;
    ensure!(response.starts_with("HTTP/1.1 200 "), "{response}");
    Ok(())
}

#[test]
fn pruning_deletes_only_what_the_file_owns() -> Result<()> {
    let (mut shell, sqs) = (Shell::new()?, free_address()?.to_string());
    let launch = Launch::dev(&shell.path("data")).argument(&format!("--sqs-listen={sqs}"));
    let broker = launch.start()?;
    shell.export("QUIPU_BROKER", broker.grpc());
    for topic in ["old", "_schemas", "failures", "shared", "hooked"] {
        shell.ok(&format!("topic create {topic}"))?;
    }
    shell.ok("queue create old-jobs")?;
    shell.ok("queue create kept --dead-letter-topic failures")?;
    shell.ok("queue create kept --group old-reader")?;
    shell.ok("schedule create kept later --delay 30d")?;
    shell.ok("topic create redis --config redis.stream.enable=true")?;
    let url = format!("http://{}/hook", broker.http());
    shell.ok(&format!("push create hooked --group hook --url {url}"))?;
    create_sqs_queue(&sqs, "sqs")?;
    create_sqs_queue(&sqs, "shared")?;
    let queue = r#"{"queues":[{"name":"amqp","vhost":"/","durable":true,"arguments":{}}]}"#;
    shell.write("amqp.json", queue)?;
    shell.ok("amqp import amqp.json")?;
    shell.ok("quota set old --produce 1MiB")?;
    shell.ok("quota set kept --produce 1MiB --requests 5%")?;

    let tables = "[[queue]]\ntopic='kept'\n[[quota]]\nclient-id='kept'\nproduce='1MiB'\n";
    let prune = "[prune]\ntopics=['*', '__*']\nqueues='*'\nquotas=true\n";
    for (file, expected) in [("", "nothing"), (prune, "nothing"), (tables, "[prune]")] {
        shell.write("f", file)?;
        shell.refuses("apply f --prune --yes", expected)?;
    }
    shell.write("f", format!("{tables}{prune}"))?;
    shell.prints("apply f --yes", "nothing to change")?;
    shell.refuses("apply f --prune", "add --yes")?;

    let plan = shell.ok("apply f --prune --yes")?;
    let deleted = [
        "queue kept of group old-reader",
        "queue old-jobs",
        "topic old",
        "topic old-jobs",
        "produce quota of old",
        "requests quota of kept",
    ];
    assert_eq!(steps(&plan, "delete"), deleted, "{plan}");
    let list = shell.ok("topic list")?;
    let names = list.lines().skip(1).map(|it| it.split(' ').next());
    let names: Vec<_> = names.collect::<Option<_>>().context("no name")?;
    assert!(names[0].starts_with("__scheduled-"), "{list}");
    let kept = "_schemas amqp failures hooked kept redis shared sqs";
    assert_eq!(names[1..].join(" "), kept);
    shell.prints("apply f --prune", "nothing to change")
}

#[test]
fn acls_never_lock_out_the_user_that_applies_them() -> Result<()> {
    let (shell, _broker) = start_secure()?;
    shell.write("password", "a long password")?;
    shell.ok(&format!(
        "user create ada --role ops --new-password-file password {ADMIN}"
    ))?;
    shell.ok("cert user secure/certs ada")?;
    for principal in ["Role:ops", "bob"] {
        shell.ok(&format!("acl allow {principal} --alter --cluster {ADMIN}"))?;
    }
    let acl = |principal: &str, rule: &str| {
        format!("[[acl]]\nprincipal='{principal}'\n{rule}\ncluster=true\n")
    };
    let prune = "[prune]\nacls=true";
    let logins = [
        "--tls-ca secure/certs/ca.crt --user ada --password-file password",
        "--certs-dir secure/certs/users/ada",
    ];
    let without_ada = acl("bob", "allow='alter'") + prune;
    for file in [
        without_ada.clone(),
        acl("*", "deny='all'") + "[prune]",
        acl("ada", "deny='describe'\nhost='127.0.0.1'") + "[prune]",
    ] {
        shell.write("f", file)?;
        for login in logins {
            let line = format!("apply f --prune --yes {login}");
            shell.refuses(&line, "lock out User:ada")?;
        }
    }
    // The new right takes the place of the old one.
    shell.write("f", acl("ada", "allow='all'") + prune)?;
    let line = format!("apply f --prune --yes {}", logins[0]);
    shell.prints(&line, "plan: 1 to create, 0 to change, 2 to delete")?;
    shell.prints(&line, "nothing to change")?;

    shell.write("f", without_ada)?;
    shell.prints(&format!("apply f --prune --yes {ADMIN}"), "applied")
}

#[test]
fn an_inherited_value_becomes_the_topics_own() -> Result<()> {
    let (shell, _broker) = start()?;
    shell.ok("cluster config --set log.retention.ms=-1")?;
    shell.ok("topic create a")?;
    shell.ok("topic create b")?;
    let table = |name: &str| format!("[[topic]]\nname='{name}'\nconfig.retention.ms=-1\n");
    shell.write("f", table("a"))?;
    shell.prints("apply f", "nothing to change")?;
    shell.write("f", table("b") + "config.segment.ms='1h'")?;
    shell.prints("apply f", "applied")?;
    shell.ok("cluster config --set log.retention.ms=2s --yes")?;
    shell.prints("topic describe a", " retention.ms=-1")?;
    shell.prints("topic describe b", " retention.ms=-1")
}

#[test]
fn a_queue_owns_a_new_topic_that_has_a_table() -> Result<()> {
    let (shell, _broker) = start()?;
    shell.ok("cluster config --set log.retention.records=2")?;
    let file = "[[queue]]\ntopic='q'\n[[topic]]\nname='q'\npartitions=2\nconfig.segment.ms='1h'\n";
    shell.write("f", format!("{file}replication-factor=1"))?;
    shell.refuses("apply f", "remove replication-factor")?;
    shell.write("f", file)?;
    shell.prints("apply f", "applied")?;
    for expected in [
        "owner: queue",
        "partitions 2",
        "records=-1",
        "segment.ms=3600000",
    ] {
        shell.prints("topic describe q", expected)?;
    }
    shell.prints("apply f", "nothing to change")
}

#[test]
fn pruning_keeps_schedules_and_the_dead_letters_that_it_replaces() -> Result<()> {
    let (shell, _broker) = start()?;
    for topic in ["failures", "timed", "old"] {
        shell.ok(&format!("topic create {topic}"))?;
    }
    shell.ok("queue create q --dead-letter-topic failures")?;
    shell.ok("schedule create timed later --delay 30d")?;
    let queue = "[[queue]]\ntopic='q'\ndead-letter-topic='new'\n";
    // After any of these runs, the next one would take the topic for an unused log.
    for (tables, options) in [
        (queue, "--prune --yes"),
        (queue, "--yes"),
        ("[[queue]]\ntopic='other'\n", "--prune --yes"),
    ] {
        shell.write("f", format!("{tables}[prune]\ntopics='*'\nqueues='*'"))?;
        let cause = "topic failures can have dead letters of queue q";
        shell.refuses(&format!("apply f {options}"), cause)?;
    }
    shell.write(
        "f",
        format!("{queue}[[topic]]\nname='failures'\n[prune]\ntopics='*'"),
    )?;
    shell.ok("cluster config --set delete.topic.enable=false")?;
    shell.refuses("apply f --prune --yes", "so nothing was changed")?;
    shell.ok("cluster config --reset delete.topic.enable")?;
    let plan = shell.ok("apply f --prune --yes")?;
    assert_eq!(steps(&plan, "delete"), ["topic old"], "{plan}");
    assert_eq!(steps(&plan, "keep"), ["topic timed"]);
    shell.prints("apply f --prune --yes", "nothing to change")
}

#[test]
fn pruning_keeps_an_amqp_queue_that_reads_a_log() -> Result<()> {
    let (shell, _broker) = start()?;
    shell.ok("topic create log")?;
    let queue = r#"{"name":"audit","durable":true,"arguments":{"x-quipu-topic":"log"}}"#;
    shell.write("d", format!(r#"{{"queues":[{queue}]}}"#).as_str())?;
    shell.ok("amqp import d")?;
    shell.write("f", "[[queue]]\ntopic='q'\n[prune]\ntopics='*'\nqueues='*'")?;
    let plan = shell.ok("apply f --prune --yes")?;
    assert!(steps(&plan, "delete").is_empty(), "{plan}");
    assert_eq!(steps(&plan, "keep").len(), 2, "{plan}");
    Ok(())
}

#[test]
fn tiering_without_a_bucket_gets_a_warning() -> Result<()> {
    let (shell, _broker) = start()?;
    shell.ok("topic create old")?;
    for topic in ["old", "new"] {
        let file = format!("[[topic]]\nname = '{topic}'\nconfig.remote.storage.enable = true\n");
        shell.write("f", file)?;
        for command in ["apply f --dry-run", "apply f --yes"] {
            shell.prints(command, &format!("has no bucket, so topic {topic} "))?;
        }
    }
    Ok(())
}

#[test]
fn the_case_of_a_boolean_is_no_change() -> Result<()> {
    let (shell, _broker) = start()?;
    let file = |value| format!("[[topic]]\nname = 'a'\nconfig.remote.storage.enable = '{value}'\n");
    shell.write("f", file("true"))?;
    shell.ok("apply f")?;
    shell.write("f", file("TRUE"))?;
    shell.prints("apply f --dry-run", "nothing to change")?;
    shell.write("f", file("FALSE"))?;
    shell.prints("apply f --dry-run", "1 to change")?;
    Ok(())
}
