//! Each interface shows the same plan of a losing change, and its confirmation does no more.

mod interfaces;

use std::collections::HashMap;

use anyhow::Result;
use quipu_client::{
    Change, Client, DeadLetterFilter, DeadLetterQueue, DeleteBefore, ErrorReason, GroupOffset,
    Offset, QueueName,
};
use quipu_tests::scratch;
use serde_json::{Value, json};

use self::interfaces::{Request, Request::*, between, post_form};
use crate::roles::fronts::{Fronts, eventually};

/// A change of the topic `T`, which has three records.
struct Case {
    name: &'static str,
    /// The commands before and after the records are written.
    setup: [&'static [&'static str]; 2],
    /// The request in each interface that has one.
    requests: fn(&str) -> Vec<Request>,
    loss: &'static str,
    /// A command whose result the change alters, and the words that it then has.
    probe: &'static str,
    after: &'static str,
}

const TOPIC: &[&str] = &["topic create T --partitions 1"];
const QUEUE: &[&str] = &["queue create T --partitions 1"];

fn setting(t: &str, name: &str, value: &str) -> Vec<Request> {
    let set = HashMap::from([(name.to_owned(), value.to_owned())]);
    vec![
        Command(format!("topic alter {t} --config {name}={value}")),
        Apply(format!(
            "[[topic]]\nname = '{t}'\nconfig.{name} = '{value}'"
        )),
        Form(format!(
            "action=alter-topic&topic={t}&name={name}&value={value}"
        )),
        http("PATCH", &format!("topics/{t}"), json!({"config": set})),
        Rust(Change::alter_topic(t, set, Vec::new())),
    ]
}

fn http(method: &str, path: &str, body: Value) -> Request {
    let line = format!("{method} /api/v1/{path}");
    Http { line, body }
}

fn queue(t: &str) -> QueueName {
    QueueName {
        topic: t.to_owned(),
        group: t.to_owned(),
    }
}

const CASES: [Case; 10] = [
    Case {
        name: "age",
        setup: [TOPIC, &[]],
        requests: |t| setting(t, "retention.ms", "30000"),
        loss: "retention deletes 3 record(s)",
        probe: "topic describe T --json",
        after: r#""retention.ms":"30000""#,
    },
    Case {
        name: "number",
        setup: [TOPIC, &[]],
        requests: |t| setting(t, "retention.records", "1"),
        loss: "retention deletes 2 record(s)",
        probe: "topic describe T --json",
        after: r#""retention.records":"1""#,
    },
    Case {
        name: "compaction",
        setup: [TOPIC, &[]],
        requests: |t| setting(t, "cleanup.policy", "compact"),
        loss: "all but the newest record of each key, among 3 record(s)",
        probe: "topic describe T --json",
        after: r#""cleanup.policy":"compact""#,
    },
    Case {
        name: "partitions",
        setup: [
            TOPIC,
            &["topic alter T --config cleanup.policy=compact --yes"],
        ],
        requests: |t| {
            vec![
                Command(format!("topic alter {t} --partitions 2")),
                Apply(format!("[[topic]]\nname = '{t}'\npartitions = 2")),
                Rust(Change::add_partitions(t, 2)),
            ]
        },
        loss: "keys move to other partitions",
        probe: "topic describe T --json",
        after: r#""partitions":2"#,
    },
    Case {
        name: "topic",
        setup: [TOPIC, &[]],
        requests: |t| {
            vec![
                Command(format!("topic delete {t}")),
                Apply(format!("[[topic]]\nname = 'kept'\n[prune]\ntopics = '{t}'")),
                Form(format!("action=delete-topic&topic={t}")),
                http("DELETE", &format!("topics/{t}"), Value::Null),
                Rust(Change::delete_topic(t)),
            ]
        },
        loss: "goes with 1 partition(s), 3 record(s)",
        probe: "topic describe T",
        after: "unknown topic",
    },
    Case {
        name: "records",
        setup: [TOPIC, &[]],
        requests: |t| {
            vec![
                Command(format!("topic delete-records {t} --before 2")),
                Form(format!("action=delete-records&topic={t}&before=2")),
                Rust(Change::delete_records(
                    t,
                    None,
                    DeleteBefore::Offset(Offset::new(2)),
                )),
            ]
        },
        loss: "loses 2 record(s)",
        probe: "topic describe T --json",
        after: r#""log_start_offset":2"#,
    },
    Case {
        name: "purge",
        setup: [QUEUE, &[]],
        requests: |t| {
            vec![
                Command(format!("queue purge {t}")),
                Form(format!("action=purge-queue&topic={t}&group={t}")),
                Rust(Change::purge_queue(queue(t))),
            ]
        },
        loss: "discards 3 unfinished message(s)",
        probe: "queue describe T --json",
        after: r#""waiting":0"#,
    },
    Case {
        name: "queue",
        setup: [QUEUE, &[]],
        requests: |t| {
            vec![
                Command(format!("queue delete {t}")),
                Rust(Change::delete_queue(queue(t))),
            ]
        },
        loss: "goes with 3 unfinished message(s)",
        probe: "queue describe T",
        after: "has no queue",
    },
    Case {
        name: "reset",
        setup: [TOPIC, &[]],
        requests: |t| {
            let body = json!({"topic": t, "to": "latest"});
            vec![
                Command(format!("group reset-offsets {t} --topic {t} --to latest")),
                Form(format!(
                    "action=reset-offsets&group={t}&topic={t}&to=latest"
                )),
                http("POST", &format!("groups/{t}/offsets"), body),
                Rust(Change::reset_offsets(
                    t,
                    &[GroupOffset::new(t, 0, Offset::new(3))],
                )),
            ]
        },
        loss: "skips 3 record(s)",
        probe: "group describe T --json",
        after: r#""offset":3"#,
    },
    Case {
        name: "group",
        setup: [TOPIC, &["group reset-offsets T --topic T --to 1"]],
        requests: |t| {
            vec![
                Command(format!("group delete {t}")),
                Form(format!("action=delete-group&group={t}")),
                http("DELETE", &format!("groups/{t}"), Value::Null),
                Rust(Change::delete_group(t)),
            ]
        },
        loss: "loses its offsets in 1 partition(s)",
        probe: "group describe T",
        after: "does not exist",
    },
];

fn result(fronts: &Fronts, line: &str) -> String {
    fronts.cli(line).unwrap_or_else(|it| it.to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_interface_shows_the_same_loss_and_applies_it_once() -> Result<()> {
    let dir = scratch()?;
    let fronts = &Fronts::start(dir.path())?;
    let client = &Client::connect(fronts.broker.grpc()).await?;
    for case in CASES {
        for index in 0..(case.requests)("t").len() {
            let topic = &format!("{}{index}", case.name);
            let run = |line: &&str| fronts.cli(&line.replace('T', topic)).map(drop);
            case.setup[0].iter().try_for_each(run)?;
            fronts.pipe(
                "k:a\nk:b\nk:c\n",
                &format!("produce {topic} --key-separator :"),
            )?;
            case.setup[1].iter().try_for_each(run)?;
            let probe = || result(fronts, &case.probe.replace('T', topic));

            let request = (case.requests)(topic).swap_remove(index);
            let review = request.review(fronts, client).await?;
            assert!(review.text.contains(case.loss), "{topic}: {}", review.text);
            assert!(!probe().contains(case.after), "{topic}: {}", probe());
            for _ in 0..=usize::from(request.has_token()) {
                request.confirm(fronts, client, &review).await?;
                assert!(probe().contains(case.after), "{topic}: {}", probe());
            }
        }
    }
    Ok(())
}

fn assert_fails<T: std::fmt::Debug, E: ToString>(result: Result<T, E>, words: &str) {
    let error = result.map_err(|it| it.to_string()).unwrap_err();
    assert!(error.contains(words), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hidden_loss_is_refused_without_a_plan_and_a_harmless_change_is_not() -> Result<()> {
    let dir = scratch()?;
    let fronts = Fronts::start(dir.path())?;
    let client = Client::connect(fronts.broker.grpc()).await?;
    fronts.cli("topic create t --partitions 1")?;
    fronts.cli("topic alter t --config retention.ms=30")?;
    fronts.cli("topic alter t --reset retention.ms")?;
    fronts.pipe("a\n", "produce t")?;
    fronts.cli("cluster config --set log.retention.ms=172800000")?;
    assert_fails(
        fronts.cli("cluster config --set log.retention.ms=30"),
        "--yes",
    );
    fronts.cli("topic alter t --config retention.ms=1d")?;
    assert_fails(
        fronts.cli("topic alter t --config retention.ms=30"),
        "--yes",
    );
    let patch = json!({"config": {"retention.ms": 30}});
    assert_fails(fronts.http("PATCH /api/v1/topics/t", &patch), "409");
    let set = [("retention.ms".to_owned(), "30".to_owned())].into();
    let refused = client
        .admin()
        .alter_topic_config("t", set, Vec::new())
        .await;
    assert!(refused.unwrap_err().is(ErrorReason::ConfirmationRequired));
    assert_fails(
        client.operations().set_maintenance(1, true).await,
        "cannot stop now",
    );

    fronts.cli("queue create t")?;
    assert_fails(
        fronts.cli("queue create t --config quipu.share.filter.key=k"),
        "--yes",
    );
    let push = |options| fronts.cli(&format!("push create t --url http://127.0.0.1:1/{options}"));
    assert_fails(push("a"), "whose workers would lose");
    push("a --group g")?;
    push("a --group g")?;
    assert_fails(push("b --group g"), "another URL");
    push("b --group g --replace")?;
    assert_eq!(fronts.cli("queue receive t --count 1 --format raw")?, "a\n");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_confirmation_leaves_the_records_that_arrive_after_its_plan() -> Result<()> {
    let dir = scratch()?;
    let fronts = Fronts::start(dir.path())?;
    let plans = Client::connect(fronts.broker.grpc()).await?.plans();
    fronts.cli("queue create t --partitions 1")?;
    fronts.pipe("a\nb\n", "produce t")?;
    let purge = plans.prepare(&Change::purge_queue(queue("t"))).await?;
    let records = Change::delete_records("t", None, DeleteBefore::Latest);
    let records = plans.prepare(&records).await?;
    let of_topic = plans.prepare(&Change::delete_topic("t")).await?;
    let of_queue = plans.prepare(&Change::delete_queue(queue("t"))).await?;
    fronts.pipe("c\n", "produce t")?;
    for plan in [&purge, &records] {
        for expected in [(2, 0), (0, 2)] {
            let applied = plans.apply(plan).await?;
            assert_eq!((applied.records, applied.earlier), expected, "{plan}");
        }
    }
    for plan in [&of_topic, &of_queue] {
        assert_fails(plans.apply(plan).await, "more than its plan has shown");
    }
    assert_eq!(fronts.cli("queue receive t --count 1 --format raw")?, "c\n");

    fronts.cli("topic delete t")?;
    fronts.cli("queue create t --partitions 1")?;
    fronts.pipe("x\ny\n", "produce t")?;
    for plan in [&purge, &records, &of_topic, &of_queue] {
        assert_fails(plans.apply(plan).await, "deleted and created again");
    }
    assert_eq!(fronts.cli("consume t --format raw")?, "x\ny\n");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_dead_letter_is_handled_once_and_only_if_its_plan_has_seen_it() -> Result<()> {
    let dir = scratch()?;
    let fronts = Fronts::start(dir.path())?;
    let client = Client::connect(fronts.broker.grpc()).await?;
    fronts.cli("queue create t --partitions 1")?;
    let fail = |count: usize, listed: usize| {
        fronts.pipe(&"a\n".repeat(count), "produce t")?;
        fronts.cli(&format!("queue receive t --count {count} --action reject"))?;
        eventually("the dead letters", || {
            (fronts.cli("dlq list t --json")).is_ok_and(|it| it.lines().count() == listed)
        });
        anyhow::Ok(())
    };
    fail(3, 3)?;
    let discard = Form("action=discard-all&topic=t&group=t".to_owned());
    let review = discard.review(&fronts, &client).await?;
    assert!(review.text.contains("3 dead letter(s)"), "{}", review.text);
    fail(4, 7)?;
    for words in ["Discarded: 3.", "by a second click: 3."] {
        let page = discard.confirm(&fronts, &client, &review).await?;
        assert!(page.contains(words), "{page}");
    }

    let (letters, all) = (
        DeadLetterQueue::new(&client, "t.t.dead"),
        DeadLetterFilter::default(),
    );
    let (first, second, discarded) = tokio::try_join!(
        letters.redrive(&all),
        letters.redrive(&all),
        letters.discard(&all)
    )?;
    assert_eq!(first.sent + second.sent + discarded, 4);
    let waiting = format!(r#""waiting":{}"#, 4 - discarded);
    assert!(fronts.cli("queue describe t --json")?.contains(&waiting));
    Ok(())
}

#[test]
fn the_form_of_a_record_stores_it_once() -> Result<()> {
    let dir = scratch()?;
    let fronts = Fronts::start(dir.path())?;
    fronts.cli("topic create t --partitions 3")?;
    let fields = "action=produce&topic=t&value=a";
    let review = post_form(&fronts, fields)?;
    let producer = between(&review, r#"name="producer" value=""#, "\"").unwrap();
    for _ in 0..2 {
        let page = post_form(
            &fronts,
            &format!("{fields}&producer={producer}&confirm=true"),
        )?;
        assert!(page.contains("at offset 0."), "{page}");
    }
    assert_eq!(fronts.cli("consume t --format raw")?, "a\n");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_plan_is_refused_when_its_values_are_back() -> Result<()> {
    let dir = scratch()?;
    let fronts = Fronts::start(dir.path())?;
    let plans = Client::connect(fronts.broker.grpc()).await?.plans();
    fronts.cli("topic create t --partitions 1")?;
    fronts.pipe("a\nb\n", "produce t")?;
    fronts.cli("consume t --group g")?;
    let rewind = Change::reset_offsets("g", &[GroupOffset::new("t", 0, Offset::ZERO)]);
    let rewind = plans.prepare(&rewind).await?;
    plans.apply(&rewind).await?;
    assert_eq!(fronts.cli("consume t --group g --format raw")?, "a\nb\n");
    assert_fails(plans.apply(&rewind).await, "more than its plan has shown");

    let set = HashMap::from([("retention.ms".to_owned(), "30000".to_owned())]);
    let shorten = plans
        .prepare(&Change::alter_topic("t", set, Vec::new()))
        .await?;
    plans.apply(&shorten).await?;
    fronts.cli("topic alter t --reset retention.ms")?;
    fronts.pipe(&"c\n".repeat(100), "produce t")?;
    assert_fails(plans.apply(&shorten).await, "more than its plan has shown");
    Ok(())
}
