//! Processes all partitions of a member at the same time, and the records of each key in order,
//! until Ctrl-C or the first failure.
//!
//! ```sh
//! cargo run -p quipu-client --example concurrent
//! ```

use anyhow::Result;
use futures::{StreamExt, TryStreamExt};
use quipu_client::{Client, ConsumerRecord, GroupConfig, PartitionStream};

#[tokio::main]
async fn main() -> Result<()> {
    let client = Client::connect("localhost:9093").await?;
    let mut orders = client.group_consumer(GroupConfig::new("billing", "orders"))?;
    let billed = tokio::select! {
        billed = orders.partitions().err_into().try_for_each_concurrent(None, bill_all) => billed,
        _ = tokio::signal::ctrl_c() => Ok(()),
    };
    // This commits what is finished, also after a failure.
    let closed = orders.close().await;
    billed?;
    Ok(closed?)
}

/// Ends when the partition moves to another member.
async fn bill_all(mut partition: PartitionStream) -> Result<()> {
    while let Some((order, token)) = partition.next().await {
        bill(&order).await?;
        token.finish();
    }
    Ok(())
}

async fn bill(order: &ConsumerRecord) -> Result<()> {
    println!("billed {}", order.text()?);
    Ok(())
}
