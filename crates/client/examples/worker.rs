//! Processes the records of a topic in parallel, with retries and dead letters. Ctrl-C stops it.
//!
//! ```sh
//! cargo run -p quipu-client --example worker
//! quipu dlq list orders --group shipping
//! ```

use std::sync::Arc;

use quipu_client::{Client, Failure, Result, Work, WorkerConfig};

#[tokio::main]
async fn main() -> Result<()> {
    let client = Client::connect("localhost:9093").await?;
    // Processes up to 64 records at the same time, but records with the same key one after another.
    let config = WorkerConfig::new("shipping", "orders");
    let worker = client.worker(config, ship).await?;
    // If the signal handler cannot be installed, the worker stops immediately.
    let _ = tokio::signal::ctrl_c().await;
    // Finishes the records in progress and requeues the others.
    worker.close().await
}

/// A transient failure is retried later. After a permanent failure, the record is moved to the
/// dead-letter topic immediately. With `?`, only a record that cannot be decoded fails permanently.
async fn ship(work: Arc<Work>) -> Result<(), Failure> {
    let order = work.record.text()?;
    if order.ends_with("13") {
        return Err(Failure::permanent("there is no shipping on Fridays"));
    }
    println!("shipped: {order}");
    Ok(())
}
