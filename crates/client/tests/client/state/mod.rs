//! Tests of tables and of workers with state, against real nodes.

mod counting;
mod guide;
mod large;
mod misfits;
mod outcomes;
mod poison;
mod tables;
mod transform;
mod wallet;
mod windowed_sum;

use std::time::Duration;

use quipu_client::{Client, Producer, ProducerConfig};
use tokio::time::{sleep, timeout};

async fn soon<T>(future: impl Future<Output = T>) -> T {
    timeout(Duration::from_secs(120), future).await.unwrap()
}

async fn eventually(mut condition: impl AsyncFnMut() -> bool) {
    soon(async {
        while !condition().await {
            sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

async fn producer(client: &Client) -> Producer {
    client.producer(ProducerConfig::default()).await.unwrap()
}

#[test]
fn pages_show_the_tested_code() {
    for (page, tested) in [
        (
            include_str!("../../../../../docs/rust-state.md"),
            include_str!("guide.rs"),
        ),
        (
            include_str!("../../../../../docs/patterns/windowed-sum.md"),
            include_str!("windowed_sum.rs"),
        ),
    ] {
        let blocks = page.split("```rust\n").skip(1);
        let blocks: Vec<_> = blocks.filter_map(|it| it.split("```").next()).collect();
        let shown = blocks.join("\n");
        let difference = shown.lines().zip(tested.lines()).find(|(a, b)| a != b);
        assert!(shown == tested, "change both together: {difference:?}");
    }
}
