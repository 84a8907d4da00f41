//! Tests that programs for the client of release 40231c5 compile and work.
#![allow(
    deprecated,
    dropping_copy_types,
    unreachable_pub,
    reason = "the programs stay as they were written for that release"
)]

mod dead_letters;
mod delay;
mod delivery_guarantees;
mod event_sourcing;
mod idempotency;
mod members;

use std::time::Duration;

use anyhow::Result;
use quipu_client::Client;
use quipu_tests::{Launch, scratch};
use tokio::time::timeout;

/// Runs a program against a new broker.
async fn run<T>(program: impl AsyncFnOnce(&Client) -> Result<T>) -> T {
    let directory = scratch().unwrap();
    let broker = Launch::dev(&directory.path().join("data")).start().unwrap();
    let client = Client::connect(broker.grpc()).await.unwrap();
    let result = timeout(Duration::from_secs(300), program(&client)).await;
    result.unwrap().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_are_read_and_redriven() {
    let (cause, booked) = run(dead_letters::run).await;
    assert_eq!(cause, "invalid digit found in string");
    assert_eq!(booked, ["7", "12"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_commits_by_hand() {
    let (at_least_once, at_most_once) = run(delivery_guarantees::run).await;
    assert_eq!(at_least_once, ["a", "b", "b", "c"]);
    assert_eq!(at_most_once, ["a", "c"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn events_are_replayed() {
    let (balances, again) = run(event_sourcing::run).await;
    let expected = [("anna".to_owned(), 70), ("bert".to_owned(), 50)];
    assert_eq!(balances, expected.into());
    assert_eq!(again, balances);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_duplicate_is_handled_once() {
    assert_eq!(run(idempotency::run).await, ["5", "7"]);
}
