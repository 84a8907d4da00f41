//! Runs the code of the pages in `docs/patterns` with a real broker and checks that the pages show
//! this code.
#![allow(unreachable_pub, reason = "the examples look like application code")]

mod concurrent_writers;
mod dead_letters;
mod delays;
mod delivery_guarantees;
mod event_sourcing;
mod fan_out_fan_in;
mod idempotency;
mod idempotent_commands;
mod ordering;
mod priorities;
mod publish_subscribe;
mod queue;
mod request_reply;

use std::{collections::BTreeSet, fs, time::Duration};

use quipu_client::{Client, RequestError};
use quipu_tests::{Launch, repository, scratch};
use tokio::time::timeout;

/// The pages and the source files that they show.
const PAGES: [(&str, &str); 13] = [
    ("dead-letters", include_str!("dead_letters.rs")),
    ("delays", include_str!("delays.rs")),
    (
        "delivery-guarantees",
        include_str!("delivery_guarantees.rs"),
    ),
    ("event-sourcing", include_str!("event_sourcing.rs")),
    ("fan-out-fan-in", include_str!("fan_out_fan_in.rs")),
    ("idempotency", include_str!("idempotency.rs")),
    (
        "idempotent-commands",
        include_str!("idempotent_commands.rs"),
    ),
    ("ordering", include_str!("ordering.rs")),
    // This example needs a database. `tests/outbox/run` runs it.
    ("outbox", include_str!("../../../outbox/src/outbox.rs")),
    ("priorities", include_str!("priorities.rs")),
    ("publish-subscribe", include_str!("publish_subscribe.rs")),
    ("queue", include_str!("queue.rs")),
    ("request-reply", include_str!("request_reply.rs")),
];

#[test]
fn pages_show_tested_code() {
    let rewrite = std::env::var_os("QUIPU_UPDATE_PATTERNS").is_some();
    for (name, code) in PAGES {
        let path = repository().join(format!("docs/patterns/{name}.md"));
        let page = fs::read_to_string(&path).unwrap();
        let (before, rest) = page.split_once("```rust\n").unwrap();
        let (shown, after) = rest.split_once("```\n").unwrap();
        if rewrite && shown != code {
            fs::write(&path, format!("{before}```rust\n{code}```\n{after}")).unwrap();
            continue;
        }
        assert!(
            shown == code,
            "{name}.md differs from the code: run this test with QUIPU_UPDATE_PATTERNS=1"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn examples_work_as_documented() {
    let directory = scratch().unwrap();
    let broker = Launch::dev(&directory.path().join("data")).start().unwrap();
    let client = Client::connect(broker.grpc()).await.unwrap();
    let all = async {
        let jobs = queue::run(&client).await.unwrap();
        assert_eq!(jobs.iter().collect::<BTreeSet<_>>().len(), 100);

        for (subscriber, prices) in publish_subscribe::run(&client).await.unwrap() {
            assert_eq!(prices, ["10", "12", "11"], "{subscriber}");
        }

        assert_eq!(
            delays::run(&client).await.unwrap(),
            ["delayed", "scheduled"]
        );

        let mails = priorities::run(&client).await.unwrap();
        assert_eq!(mails, ["password reset", "receipt", "newsletter"]);

        let replies = request_reply::run(&client).await.unwrap();
        assert_eq!(replies[0].as_deref().unwrap(), "APPLES");
        assert!(
            matches!(&replies[1], Err(RequestError::Rejected { cause }) if cause.contains("digits"))
        );

        let sums = fan_out_fan_in::run(&client).await.unwrap();
        assert_eq!(sums["task-1"], 385);

        let (cause, booked) = dead_letters::run(&client).await.unwrap();
        assert_eq!(cause, "invalid digit found in string");
        assert_eq!(booked, ["7", "12"]);

        let (at_least_once, at_most_once) = delivery_guarantees::run(&client).await.unwrap();
        assert_eq!(at_least_once, ["a", "b", "b", "c"]);
        assert_eq!(at_most_once, ["a", "c"]);

        let steps = ordering::run(&client).await.unwrap();
        assert_eq!(steps.len(), 3);
        assert!(
            steps
                .values()
                .all(|steps| *steps == ["packed", "sent", "received"])
        );

        assert_eq!(idempotency::run(&client).await.unwrap(), ["5", "7"]);
    };
    timeout(Duration::from_secs(300), all).await.unwrap();
}
