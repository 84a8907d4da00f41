//! Writes exactly one invoice for each order, even if the process is killed. Ctrl-C stops it.
//!
//! ```sh
//! quipu topic create invoices
//! cargo run -p quipu-client --example transform
//! ```

use std::sync::Arc;

use quipu_client::{Client, Failure, OwnedRecord, Result, TransformConfig, Work};

#[tokio::main]
async fn main() -> Result<()> {
    let client = Client::connect("localhost:9093").await?;
    // The group, the input topic, and the transactional id of this instance.
    let config = TransformConfig::new("billing", "orders", "billing-1");
    let mut worker = client.transform(config, bill).await?;
    tokio::select! {
        stopped = worker.wait() => stopped,
        _ = tokio::signal::ctrl_c() => worker.close().await,
    }
}

async fn bill(work: Arc<Work>) -> Result<Vec<OwnedRecord>, Failure> {
    let order = work.record.text()?;
    let invoice = OwnedRecord::new("invoices").value(format!("invoice for {order}"));
    Ok(vec![invoice])
}
