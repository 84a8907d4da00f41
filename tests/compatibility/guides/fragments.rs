//! Compiles the blocks of the guides that are no whole programs, with the names that they assume.

use anyhow::Result;
use axum::{body::Bytes, http::HeaderMap};
use quipu_client::*;

use crate::Order;

async fn schemas(
    client: Client,
    producer: Producer,
    mut consumer: Consumer,
    order: Order,
) -> Result<()> {
    include!("target/docs/schemas-1.rs");
    Ok(())
}

async fn security(password: &str) -> Result<()> {
    include!("target/docs/security-clients-1.rs");
    Ok(())
}

async fn tracing(
    producer: Producer,
    queue: Queue,
    message: Message,
    traceparent: String,
) -> Result<()> {
    include!("target/docs/tracing-1.rs");
    Ok(())
}

fn webhooks(headers: HeaderMap, body: Bytes) -> Result<()> {
    include!("target/docs/webhooks-1.rs");
    Ok(())
}
