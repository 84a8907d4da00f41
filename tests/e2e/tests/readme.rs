//! Runs the Rust block of the README. `tests/readme/run` runs its other blocks.

use std::fs;

use quipu_client::{Client, ProducerConfig, Record};
use quipu_tests::{Launch, repository, scratch};

#[rustfmt::skip]
async fn example(address: &str) -> anyhow::Result<()> {
    let client = Client::connect(address).await?;
    let producer = client.producer(ProducerConfig::default()).await?;
    let stored = producer.send(Record::new("orders").key("ada").value("buys a loom")).await?;
    println!("stored at offset {:?}", stored.offset);
    Ok(())
}

#[test]
fn the_readme_shows_the_tested_code() {
    let readme = fs::read_to_string(repository().join("README.md")).unwrap();
    let blocks = readme.split("```rust\n").skip(1);
    let shown: String = blocks.filter_map(|it| it.split("```").next()).collect();
    let tested = include_str!("readme.rs")
        .lines()
        .skip_while(|line| !line.starts_with("async fn example"))
        .skip(1)
        .map(|line| line.trim().replace("(address)", "(\"localhost:9093\")") + "\n")
        .take_while(|line| line != "Ok(())\n");
    assert_eq!(shown, tested.collect::<String>());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_example_stores_its_record() {
    let directory = scratch().unwrap();
    let broker = Launch::dev(&directory.path().join("data")).start().unwrap();
    let run = |arguments: &[&str]| broker.client_ok(arguments, b"").unwrap();
    run(&["topic", "create", "orders"]);
    example(broker.grpc()).await.unwrap();
    assert_eq!(run(&["consume", "orders"]), "0\t0\tada\tbuys a loom\n");
}
